//! The problems in `/status.json`, each of which is a banner on the page.

use crate::commands::quorum_advice;
use fairlock::__internal::engine::problem::{Problem, ProblemKind};
use fairlock::__internal::engine::view::NodeStatus;
use fairlock::__internal::server::ServerView;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Returns the node's own problems, and those that follow from its `status` and its certificate.
/// Returns `None` if the server has stopped.
pub(super) fn collect(view: &ServerView, status: &NodeStatus) -> Option<Vec<Problem>> {
    let mut problems = Vec::from_iter(outage(status));
    problems.extend(view.problems()?);
    problems.extend(view.certificate_expiry().and_then(expired_certificate));

    if let Some(reason) = not_ready_reason(status)
        && !problems.iter().any(|known| known.message.contains(reason))
    {
        problems.push(Problem::warning(ProblemKind::NotReady, reason));
    }
    Some(problems)
}

fn outage(status: &NodeStatus) -> Option<Problem> {
    if let Some(raft) = &status.raft
        && !raft.has_quorum
    {
        let advice = quorum_advice(raft.voters());
        let message = format!("this node cannot grant or renew locks: {advice}");
        return Some(Problem::refusal(ProblemKind::NoQuorum, message));
    }

    let message = "no locks are being granted or renewed";
    let is_outage = status.active.is_none();
    is_outage.then(|| Problem::refusal(ProblemKind::NoActiveNode, message))
}

/// Returns why the node is not ready, other than for lack of a quorum.
fn not_ready_reason(status: &NodeStatus) -> Option<&str> {
    match &status.raft {
        Some(raft) if !raft.has_quorum => raft.fault,
        _ => status.not_ready.as_deref(),
    }
}

/// Returns a problem if `not_after`, in Unix seconds, has passed.
fn expired_certificate(not_after: u64) -> Option<Problem> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).ok()?;
    let message =
        "a certificate in `tls_cert` has expired, so clients that verify it cannot connect";
    let has_expired = now > Duration::from_secs(not_after);
    has_expired.then(|| Problem::refusal(ProblemKind::Certificate, message))
}
