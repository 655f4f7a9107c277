//! Reports role changes, split brains and long waits for peers to the operator.

use super::Priority;
use super::election::{Notice, PromotionReason, RoleChange};
use crate::cluster::{ClusterContext, ClusterOutput};
use crate::log_rate_limited;
use crate::time::Time;
use fairlock_protocol::Role;

/// Whether to report a wait for peers (Clustering 3). An ordinary start waits only briefly.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DiscoveryReport {
    /// This node is not waiting.
    Idle,
    /// It is waiting, which is logged if it lasts until this time.
    DueAt(Time),
    /// The current wait has been logged.
    Reported,
}

impl Priority {
    /// Logs a wait for peers once it has lasted for `failure_timeout`.
    pub(super) fn report_discovery(&mut self, now: Time) {
        if self.election.discovery().is_none() {
            self.discovery = DiscoveryReport::Idle;
            return;
        }

        match self.discovery {
            DiscoveryReport::Idle => {
                let due = now.after(self.config.timing.failure_timeout);
                self.discovery = DiscoveryReport::DueAt(due);
            }
            DiscoveryReport::DueAt(due) if now >= due => {
                let reason = self.describe_discovery();
                tracing::warn!(reason, "no active node found, not serving yet");
                self.discovery = DiscoveryReport::Reported;
            }
            DiscoveryReport::DueAt(_) | DiscoveryReport::Reported => {}
        }
    }

    /// Names the peers that this node waits for, if any, and the time that is left.
    pub(super) fn describe_discovery(&self) -> Option<String> {
        let (awaited, end) = self.election.discovery()?;

        let members = &self.config.membership;
        let addresses: Vec<_> = members
            .peers()
            .filter(|peer| awaited.contains(*peer))
            .filter_map(|peer| members.address(peer))
            .collect();
        let peers = addresses.join(", ");
        let seconds = end.since(self.last_tick).0.div_ceil(1000);

        Some(format!(
            "waiting up to {seconds}s more for {peers}, which may be active or have newer locks; \
             `discovery_timeout` limits the wait for an absent peer"
        ))
    }

    /// Reports a split brain, unless there was another sign of one within `failure_timeout`. Every
    /// node of the other side can reveal the same split brain, which must count only once.
    pub(super) fn report_split_brain(&mut self, now: Time) {
        if now >= self.split_brain_until {
            self.outputs.push_back(ClusterOutput::SplitBrain);
        }
        self.split_brain_until = now.after(self.config.timing.failure_timeout);
    }

    /// Logs a notice of the election. A change of role is also kept for the status.
    pub(super) fn handle_notice(&mut self, cx: &ClusterContext<'_>, notice: Notice) {
        let now = cx.now.time;
        match notice {
            Notice::RoleChanged(change) => self.record_role_change(cx, change),
            Notice::Excluded(true) => {
                let reason = self.problem();
                log_rate_limited!(now, error, reason, "configuration conflict, not serving")
            }
            Notice::Excluded(false) => log_rate_limited!(now, info, "configuration conflict ended"),
            Notice::HandoffFailed(peer) => {
                log_rate_limited!(now, warn, peer = self.address(peer), "handoff failed")
            }
            Notice::TermWriteFailed(term) => {
                log_rate_limited!(now, warn, term, "term is not yet persisted")
            }
            Notice::TermsExhausted => {
                log_rate_limited!(now, error, "terms exhausted")
            }
            Notice::PromotedUnsynced => log_rate_limited!(
                now,
                error,
                "no complete replica available, locks may be lost"
            ),
        }
    }

    /// Logs a change of role, and keeps it for the status.
    fn record_role_change(&mut self, cx: &ClusterContext<'_>, change: RoleChange) {
        let previous = self.role_change.replace(change);
        let from = previous.map_or(Role::Starting, RoleChange::role);
        let to = change.role();
        let reason = change.reason();
        let active_peer = self.election.active().filter(|node| *node != self.own_id());
        let active = active_peer.map(|node| self.address(node));
        let term = (to == Role::Active).then_some(cx.engine.term());

        if change == RoleChange::Promoted(PromotionReason::Failover) {
            tracing::warn!(term, "failover, this node is now active");
        }
        tracing::info!(%from, %to, term, active, reason, "role changed");
    }
}
