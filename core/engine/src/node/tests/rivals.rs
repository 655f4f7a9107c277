//! Grants that only one side of a split brain has ended or renewed, and which of them survive the
//! merge (Clustering 13 and 19).

use super::harness::{Pair, SETTLE, STARTUP};
use super::merge::{acquire, held, request};
use crate::Input;
use fairlock_protocol::Role;

/// A `backlog_bytes` that keeps all records of a test.
const LARGE_BACKLOG: usize = 1 << 20;
/// A `backlog_bytes` that the records of 20 grants exceed.
const SMALL_BACKLOG: usize = 500;

/// Starts a pair in which `active` serves. After a split brain, node 1 always merges into node 0.
fn start_with_active(active: usize, backlog_bytes: usize) -> Pair {
    let mut pair = Pair::new(|config| {
        config.cluster.timing.preempt = false;
        config.backlog_bytes = backlog_bytes;
    });
    pair.run(STARTUP);

    if active == 1 {
        request(&mut pair.nodes[0], "G handoff b:1");
    }
    pair.run(500);
    assert_eq!(pair.nodes[active].node.role(), Role::Active);
    pair
}

#[test]
fn grant_to_abandoned_attempt_is_no_rival() {
    let hello = format!("H 1 id={:032}", 7);
    for (old, backlog_bytes) in [(0, LARGE_BACKLOG), (0, SMALL_BACKLOG), (1, LARGE_BACKLOG)] {
        for retry in ["A k 30 0 #1.1", "A k 30 0.1 #1.1", "C k #1.1"] {
            // A client waits behind a leader whose lease is 4 s.
            let mut pair = start_with_active(old, backlog_bytes);
            let client = pair.nodes[old].connect();
            let leader = pair.nodes[old].acquire(client, "A k 4 -");
            request(&mut pair.nodes[old], &format!("{hello}\nA k 30 0 #1"));
            pair.run(10);

            // After a failover, it retries or cancels on the new node, where the leader renews.
            pair.isolate(old);
            pair.run(2000);
            let renewal = format!("K k {leader} 600");
            let new = 1 - old;
            request(
                &mut pair.nodes[new],
                &format!("{hello}\n{retry}\n{renewal}"),
            );

            // The old node grants the key to the first attempt, with a higher token. The other
            // keys push the retry out of the smaller backlog.
            pair.run(3000);
            for n in 0..20 {
                acquire(&mut pair.nodes[new], &format!("k{n}"));
            }
            assert!(held(&pair.nodes[old])[0] > leader);

            pair.blocked.clear();
            pair.run(SETTLE);
            let reply = request(&mut pair.nodes[0], &renewal);
            assert_eq!(reply, "K k ok", "{old} {backlog_bytes} {retry}");
        }
    }
}

#[test]
fn lease_that_an_isolated_standby_restarted_is_no_rival() {
    for active in [0, 1] {
        let mut pair = start_with_active(active, LARGE_BACKLOG);
        let client = pair.nodes[active].connect();
        let oldest = pair.nodes[active].acquire(client, "A k 600 - limit=2");
        let dead = pair.nodes[active].acquire(client, "A k 10 - limit=2");

        // The permit expires on the active node, while the standby takes over and restarts it.
        pair.run(8000);
        pair.isolate(active);
        pair.run(3000);
        let newest = pair.nodes[active].acquire(client, "A k 600 - limit=2");

        pair.blocked.clear();
        pair.run(SETTLE);

        let replies = [oldest, dead, newest]
            .map(|token| request(&mut pair.nodes[0], &format!("K k {token} 1")));
        assert_eq!(replies, ["K k ok", "K k stale", "K k ok"], "{active}");
    }
}

/// The standby's copy is within its lease, so only the active node knows that the grant has ended.
#[test]
fn grant_that_a_disconnect_has_ended_is_no_rival() {
    let mut pair = start_with_active(0, LARGE_BACKLOG);
    let client = pair.nodes[0].connect();
    let worker = pair.nodes[0].connect();
    let oldest = pair.nodes[0].acquire(client, "A k 600 - limit=2");
    pair.nodes[0].request(worker, &format!("H 1 id={:032}", 7));
    let dead = pair.nodes[0].acquire(worker, "A k 60 - limit=2 release_after_disconnect=1");
    pair.run(100);

    // The worker's permit ends during a partition, and is granted again.
    pair.isolate(0);
    pair.nodes[0].input(Input::Eof(worker));
    pair.run(3000);
    let newest = pair.nodes[0].acquire(client, "A k 600 - limit=2");

    pair.blocked.clear();
    pair.run(SETTLE);

    let replies =
        [oldest, dead, newest].map(|token| request(&mut pair.nodes[0], &format!("K k {token} 1")));
    assert_eq!(replies, ["K k ok", "K k stale", "K k ok"]);
}

#[test]
fn renewal_within_a_restarted_lease_survives_merge() {
    let mut pair = start_with_active(0, LARGE_BACKLOG);
    let client = pair.nodes[0].connect();
    let token = pair.nodes[0].acquire(client, "A k 20 -");

    // Node 1 takes over with a few seconds of the lease left, and restarts it.
    pair.run(15_000);
    pair.isolate(0);
    pair.run(3000);
    let renewal = format!("K k {token} 10");
    assert_eq!(request(&mut pair.nodes[1], &renewal), "K k ok");

    // The original lease ends 2 s from now. Check just before the renewed one ends, after 10 s.
    pair.blocked.clear();
    pair.run(9900);
    assert_eq!(held(&pair.nodes[0]), [token]);
}
