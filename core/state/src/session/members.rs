//! Membership requests and handoffs (`G`).
//!
//! A handoff request follows the active role: the old node redirects it, and only the target
//! confirms it. The reply therefore shows that the target serves, and a retry changes nothing.

use super::context::Context;
use super::table::Sessions;
use crate::cluster::{self, HandoffError};
use crate::engine::RejectReason;
use crate::raft;
use crate::replication::Replication;
use crate::reply::Subject;
use crate::socket::SocketId;
use fairlock_protocol::{ErrorCode, MemberChange, MemberHealth, MemberRole, Reply, Request, Tag};

type Refusal = (ErrorCode, String);

/// The request that is in progress. A node executes one at a time.
pub(crate) struct PendingChange {
    socket: SocketId,
    change: MemberChange<String>,
    tag: Option<Tag>,
}

impl PendingChange {
    fn handoff_target(&self) -> Option<&str> {
        match &self.change {
            MemberChange::Handoff(address) => Some(address),
            MemberChange::Add(_) | MemberChange::Remove(_) => None,
        }
    }
}

pub(super) fn execute(
    cx: &mut Context<'_>,
    socket: SocketId,
    change: Option<MemberChange<&str>>,
    tag: Option<Tag>,
) {
    let owned = change.map(|change| change.map(str::to_owned));
    let started = match (change, &*cx.pending_change, cx.store.cluster.raft_mut()) {
        // This may be a retry. Clients repeat it after this error, and so get the result.
        (Some(_), Some(pending), _) if Some(&pending.change) == owned.as_ref() => {
            Err((ErrorCode::Unavailable, "this change is in progress".into()))
        }
        (Some(_), Some(_), _) => {
            let text = "another handoff or membership change is in progress";
            Err((ErrorCode::Busy, text.into()))
        }
        (Some(MemberChange::Handoff(address)), ..) => start_handoff(cx, address),
        (_, _, None) => {
            let text = "membership requests need cluster_mode = raft; in priority mode, see \
                        `fairlock status`, and edit `peers` to change the nodes";
            Err((ErrorCode::Member, text.into()))
        }
        (Some(MemberChange::Add(address)), _, Some(raft)) => {
            raft.change_members(raft::Request::AddMember(address.to_owned()));
            Ok(())
        }
        (Some(MemberChange::Remove(address)), _, Some(raft)) => {
            raft.change_members(raft::Request::RemoveMember(address.to_owned()));
            Ok(())
        }
        (None, ..) => Ok(()),
    };
    match (started, owned) {
        (Ok(()), Some(change)) => {
            *cx.pending_change = Some(PendingChange {
                socket,
                change,
                tag,
            })
        }
        (result, _) => reply(cx, socket, tag, &result),
    }
}

fn start_handoff(cx: &mut Context<'_>, address: &str) -> Result<(), Refusal> {
    let refuse = |text: String| (ErrorCode::Member, text);
    if !cx.store.cluster.has_peers() {
        return Err(refuse("a single node cannot hand off".into()));
    }
    if cx.store.is_leaving() {
        let text = RejectReason::ShuttingDown.text();
        return Err((ErrorCode::Unavailable, text.into()));
    }
    let unknown = || {
        refuse(format!(
            "{address} is not a node of this cluster; see `fairlock status`"
        ))
    };
    match &mut cx.store.cluster {
        Replication::Priority(cluster) => {
            let input = cluster::Input::Handoff(cluster.find(address).ok_or_else(unknown)?);
            cx.store.notify_cluster(cx.now, input);
        }
        Replication::Raft(raft) => {
            let member = raft.find(address).ok_or_else(unknown)?;
            if member.role == MemberRole::Learner {
                let text = format!("{address} is a learner, and cannot lead until it is synced");
                return Err(refuse(text));
            }
            raft.hand_off(member.id);
        }
    }
    Ok(())
}

/// Answers the client that requested a change.
pub(crate) fn changed(cx: &mut Context<'_>, result: &Result<(), Refusal>) {
    if let Some(PendingChange { socket, tag, .. }) = cx.pending_change.take() {
        reply(cx, socket, tag, result);
    }
}

/// Answers a handoff request that has failed, or whose target is this node.
pub(crate) fn handoff_ended(cx: &mut Context<'_>, result: Result<(), HandoffError>) {
    let pending = cx.pending_change.as_ref();
    if let Some(target) = pending.and_then(PendingChange::handoff_target) {
        let result = result.map_err(|error| (ErrorCode::Member, format!("{target} {error}")));
        changed(cx, &result);
    }
}

/// Treats a handoff request like a new one once this node is not active, which redirects it.
pub(crate) fn redirect_handoff(cx: &mut Context<'_>, sessions: &mut Sessions) {
    let is_due = |pending: &mut PendingChange| {
        pending.handoff_target().is_some() && !cx.store.engine.is_active()
    };
    let Some(pending) = cx.pending_change.take_if(is_due) else {
        return;
    };
    let request = Request::Members {
        change: pending.handoff_target().map(MemberChange::Handoff),
        tag: pending.tag,
    };
    let mut line = Vec::new();
    request.encode(&mut line);
    sessions.update(pending.socket, |session| {
        if let Some(handler) = session.handler() {
            handler.handle(cx, &request, line.trim_ascii_end());
        }
    });
}

fn reply(cx: &mut Context<'_>, socket: SocketId, tag: Option<Tag>, result: &Result<(), Refusal>) {
    if let Err((code, text)) = result {
        let subject = Subject::of(&Request::Members { change: None, tag });
        return cx.reply(socket, &subject.error(*code, text));
    }
    let mut count = 0;
    for member in cx
        .store
        .cluster
        .raft()
        .into_iter()
        .flat_map(|raft| &raft.status().members)
    {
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
