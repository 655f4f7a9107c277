//! Faults between nodes that only an operator can repair (Misconfiguration 5).
//!
//! They are reported, but affect neither the election nor readiness: a node cannot tell whether it
//! or its peer is at fault.

use super::handshake::sanitize;
use crate::log_rate_limited;
use crate::time::Time;

/// A peer to which this node cannot connect.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("cannot reach {peer}: {reason}")]
pub struct DialFailure {
    /// The peer's `node` setting.
    pub peer: String,
    /// The latest error.
    pub reason: String,
}

impl DialFailure {
    /// Dials must fail for this many failure timeouts, so that a peer's restart is not reported.
    pub const DELAY_FACTOR: u32 = 5;
}

/// A node's `node` and `advertise` settings.
#[derive(Clone, Copy)]
pub(crate) struct NodeAddresses<'a> {
    pub(crate) node: &'a str,
    pub(crate) advertise: &'a str,
}

/// Describes the current problems in one line, or returns `None` if there are none.
///
/// The problems are the `failures` of the node `own` to dial its peers, and two `nodes` that
/// advertise the same address to clients.
pub(crate) fn describe(
    own: &str,
    failures: &[DialFailure],
    nodes: &[NodeAddresses<'_>],
) -> Option<String> {
    let problems: Vec<_> = describe_failures(own, failures)
        .into_iter()
        .chain(describe_duplicate(nodes))
        .collect();
    if problems.is_empty() {
        return None;
    }

    Some(sanitize(&problems.join("; ")))
}

fn describe_failures(own: &str, failures: &[DialFailure]) -> Option<String> {
    if failures.is_empty() {
        return None;
    }

    let peers = failures
        .iter()
        .map(|failure| format!("{} ({})", failure.peer, failure.reason))
        .collect::<Vec<_>>()
        .join(", ");
    Some(format!(
        "{own} cannot connect to {peers}; check `listen`, DNS, firewalls and credentials"
    ))
}

/// Describes the first two nodes that advertise the same address.
fn describe_duplicate(nodes: &[NodeAddresses<'_>]) -> Option<String> {
    nodes.iter().enumerate().find_map(|(index, first)| {
        let mut others = nodes[index + 1..].iter();
        let second = others.find(|other| other.advertise == first.advertise)?;
        Some(format!(
            "{} and {} both advertise {}; give each node its own `advertise`",
            first.node, second.node, first.advertise
        ))
    })
}

/// Logs a problem when it begins, changes or ends.
#[derive(Default)]
pub(crate) struct ProblemLog(Option<String>);

impl ProblemLog {
    /// Records the current problem, and logs it if it differs from the previous one.
    pub(crate) fn update(&mut self, now: Time, problem: Option<String>) {
        if problem == self.0 {
            return;
        }

        match &problem {
            Some(reason) if self.0.is_none() => tracing::warn!(reason, "problem between nodes"),
            // Limit the rate, because the text includes an error that can differ for every dial.
            Some(reason) => log_rate_limited!(now, warn, reason, "problem between nodes"),
            None => tracing::info!("problem between nodes ended"),
        }
        self.0 = problem;
    }
}
