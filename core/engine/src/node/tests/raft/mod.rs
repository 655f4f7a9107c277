//! A node in Raft mode, with a scripted log.

mod commits;
mod deadlines;
mod status;

use super::harness::{FAILURE_TIMEOUT, Harness, RECONNECT_GRACE, assert_prefix, token_in};
use crate::journal::Durability;
use crate::locks::{SnapshotCursor, SnapshotLoader, Term};
use crate::raft::{MemberStatus, RaftEvent, RaftRequest, RaftStatus};
use crate::time::Time;
use crate::{Config, Input};
use bytes::Bytes;
use fairlock_protocol::{MemberHealth, MemberRole};
use std::mem::take;

/// The milliseconds without a quorum that count as an outage.
const OUTAGE: u64 = 3 * FAILURE_TIMEOUT;

fn follower() -> Harness {
    let config = Config {
        raft: true,
        ..Config::default()
    };
    Harness::new(config, Durability::Ephemeral)
}

/// Returns a leader that has committed the first entry of its epoch.
pub(super) fn leader() -> Harness {
    let mut node = follower();
    node.input(Input::Raft(RaftEvent::BecameLeader { epoch: 1 }));
    commit(&mut node);
    node
}

/// Commits the pending proposal, and returns its payload.
#[track_caller]
pub(super) fn commit(node: &mut Harness) -> Bytes {
    let requests = take(&mut node.raft);
    let [RaftRequest::Propose { data: payload, .. }] = &requests[..] else {
        panic!("expected one proposal, found {requests:?}");
    };

    node.input(Input::Raft(RaftEvent::Committed));
    payload.clone()
}

/// Commits proposals until the node makes no more, and returns their payloads.
#[track_caller]
pub(super) fn commit_all(node: &mut Harness) -> Vec<Bytes> {
    let mut payloads = Vec::new();
    while !node.raft.is_empty() {
        payloads.push(commit(node));
    }
    payloads
}

fn set_quorum(node: &mut Harness, has_quorum: bool) {
    node.input(Input::Raft(RaftEvent::Status(RaftStatus {
        has_quorum,
        ..RaftStatus::default()
    })));
}
