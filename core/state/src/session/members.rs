//! Membership requests (`G`).

use super::context::Context;
use crate::reply::Subject;
use crate::socket::SocketId;
use fairlock_protocol::{ErrorCode, MemberChange, MemberHealth, Reply, Request, Tag};

pub(super) fn execute(
    cx: &mut Context<'_>,
    socket: SocketId,
    change: Option<MemberChange<&str>>,
    tag: Option<Tag>,
) {
    let result = match (cx.store.cluster.raft_mut(), change) {
        (None, _) => Err((
            ErrorCode::Member,
            "membership requests need cluster_mode = raft",
        )),
        (Some(_), None) => Ok(()),
        (Some(raft), Some(change)) => {
            if raft.start_membership_change(change, socket, tag) {
                return;
            }
            Err((ErrorCode::Busy, "another membership change is in progress"))
        }
    };
    reply(cx, socket, tag, result);
}

/// Answers the client that requested a change.
pub(crate) fn changed(cx: &mut Context<'_>, result: &Result<(), (ErrorCode, String)>) {
    if let Some((socket, tag)) = cx.store.cluster.raft().and_then(|raft| raft.requester()) {
        let result = result
            .as_ref()
            .map_err(|(code, text)| (*code, text.as_str()));
        reply(cx, socket, tag, result.copied());
    }
}

fn reply(
    cx: &mut Context<'_>,
    socket: SocketId,
    tag: Option<Tag>,
    result: Result<(), (ErrorCode, &str)>,
) {
    if let Err((code, text)) = result {
        let subject = Subject::of(&Request::Members { change: None, tag });
        return cx.reply(socket, &subject.error(code, text));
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
