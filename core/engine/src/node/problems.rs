//! Shares a node's problems with the admin page and with its peers.

use super::Node;
use crate::cluster::{ClusterInput, NodeReport};
use crate::health::Health;
use crate::problem::{Problem, ProblemKind};
use crate::time::{Now, Time};

impl Node {
    /// Returns the problems in the node's status reply, and then those that its peers report.
    pub fn problems(&self, now: Time) -> Vec<Problem> {
        let mut problems = self.health(now).problems();

        for peer in self.store.cluster.peer_reports() {
            for text in peer.report.problems() {
                let message = format!("on {}, {text}; see `fairlock status`", peer.address);
                problems.push(Problem::warning(ProblemKind::OtherNode, message));
            }
        }
        problems
    }

    /// Passes a changed report to the cluster, which sends it with each heartbeat or probe.
    pub(super) fn update_report(&mut self, now: Now) {
        if !self.store.cluster.has_peers() {
            return;
        }

        let mut report = NodeReport::default();
        report.credentials = self.files.credentials_digest();
        report.admin_port = self.config.admin_port;
        for problem in self.health(now.time).problems() {
            report.add_problem(problem.kind);
        }

        if std::mem::replace(&mut self.report, report) != report {
            self.store.notify_cluster(now, ClusterInput::Report(report));
        }
    }

    fn health(&self, now: Time) -> Health<'_> {
        Health {
            now,
            config: &self.config,
            store: &self.store,
            counters: &self.counters,
            files: &self.files,
            at_connection_limit: self.connections.is_full(&self.config),
        }
    }
}
