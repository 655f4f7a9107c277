//! Chained acquires (Lock sets 5).

use super::harness::{Harness, assert_prefix, token_in};
use super::raft::{commit_all, leader};
use crate::Config;
use crate::acl::{Credential, Permission, User};
use crate::journal::{DiskQueue, Durability};
use crate::secret::Secret;

/// Returns a chain of acquires with `wait` for the keys `k1` to `k<length>`, tagged by number.
fn chain(length: u64, wait: &str) -> String {
    let mut lines = format!("A k1 30 {wait} #1");
    for number in 2..=length {
        let previous = number - 1;
        lines += &format!("\nA k{number} 30 {wait} if_granted={previous} #{number}");
    }
    lines
}

/// Returns the opcode of each reply.
fn opcodes(replies: &str) -> String {
    replies.lines().map(|reply| &reply[..1]).collect()
}

#[test]
fn free_keys_are_granted_in_one_commit() {
    let mut node = leader();
    let client = node.connect();
    assert_eq!(node.request(client, &chain(100, "0")), "");
    assert_eq!(commit_all(&mut node).len(), 1);

    let replies = node.read(client);
    assert_eq!(opcodes(&replies), "A".repeat(100));
    assert!(replies.lines().map(token_in).is_sorted());
}

#[test]
fn chain_stops_at_a_busy_key() {
    // A request that may wait is queued, and has no reply yet.
    for (wait, expected) in [("-", "ATUU"), ("0", "AUU")] {
        let mut server = Harness::start(|_| {});
        let holder = server.connect();
        server.acquire(holder, "A k2 30 -");

        let client = server.connect();
        assert_eq!(opcodes(&server.request(client, &chain(4, wait))), expected);
        assert_eq!(server.request(holder, "I k3"), "I k3 free 0");
        assert_eq!(server.request(holder, "I k4"), "I k4 free 0");
    }
}

#[test]
fn grant_after_a_wait_continues_no_chain() {
    let mut server = Harness::start(|_| {});
    let holder = server.connect();
    let token = server.acquire(holder, "A a 30 -");

    let client = server.connect();
    server.request(client, "A a 30 0 #1");
    server.request(holder, &format!("R a {token}"));
    let replies = server.request(client, "A b 30 0 if_granted=1 #2");
    assert_eq!(opcodes(&replies), "AU");
}

#[test]
fn only_the_previous_acquire_of_the_connection_counts() {
    let mut server = Harness::start(|_| {});
    let client = server.connect();
    let other = server.connect();

    server.request(client, "A a 30 - #1");
    assert_eq!(server.request(other, "A b 30 - if_granted=1"), "U b");

    // Other requests do not interrupt a chain.
    let replies = server.request(client, "P\nI a\nA b 30 - if_granted=1 #2");
    assert_eq!(opcodes(&replies), "PIA");

    // Another acquire does, even if it fails.
    let replies = server.request(client, "A a 30 - #3\nA c 30 - if_granted=2 #4");
    assert_eq!(opcodes(&replies), "TU");
}

#[test]
fn chain_stops_at_an_error() {
    let mut server = Harness::start(|config| config.engine.max_memory = 16_384);
    let client = server.connect();

    // Only the first request beyond the limit fails.
    let replies = opcodes(&server.request(client, &chain(100, "0")));
    let (granted, skipped) = replies.split_once('E').expect("an error");
    assert_eq!(granted, "A".repeat(granted.len()));
    assert_eq!(skipped, "U".repeat(99 - granted.len()));
    assert_eq!(server.node.status().stats.held, granted.len() as u64);
}

#[test]
fn skipped_request_is_not_denied() {
    let credential = Credential::Password(Secret::new("pw"));
    let user = User::new(
        "app".to_owned(),
        vec![credential],
        &[Permission::Inspect],
        None,
    );
    let mut server = Harness::start(|config| config.users = Some(vec![user]));
    let client = server.connect();
    server.request(client, "H 1 auth=app:pw");

    let replies = server.request(client, &chain(3, "0"));
    assert_prefix(&replies, "E A k1 denied ");
    assert_eq!(opcodes(&replies), "EUU");
}

#[test]
fn deferred_chain_resumes_in_order() {
    // Without a term on its disk, the node defers all requests.
    let mut server = Harness::new(Config::default(), Durability::Write);
    server.stalled = Some(DiskQueue::Term);
    let holder = server.connect();
    let client = server.connect();
    server.request(holder, "A k3 30 0");
    assert_eq!(server.request(client, &chain(4, "0")), "");

    server.resume_disk();
    assert_eq!(opcodes(&server.read(client)), "AAU");
}

#[test]
fn chain_continues_after_backpressure() {
    let mut server = Harness::start(|_| {});
    let client = server.connect();

    // The node stops executing requests while the client reads no replies.
    server.set_window(client, Some(0));
    server.request(client, &chain(1024, "0"));
    assert!(server.node.status().stats.held < 1024);

    server.set_window(client, None);
    assert_eq!(opcodes(&server.read(client)), "A".repeat(1024));
}
