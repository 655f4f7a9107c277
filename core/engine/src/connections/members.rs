//! Membership requests and handoffs (`G`).
//!
//! A handoff request follows the active role: the old node redirects it, and only the target
//! confirms it. The reply therefore shows that the target serves, and a retry changes nothing.

use super::context::{ConnectionContext, PendingChange};
use crate::cluster::{ChangeError, HandoffError};
use crate::locks::RejectReason;
use crate::raft::MembershipChange;
use crate::reply::Subject;
use crate::socket::SocketId;
use fairlock_protocol::{ErrorCode, MemberChange, MemberHealth, Reply, Request, Tag};

/// The code and text of an error reply.
type Refusal = (ErrorCode, String);

/// Lists the members, or starts a change. The reply to a change follows when it ends.
pub(super) fn execute(
    cx: &mut ConnectionContext<'_>,
    socket: SocketId,
    change: Option<MemberChange<&str>>,
    tag: Option<Tag>,
) {
    let Some(change) = change else {
        let result = check_can_list(cx);
        reply(cx, socket, tag, &result);
        return;
    };

    let change = change.map(str::to_owned);
    match start_if_idle(cx, &change) {
        Ok(()) => {
            *cx.pending_change = Some(PendingChange {
                socket,
                change,
                tag,
            })
        }
        Err(refusal) => reply(cx, socket, tag, &Err(refusal)),
    }
}

/// Refuses to list the members outside Raft mode.
fn check_can_list(cx: &mut ConnectionContext<'_>) -> Result<(), Refusal> {
    match cx.store.cluster.require_raft() {
        Ok(_) => Ok(()),
        Err(text) => Err((ErrorCode::Member, text)),
    }
}

/// Starts `change`, unless a change is in progress.
fn start_if_idle(
    cx: &mut ConnectionContext<'_>,
    change: &MemberChange<String>,
) -> Result<(), Refusal> {
    if let Some(pending) = cx.pending_change {
        // This may be a retry of the pending request. Clients repeat a request after `unavailable`,
        // so the client gets the result once the change has ended.
        if pending.change == *change {
            return Err((ErrorCode::Unavailable, "this change is in progress".into()));
        }

        let text = "another handoff or membership change is in progress";
        return Err((ErrorCode::Busy, text.into()));
    }

    match change {
        MemberChange::Handoff(address) => start_handoff(cx, address),
        MemberChange::Add(address) => {
            start_membership_change(cx, MembershipChange::Add(address.clone()))
        }
        MemberChange::Remove(address) => {
            start_membership_change(cx, MembershipChange::Remove(address.clone()))
        }
    }
}

fn start_membership_change(
    cx: &mut ConnectionContext<'_>,
    change: MembershipChange,
) -> Result<(), Refusal> {
    let raft = cx
        .store
        .cluster
        .require_raft()
        .map_err(|text| (ErrorCode::Member, text))?;
    raft.change_members(change);
    Ok(())
}

fn start_handoff(cx: &mut ConnectionContext<'_>, address: &str) -> Result<(), Refusal> {
    if !cx.store.cluster.has_peers() {
        return Err((ErrorCode::Member, "a single node cannot hand off".into()));
    }
    if cx.store.state().is_leaving() {
        let text = RejectReason::ShuttingDown.text();
        return Err((ErrorCode::Unavailable, text.into()));
    }

    cx.store
        .with_cluster(cx.now, |cluster, cluster_cx| {
            cluster.hand_off(cluster_cx, address)
        })
        .map_err(|text| (ErrorCode::Member, text))
}

/// Ends the pending change, and answers the client that requested it.
pub(crate) fn change_ended(cx: &mut ConnectionContext<'_>, result: Result<(), ChangeError>) {
    let result = result.map_err(|error| match error {
        ChangeError::Refused(text) => (ErrorCode::Member, text),
        // Clients repeat the request after this error, and so learn the outcome.
        ChangeError::Interrupted => (ErrorCode::Unavailable, error.to_string()),
    });

    if let Some(PendingChange { socket, tag, .. }) = cx.pending_change.take() {
        reply(cx, socket, tag, &result);
    }
}

/// Answers a handoff request that has failed, or whose target is this node.
pub(crate) fn handoff_ended(cx: &mut ConnectionContext<'_>, result: Result<(), HandoffError>) {
    let pending = cx.pending_change.as_ref();
    if let Some(target) = pending.and_then(PendingChange::handoff_target) {
        let result = result.map_err(|error| ChangeError::Refused(format!("{target} {error}")));
        change_ended(cx, result);
    }
}

/// Replies with the list of members, or with the refusal.
fn reply(
    cx: &mut ConnectionContext<'_>,
    socket: SocketId,
    tag: Option<Tag>,
    result: &Result<(), Refusal>,
) {
    if let Err((code, text)) = result {
        let subject = Subject::of(&Request::Members { change: None, tag });
        cx.reply(socket, &subject.error(*code, text));
        return;
    }

    // Only the leader knows a member's health and lag, and a row cannot mark them as unknown.
    let mut count = 0;
    let status = cx.store.cluster.raft_status();
    for member in status.into_iter().flat_map(|status| &status.members) {
        let row = Reply::MemberRow {
            address: &member.address,
            id: member.id,
            role: member.role,
            health: member.health.unwrap_or(MemberHealth::Unreachable),
            lag: member.lag.unwrap_or(0),
            tag,
        };
        cx.gate.push(cx.store, cx.counters, socket, &row);
        count += 1;
    }

    cx.reply(socket, &Reply::Members { count, tag });
}
