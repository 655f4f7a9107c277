//! The problems in `/status.json`, each of which is a banner on the page.

use crate::commands::quorum_advice;
use fairlock::__internal::engine::incidents::{IncidentFilter, IncidentKind};
use fairlock::__internal::engine::metrics::Limit;
use fairlock::__internal::engine::problem::{Problem, ProblemKind};
use fairlock::__internal::engine::view::NodeStatus;
use fairlock::__internal::server::ServerView;
use std::collections::BTreeSet;
use std::time::Duration;

/// The number of incidents in which to look for the users that have reached their memory limits.
const SEARCHED_INCIDENTS: usize = 20;
/// How much older than the latest of those incidents another may be, and still name its user.
const SEARCHED_PERIOD: Duration = Duration::from_secs(60);

/// Returns the problems that the node lists, and those that follow from its `status`. Returns
/// `None` if the server has stopped.
pub(super) fn collect(view: &ServerView, status: &NodeStatus) -> Option<Vec<Problem>> {
    let mut problems = Vec::from_iter(outage(status));
    problems.extend(view.problems()?);

    // Every client can read the node's own message, so only the page names the users.
    let user_memory = ProblemKind::Limit(Limit::UserMemory);
    if let Some(problem) = problems.iter_mut().find(|known| known.kind == user_memory) {
        for user in users_at_memory_limit(view)? {
            problem.message += &format!("; user {user} has reached its limit");
        }
    }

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
        // A cluster that has not formed has no voters, and holds no election.
        if raft.voters() > 0 && ServerView::is_electing(status) {
            let message = "requests wait until the voters have elected a leader";
            return Some(Problem::warning(ProblemKind::Election, message));
        }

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

/// Returns the users that the latest incidents of `user_max_memory` name.
fn users_at_memory_limit(view: &ServerView) -> Option<BTreeSet<String>> {
    let filter = IncidentFilter {
        kind: Some(IncidentKind::LimitReached),
        ..IncidentFilter::default()
    };
    let mut incidents = view.incidents(filter, SEARCHED_INCIDENTS)?;
    incidents.retain(|entry| entry.incident.reason.as_deref() == Some(Limit::UserMemory.as_str()));

    let latest_age = incidents.first().map_or(Duration::ZERO, |entry| entry.age);
    let users = incidents
        .iter()
        .take_while(|entry| entry.age <= latest_age + SEARCHED_PERIOD)
        .filter_map(|entry| entry.incident.client.as_ref()?.user_name());
    Some(users.map(str::to_owned).collect())
}
