//! Grants that only one side of a split brain has ended or renewed, and which of them survive the
//! merge (Clustering 13 and 19).
//!
//! A *rival* is a grant of the other side that conflicts with a holder, and can outrank it.

use super::harness::{HANDOFF, Pair, SETTLE, STARTUP, asynchronous};
use super::merge::{REPLICATION, acquire_many, held, request};
use super::network::FAILOVER;
use crate::Input;
use fairlock_protocol::Role;

/// A `backlog_bytes` that keeps all records of a test.
const LARGE_BACKLOG: usize = 1 << 20;
/// A `backlog_bytes` that the records of [`FILLER_KEYS`] grants exceed.
const SMALL_BACKLOG: usize = 500;
const FILLER_KEYS: usize = 20;

/// The milliseconds that a partition lasts. The standby takes over after a third of them.
const PARTITION: u64 = 3000;

const HELLO: &str = "H 1 id=00000000000000000000000000000007";

/// Starts a pair in which `active` serves. After a split brain, node 1 always merges into node 0.
fn start_with_active(active: usize, backlog_bytes: usize) -> Pair {
    let mut pair = Pair::new(|config| {
        asynchronous(config);
        config.cluster.timing.preempt = false;
        config.backlog_bytes = backlog_bytes;
    });
    pair.run(STARTUP);

    if active == 1 {
        request(&mut pair.nodes[0], "G handoff b:1");
    }
    pair.run(HANDOFF);
    assert_eq!(pair.nodes[active].node.role(), Role::Active);
    pair
}

/// Renews a grant of the key `k` on node 0, and returns the reply.
fn renew(pair: &mut Pair, token: u64) -> String {
    request(&mut pair.nodes[0], &format!("K k {token} 1"))
}

#[test]
fn grant_to_abandoned_attempt_is_no_rival() {
    /// The holder's lease, in seconds. It outlasts the failover, but not the partition after that.
    const LEASE: u64 = 4;

    // Only the backlog of the merging node matters, and that node has the retry only if `old` is 0.
    for (old, backlog_bytes) in [(0, LARGE_BACKLOG), (0, SMALL_BACKLOG), (1, LARGE_BACKLOG)] {
        let new = 1 - old;

        // The later attempt keeps waiting, times out, or is a cancellation.
        for retry in ["A k 30 0 #1.1", "A k 30 0.1 #1.1", "C k #1.1"] {
            // A client waits behind a holder.
            let mut pair = start_with_active(old, backlog_bytes);
            let client = pair.nodes[old].connect();
            let holder = pair.nodes[old].acquire(client, &format!("A k {LEASE} -"));
            request(&mut pair.nodes[old], &format!("{HELLO}\nA k 30 0 #1"));
            pair.run(REPLICATION);

            // After a failover, it retries or cancels on the new node, where the holder renews.
            pair.isolate(old);
            pair.run(FAILOVER);
            let renewal = format!("K k {holder} 600");
            request(
                &mut pair.nodes[new],
                &format!("{HELLO}\n{retry}\n{renewal}"),
            );

            // The lease expires on the old node, which grants the key to the first attempt, with a
            // higher token. The other keys push the retry out of the smaller backlog.
            pair.run(PARTITION);
            acquire_many(&mut pair.nodes[new], FILLER_KEYS);
            let lowest_token = held(&pair.nodes[old])[0];
            assert!(lowest_token > holder);

            pair.blocked.clear();
            pair.run(SETTLE);
            let reply = request(&mut pair.nodes[0], &renewal);
            assert_eq!(reply, "K k ok", "{old} {backlog_bytes} {retry}");
        }
    }
}

/// The merge leaves three permits for a limit of two. By tokens alone, the oldest would lose.
#[test]
fn lease_that_an_isolated_standby_restarted_is_no_rival() {
    for active in [0, 1] {
        let mut pair = start_with_active(active, LARGE_BACKLOG);
        let client = pair.nodes[active].connect();
        let oldest = pair.nodes[active].acquire(client, "A k 600 - limit=2");
        let dead = pair.nodes[active].acquire(client, "A k 10 - limit=2");

        // The partition starts 2 s before the lease of 10 s ends. The standby takes over in time to
        // restart the lease, while the active node expires it and grants the permit again.
        pair.run(8000);
        pair.isolate(active);
        pair.run(PARTITION);
        let newest = pair.nodes[active].acquire(client, "A k 600 - limit=2");

        pair.blocked.clear();
        pair.run(SETTLE);

        assert_eq!(renew(&mut pair, oldest), "K k ok", "{active}");
        assert_eq!(renew(&mut pair, dead), "K k stale", "{active}");
        assert_eq!(renew(&mut pair, newest), "K k ok", "{active}");
    }
}

/// The standby's copy is within its lease, so only the active node knows that the grant has ended.
#[test]
fn grant_that_a_disconnect_has_ended_is_no_rival() {
    let mut pair = start_with_active(0, LARGE_BACKLOG);
    let client = pair.nodes[0].connect();
    let worker = pair.nodes[0].connect();
    let oldest = pair.nodes[0].acquire(client, "A k 600 - limit=2");
    pair.nodes[0].request(worker, HELLO);
    let dead = pair.nodes[0].acquire(worker, "A k 60 - limit=2 release_after_disconnect=1");
    pair.run(REPLICATION);

    // The worker's permit ends 1 s into a partition, and is granted again.
    pair.isolate(0);
    pair.nodes[0].input(Input::Eof(worker));
    pair.run(PARTITION);
    let newest = pair.nodes[0].acquire(client, "A k 600 - limit=2");

    pair.blocked.clear();
    pair.run(SETTLE);

    assert_eq!(renew(&mut pair, oldest), "K k ok");
    assert_eq!(renew(&mut pair, dead), "K k stale");
    assert_eq!(renew(&mut pair, newest), "K k ok");
}

/// A merge ignores the restart of a lease. It must not ignore a renewal, even one that ends before
/// the restarted lease and so has moved no deadline.
#[test]
fn renewal_within_a_restarted_lease_survives_merge() {
    /// In seconds, like [`RENEWAL`].
    const LEASE: u64 = 20;
    const RENEWAL: u64 = 10;
    /// The milliseconds that are left of the original lease at the renewal.
    const LEFT: u64 = 2000;
    /// The milliseconds before the end of the renewed lease at which the grant is checked.
    const MARGIN: u64 = 100;

    let mut pair = start_with_active(0, LARGE_BACKLOG);
    let client = pair.nodes[0].connect();
    let token = pair.nodes[0].acquire(client, &format!("A k {LEASE} -"));
    pair.run(LEASE * 1000 - PARTITION - LEFT);

    // Node 1 takes over and restarts the lease. The holder then renews it there.
    pair.isolate(0);
    pair.run(PARTITION);
    let renewal = format!("K k {token} {RENEWAL}");
    assert_eq!(request(&mut pair.nodes[1], &renewal), "K k ok");

    // After the merge, the grant outlasts the original lease, and lasts as long as the renewal.
    pair.blocked.clear();
    pair.run(RENEWAL * 1000 - MARGIN);
    assert_eq!(held(&pair.nodes[0]), [token]);
}
