//! How long a restarted node waits for its absent peer once a client has returned (Clustering 3).

use super::harness::{
    DEFAULT_DISCOVERY_TIMEOUT, FAILURE_TIMEOUT, Harness, Pair, STARTUP, asynchronous, token_in,
};
use crate::cluster::{Membership, RESTART_GRACE};
use crate::journal::{self, Durability, JournalConfig, MemoryDisk};
use crate::locks::MAX_SHORT_LEASE;
use crate::{Config, Node};
use fairlock_protocol::Millis;

const SECOND: u64 = 1000;

/// The wait in seconds if the journal knows every token that clients report.
const EARLY: u64 = RESTART_GRACE.0 / SECOND;
/// The wait in seconds otherwise, which is `discovery_timeout`.
const FULL: u64 = DEFAULT_DISCOVERY_TIMEOUT / SECOND;

/// Small enough for a few records to cause a compaction.
const COMPACTION_BYTES: u64 = 256;

/// Returns the configuration of the first node of a pair. The second never runs.
fn config() -> Config {
    let mut config = Config::default();
    config.cluster.membership = Membership::new(["a:1", "b:1"], "a:1").expect("membership");
    config
}

/// Returns an active node whose peer is absent, and which compacts its journal often.
fn start() -> Harness {
    let mut server = Harness::new(config(), Durability::Write);

    // The harness takes no journal configuration, so replace its node before that has run.
    let journal = JournalConfig {
        compaction_bytes: COMPACTION_BYTES,
        ..JournalConfig::default()
    };
    let recovered = journal::recover(journal, server.now, &server.disk.files()).expect("no files");
    server.node = Node::new(config(), server.now, recovered, [0; 32]);

    server.advance(FULL * SECOND);
    server
}

/// Acquires on a new connection, and returns the token.
fn grant(server: &mut Harness, line: &str) -> u64 {
    let client = server.connect();
    server.acquire(client, line)
}

/// Sends `line` on a new connection, and returns the reply.
fn request(server: &mut Harness, line: &str) -> String {
    let client = server.connect();
    server.request(client, line)
}

/// Restarts the node from `disk`, reports the `tokens`, and returns the seconds until it serves.
fn wait_after_restart(disk: &MemoryDisk, tokens: &[u64]) -> u64 {
    // A restart needs other entropy than the first start, whose seed was 0.
    let seed = 1;
    let mut server = Harness::recover(config(), Durability::Write, seed, disk.clone());
    for token in tokens {
        request(&mut server, &format!("H 1 seen={token}"));
    }

    for seconds in 1..=FULL {
        server.advance(SECOND);
        if server.node.engine().is_active() {
            return seconds;
        }
    }
    panic!("the node still waits after `discovery_timeout`");
}

#[test]
fn wait_that_ends_early_becomes_a_pause_of_grants() {
    let server = &mut start();
    let token = grant(server, "A held 30 -");

    let seed = 1;
    let server = &mut Harness::recover(config(), Durability::Write, seed, server.disk.clone());
    request(server, &format!("H 1 seen={token}"));
    server.advance(EARLY * SECOND);
    assert_eq!(request(server, &format!("K held {token} 30")), "K held ok");

    // The absent peer may have granted any key.
    server.advance((FULL - EARLY) * SECOND - 1);
    let reply = request(server, "A other 30 -");
    assert!(reply.contains("grants are paused"), "{reply}");
    server.advance(2);
    grant(server, "A other 30 -");
}

/// What the second node of a pair has done while the first one was down.
#[derive(Clone, Copy, PartialEq)]
enum AbsentPeer {
    Stopped,
    LostPower,
    Granted,
}

/// Restarts a pair whose second node is late. Returns it just after that node has returned.
fn restart_with_late_peer(absent_peer: AbsentPeer) -> Pair {
    let configure = |config: &mut Config| {
        asynchronous(config);
        config.cluster.timing.discovery_timeout = Millis(4 * DEFAULT_DISCOVERY_TIMEOUT);
    };
    let mut pair = Pair::new(configure);
    pair.run(STARTUP);
    let token = grant(&mut pair.nodes[0], "A held 30 -");
    pair.run(FAILURE_TIMEOUT);

    let first_disk = pair.nodes[0].disk.clone();
    if absent_peer == AbsentPeer::Granted {
        pair.isolate(0);
        pair.run(2 * FAILURE_TIMEOUT);
        grant(&mut pair.nodes[1], "A other 30 -");
    }
    let second_disk = pair.nodes[1].disk.clone();

    let restart = |own, disk, may_lack_grants| {
        let mut config = Config::default();
        config.cluster.membership = Membership::new(["a:1", "b:1"], own).expect("membership");
        config.cluster.may_lack_grants = may_lack_grants;
        configure(&mut config);
        let seed = own.as_bytes()[0];
        Harness::recover(config, Durability::Write, seed, disk)
    };

    // A returning client ends the first node's wait.
    let mut first = restart("a:1", first_disk, false);
    request(&mut first, &format!("H 1 seen={token}"));
    first.advance((EARLY + 1) * SECOND);
    assert!(is_paused(&mut first));

    let second = restart("b:1", second_disk, absent_peer == AbsentPeer::LostPower);
    let mut pair = Pair::new(configure);
    pair.nodes = [first, second];
    pair.run(3 * FAILURE_TIMEOUT);
    pair
}

