//! What each node tells its peers for the operator's benefit (Misconfiguration 6). It affects
//! neither the election nor readiness.

use crate::problem::ProblemKind;
use serde::{Deserialize, Serialize};

/// The problems that a node reports, each with the text that its peers show. A problem's index is
/// its bit in [`NodeReport::problems`], so new ones must be appended.
const REPORTED: [(ProblemKind, &str); 7] = [
    (ProblemKind::Journal, "its journal writes are failing"),
    (
        ProblemKind::Credentials,
        "its users, passwords or shared secrets differ from those of the active node",
    ),
    (
        ProblemKind::Reload,
        "a file failed to reload, so a restart would fail or use that file",
    ),
    (
        ProblemKind::CertificateExpiring,
        "its certificate expires soon",
    ),
    (ProblemKind::Certificate, "its certificate has expired"),
    (
        ProblemKind::Peers,
        "it cannot connect to a peer, or two nodes advertise the same address",
    ),
    (ProblemKind::Membership, "it is not part of the cluster"),
];

/// The last fields of a heartbeat or a Raft probe. All are zero if an earlier release has sent it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct NodeReport {
    /// One bit for each kind of problem that the node has.
    problems: u32,
    /// The digest of the node's credentials, unless it has no secret for its peers.
    pub(crate) credentials: Option<u64>,
    /// The port of the node's admin page, if it has one.
    pub(crate) admin_port: Option<u16>,
}

impl NodeReport {
    /// The number of fields, each of which is encoded as one zero byte while it is unset.
    pub const FIELDS: usize = 3;

    /// Adds a problem, unless its kind concerns only the node itself.
    pub(crate) fn add_problem(&mut self, kind: ProblemKind) {
        if let Some(bit) = REPORTED.iter().position(|(reported, _)| *reported == kind) {
            self.problems |= 1 << bit;
        }
    }

    /// Describes the reported problems, other than those that only a later release knows.
    pub(crate) fn problems(self) -> impl Iterator<Item = &'static str> {
        let known = REPORTED.into_iter().enumerate();
        known
            .filter(move |(bit, _)| self.problems & (1 << bit) != 0)
            .map(|(_, (_, text))| text)
    }
}

/// The latest report of a peer that is running.
pub(crate) struct PeerReport<'a> {
    /// The address that the peer advertises to clients.
    pub(crate) address: &'a str,
    /// Whether this node considers the peer the active node.
    pub(crate) is_active: bool,
    pub(crate) report: NodeReport,
}
