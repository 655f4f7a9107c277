//! A node in Raft mode, with a scripted log.

use super::harness::Harness;
use crate::journal::Durability;
use crate::raft::{Event, RaftStatus, Request};
use crate::{Config, Input};
use bytes::Bytes;
use std::mem::take;

fn leader() -> Harness {
    let config = Config {
        raft: true,
        ..Config::default()
    };
    let mut node = Harness::new(config, Durability::Ephemeral);
    node.input(Input::Raft(Event::BecameLeader { epoch: 1 }));
    commit(&mut node);
    node
}

#[track_caller]
fn commit(node: &mut Harness) -> Bytes {
    let [Request::Propose { data: payload, .. }] = &take(&mut node.raft)[..] else {
        panic!("expected one proposal");
    };
    node.input(Input::Raft(Event::Committed));
    payload.clone()
}

#[test]
fn batches_requests_during_commit() {
    let mut node = leader();
    let client = node.connect();
    for line in ["A a 30 0", "A b 30 0", "A c 30 0"] {
        assert_eq!(node.request(client, line), "");
    }
    for grants in [1, 2] {
        commit(&mut node);
        assert_eq!(node.read(client).lines().count(), grants);
    }
    assert_eq!(node.raft, []);
}

#[test]
fn reads_confirm_leadership() {
    let mut node = leader();
    let client = node.connect();
    node.request(client, "A k 30 0");
    commit(&mut node);
    let grant = node.read(client);
    let shorter_renewal = format!("K{} 1", &grant[1..]);
    for line in [
        &shorter_renewal,
        "I k",
        "A k 30 -",
        "R k 1",
        "L - 1",
        "O k #1",
        "A k 30 - limit=2",
    ] {
        assert_eq!(node.request(client, line), "");
        assert_eq!(commit(&mut node), "");
        assert_ne!(node.read(client), "");
    }
}

#[test]
fn ping_does_not_overtake_grant() {
    let mut node = leader();
    let (client, other) = (node.connect(), node.connect());
    assert_eq!(node.request(client, "A k 30 0\nP"), "");
    assert_eq!(node.request(other, "P"), "P");
    commit(&mut node);
    assert!(node.read(client).ends_with("\nP"));
    assert_eq!(node.raft, []);
}

#[test]
fn uncommitted_replies_close_connection() {
    for epochs in 1..3 {
        let mut node = leader();
        let clients = [node.connect(), node.connect(), node.connect()];
        node.request(clients[0], "A a 30 0\nP");
        node.request(clients[1], "A b 30 0");
        for epoch in 2..2 + epochs {
            for event in [
                Event::SteppedDown,
                Event::Reset(Box::default()),
                Event::BecameLeader { epoch },
            ] {
                node.node.handle(node.now, Input::Raft(event));
            }
        }
        node.raft.clear();
        node.advance(0);
        commit(&mut node);
        assert_eq!(clients.map(|client| node.read(client)), [""; 3]);
        let closed = clients.map(|client| node.sockets[&client].write_closed);
        assert_eq!(closed, [true, true, false]);
        assert_eq!(node.node.status().stats.held, 0);
    }
}

#[test]
fn handoff_commits_then_redirects() {
    let mut node = leader();
    let client = node.connect();
    node.request(client, "A k 1 0\nA k 1 0");
    node.input(Input::Raft(Event::Freeze));
    assert_eq!(node.request(client, "I k"), "");
    commit(&mut node);
    assert!(node.read(client).starts_with("A k "));
    node.advance(1500);
    assert_eq!(node.raft, [Request::Frozen { epoch: 1 }]);
    let status = RaftStatus {
        leader: Some("b:1".into()),
        ..RaftStatus::default()
    };
    node.input(Input::Raft(Event::Status(status)));
    node.input(Input::Raft(Event::SteppedDown));
    assert_eq!(node.read(client), "M A k b:1\nM I k b:1");
}

#[test]
fn observers_see_only_committed_leaders() {
    let mut node = leader();
    let (client, observer) = (node.connect(), node.connect());
    node.request(observer, "O k - #1\nO other - #2");
    node.request(client, "A k 30 0 value=v");
    assert_eq!(node.read(observer), "");
    while !node.raft.is_empty() {
        commit(&mut node);
    }
    assert!(node.read(observer).ends_with(" value=v #1"));
    node.input(Input::Raft(Event::SteppedDown));
    assert!(node.read(observer).starts_with("E O other unavailable #2 "));
}