fn is_paused(server: &mut Harness) -> bool {
    request(server, "A free 30 -").contains("grants are paused")
}

#[test]
fn pause_ends_when_the_absent_peer_returns() {
    let mut pair = restart_with_late_peer(AbsentPeer::Stopped);
    grant(&mut pair.nodes[0], "A free 30 -");
}

#[test]
fn pause_outlasts_the_lost_grants_of_a_returning_peer() {
    let mut pair = restart_with_late_peer(AbsentPeer::LostPower);
    pair.run(MAX_SHORT_LEASE.0 - 4 * FAILURE_TIMEOUT);
    assert!(is_paused(&mut pair.nodes[0]));

    pair.run(4 * FAILURE_TIMEOUT);
    grant(&mut pair.nodes[0], "A free 30 -");
}

#[test]
fn pause_continues_if_the_absent_peer_has_a_newer_log() {
    let mut pair = restart_with_late_peer(AbsentPeer::Granted);
    assert!(is_paused(&mut pair.nodes[0]));
}

#[test]
fn token_that_the_journal_has_lost_keeps_the_node_waiting() {
    let server = &mut start();
    let without_grants = server.disk.clone();
    let first = grant(server, "A first 600 -");
    let with_first = server.disk.clone();
    let second = grant(server, "A second 600 -");

    // An earlier copy of the disk stands for a journal that has lost its end.
    assert_eq!(wait_after_restart(&without_grants, &[first]), FULL);
    assert_eq!(wait_after_restart(&with_first, &[first]), EARLY);

    // One unknown token suffices, whichever tokens precede or follow it.
    assert_eq!(
        wait_after_restart(&with_first, &[first, second, first]),
        FULL
    );
    assert_eq!(wait_after_restart(&server.disk, &[first, second]), EARLY);
}

#[test]
fn tokens_of_waiters_and_attaches_do_not_keep_the_node_waiting() {
    let server = &mut start();
    let holder = server.connect();
    let waiter = server.connect();
    server.acquire(holder, "A k 1 -");
    server.request(waiter, "A k 600 0");

    // The holder's lease of 1 s expires, and the waiter is granted the key.
    server.advance(2 * SECOND);
    let waited = token_in(&server.read(waiter));
    assert_eq!(wait_after_restart(&server.disk, &[waited]), EARLY);

    // An attach issues a token too.
    let attached = grant(server, &format!("D k {waited} 600"));
    assert_eq!(wait_after_restart(&server.disk, &[attached]), EARLY);
}

#[test]
fn highest_token_survives_a_compaction_that_leaves_no_lock() {
    const KEY: &str = "compacted";

    let server = &mut start();
    let token = grant(server, &format!("A {KEY} 1 -"));

    // The lease of 1 s expires, but the journal still has the grant.
    server.advance(2 * SECOND);
    let has_grant = |file: &Vec<u8>| file.windows(KEY.len()).any(|bytes| bytes == KEY.as_bytes());
    assert!(server.disk.files().values().any(has_grant));

    // Stale releases extend the log until it is compacted, without issuing tokens. Each adds at
    // least a byte.
    for stale in 1..=COMPACTION_BYTES {
        request(server, &format!("R other {stale}"));
    }
    assert!(!server.disk.files().values().any(has_grant));

    assert_eq!(wait_after_restart(&server.disk, &[token]), EARLY);
    assert_eq!(wait_after_restart(&server.disk, &[token + 1]), FULL);
}

#[test]
fn token_of_an_earlier_cluster_does_not_keep_the_node_waiting() {
    /// The term is in the upper 32 bits of a token.
    const TERM_SHIFT: u32 = 32;
    /// An arbitrary number of grants that the earlier cluster is ahead by.
    const MORE_GRANTS: u64 = 500;

    // A token that this node never issued, of its own term or of a much later one.
    for more_terms in [0, 1000] {
        let server = &mut start();
        let issued = grant(server, "A k 600 -");
        let foreign = issued + (more_terms << TERM_SHIFT) + MORE_GRANTS;

        // The node moves to a higher term, in which it grants nothing.
        request(server, &format!("H 1 seen={foreign}"));
        assert_eq!(wait_after_restart(&server.disk, &[foreign]), EARLY);
    }
}

#[test]
fn token_that_ended_before_a_merge_does_not_keep_the_node_waiting() {
    let mut pair = Pair::new(|_| {});
    pair.run(STARTUP);

    // Node 1 takes over after one failure timeout. The second is a margin.
    pair.isolate(0);
    pair.run(2 * FAILURE_TIMEOUT);

    // Node 1 grants and releases a lock during a split brain.
    let token = grant(&mut pair.nodes[1], "A k 600 -");
    let reply = request(&mut pair.nodes[1], &format!("R k {token}"));
    assert_eq!(reply, "R k ok");

    // The merge carries no grant, so node 0's table never sees the token.
    pair.blocked.clear();
    pair.run(3 * FAILURE_TIMEOUT);
    assert_eq!(pair.nodes[0].node.engine().table().highest_token(), None);
    assert_eq!(wait_after_restart(&pair.nodes[0].disk, &[token]), EARLY);
}
