//! Conditions of a node that need an operator's attention.

use crate::metrics::Limit;

/// A condition that the admin page shows as a banner, and that `fairlock status` prints.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Problem {
    /// The kind of condition.
    pub kind: ProblemKind,
    /// Whether the node refuses clients now because of it.
    pub refuses_clients: bool,
    /// A description in lower case, which names settings and commands in backticks.
    pub message: String,
}

impl Problem {
    /// Returns a problem that makes the node refuse clients now.
    pub fn refusal(kind: ProblemKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            refuses_clients: true,
            message: message.into(),
        }
    }

    /// Returns a problem that does not itself make the node refuse clients now.
    pub fn warning(kind: ProblemKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            refuses_clients: false,
            message: message.into(),
        }
    }
}

/// The kind of a [`Problem`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProblemKind {
    /// The node cannot reach a majority of the Raft voters.
    NoQuorum,
    /// The node has lost its quorum so recently that an election is the likely cause.
    Election,
    /// The node knows of no active node.
    NoActiveNode,
    /// The node is not ready, for a reason that no other problem gives.
    NotReady,
    /// The node is not part of its cluster.
    Membership,
    /// A fault between nodes that does not affect this node's readiness.
    Peers,
    /// Grants are paused after a restart that may have lost some.
    GrantsPaused,
    /// Journal writes are failing.
    Journal,
    /// A limit is reached, or was reached recently.
    Limit(Limit),
    /// The listener has recently failed to accept a connection.
    Accept,
    /// A certificate in the node's chain has expired.
    Certificate,
    /// A certificate in the node's chain expires within a week.
    CertificateExpiring,
    /// A file with credentials has failed to reload.
    Reload,
    /// The node's users, passwords or shared secrets differ from those of the active node.
    Credentials,
    /// A peer reports a problem of its own.
    OtherNode,
}

impl ProblemKind {
    /// Returns whether a status reply has this kind in `problem`, which fails `fairlock status`,
    /// rather than in `warning`.
    pub(crate) const fn fails_status(self) -> bool {
        matches!(
            self,
            Self::Membership
                | Self::Peers
                | Self::GrantsPaused
                | Self::Journal
                | Self::Reload
                | Self::Credentials
        )
    }

    /// Returns the name in the admin API. A limit has the name of its metric label.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::NoQuorum => "no_quorum",
            Self::Election => "election",
            Self::NoActiveNode => "no_active_node",
            Self::NotReady => "not_ready",
            Self::Membership => "membership",
            Self::Peers => "peers",
            Self::GrantsPaused => "grants_paused",
            Self::Journal => "journal",
            Self::Limit(limit) => limit.as_str(),
            Self::Accept => "accept",
            Self::Certificate => "certificate",
            Self::CertificateExpiring => "certificate_expiring",
            Self::Reload => "reload",
            Self::Credentials => "credentials",
            Self::OtherNode => "other_node",
        }
    }
}
