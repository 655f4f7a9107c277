//! Grants that wait for standbys (Clustering 5), and the successor that must have them.

use super::harness::{FAILURE_TIMEOUT, Group, HANDOFF, Pair, STARTUP, assert_prefix, token_in};
use crate::{Config, Input, SocketId};
use fairlock_protocol::{Millis, Role};

/// Enough milliseconds for the standby to receive an entry and to acknowledge it.
const REPLICATION: u64 = 10;
/// The milliseconds for which a grant waits for a silent standby.
const STANDBY_TIMEOUT: u64 = 250;

/// Returns a pair, and a client of its active node.
fn start(configure: impl Fn(&mut Config)) -> (Pair, SocketId) {
    let mut pair = Pair::new(configure);
    pair.run(STARTUP);
    let client = pair.nodes[0].connect();
    (pair, client)
}

#[test]
fn grants_and_renewals_wait_for_standby() {
    let (mut pair, client) = start(|_| {});
    assert_eq!(pair.nodes[0].request(client, "A k 30 -\nP"), "P");
    pair.run(REPLICATION);
    let token = token_in(&pair.nodes[0].read(client));

    let renewal = format!("K k {token} 60");
    assert_eq!(pair.nodes[0].request(client, &renewal), "");
    pair.run(REPLICATION);
    assert_eq!(pair.nodes[0].read(client), "K k ok");
}

#[test]
fn asynchronous_replication_delays_no_grant() {
    let (mut pair, client) = start(|config| config.cluster.sync_standbys = 0);
    pair.nodes[0].acquire(client, "A k 30 -");
}

/// A higher `sync_standbys` must not protect a grant less than a lower one.
#[test]
fn grant_waits_for_remaining_standby() {
    // The pair has only one standby.
    let (mut pair, client) = start(|config| config.cluster.sync_standbys = 2);

    assert_eq!(pair.nodes[0].request(client, "A k 30 -"), "");
    pair.run(REPLICATION);
    assert_prefix(&pair.nodes[0].read(client), "A k ");
}

#[test]
fn silent_standby_delays_grants_once() {
    for failure_timeout in [FAILURE_TIMEOUT, 10 * FAILURE_TIMEOUT] {
        // From here on, only the active node runs.
        let (mut pair, client) =
            start(|config| config.cluster.timing.failure_timeout = Millis(failure_timeout));
        let active = &mut pair.nodes[0];
        active.request(client, "A k 30 -");

        active.advance(STANDBY_TIMEOUT - 1);
        assert_eq!(active.read(client), "");
        active.advance(1);
        assert_prefix(&active.read(client), "A k ");

        // The standby has missed its deadline, so the next grant does not wait for it.
        active.acquire(client, "A next 30 -");
    }
}

#[test]
fn withheld_grant_does_not_expire() {
    /// The lease in the requests, in milliseconds.
    const LEASE: u64 = 100;

    let (mut pair, client) = start(|_| {});
    let active = &mut pair.nodes[0];
    let waiter = active.connect();
    active.request(client, "A k 0.1 -");
    active.request(waiter, "A k 0.1 0");

    active.advance(STANDBY_TIMEOUT);
    assert_prefix(&active.read(client), "A k ");

    // The lease counts from the reply.
    active.advance(LEASE - 1);
    assert_eq!(active.read(waiter), "");
    active.advance(2);
    assert_prefix(&active.read(waiter), "A k ");
}

#[test]
fn retried_grant_is_withheld_until_its_last_reply() {
    let (mut pair, first) = start(|_| {});
    let hello = format!("H 1 id={}", "1".repeat(32));
    let second = pair.nodes[0].connect();
    pair.nodes[0].request(second, &hello);
    pair.nodes[0].request(first, &format!("{hello}\nA k 0.1 - #1"));

    // The standby acknowledges the grant, but not the retry.
    pair.blocked = vec![(1, 0)];
    pair.run(REPLICATION);
    pair.nodes[0].request(second, "A k 0.1 - #1.1");
    pair.blocked = vec![(0, 1)];
    pair.run(REPLICATION);
    let token = token_in(&pair.nodes[0].read(first));

    pair.run(STANDBY_TIMEOUT);
    assert_eq!(pair.nodes[0].read(second), format!("A k {token} #1.1"));
}

/// Every rolling change of the setting passes through this state.
#[test]
fn standby_acknowledges_at_once_whatever_its_setting() {
    /// Enough milliseconds for one round trip, because bytes move once per millisecond.
    const ROUND_TRIP: u64 = 1;

    let (mut pair, client) = start(|config| {
        let is_active = config.cluster.membership.own_id().0 == 0;
        config.cluster.sync_standbys = u32::from(is_active);
    });

    for key in ["a", "b", "c"] {
        pair.nodes[0].request(client, &format!("A {key} 30 -"));
        pair.run(ROUND_TRIP);
        assert_prefix(&pair.nodes[0].read(client), &format!("A {key} "));
    }
}

/// A client without an ID could not claim its grant after a redirect.
#[test]
fn handoff_delivers_withheld_grants() {
    let (mut pair, client) = start(|_| {});

    // The successor's `Ready` is on its way when the acquire arrives, and precedes its
    // acknowledgement.
    pair.nodes[0].input(Input::Shutdown);
    pair.blocked = vec![(1, 0)];
    pair.run(REPLICATION);
    pair.nodes[0].request(client, "A k 1 -");
    pair.blocked = vec![(0, 1)];
    pair.run(STANDBY_TIMEOUT / 2);
    assert_eq!(pair.nodes[0].read(client), "");

    pair.blocked.clear();
    pair.run(REPLICATION);
    assert_prefix(&pair.nodes[0].read(client), "A k ");

    // The successor counts the lease of 1 s from the reply too.
    let successor = &mut pair.nodes[1];
    successor.advance(1000 - 2 * REPLICATION);
    let other = successor.connect();
    assert_prefix(&successor.request(other, "I k"), "I k held ");
}

#[test]
fn handoff_redirects_grant_that_stays_withheld() {
    let (mut pair, client) = start(|_| {});
    pair.nodes[0].input(Input::Shutdown);
    pair.blocked = vec![(1, 0)];
    pair.run(REPLICATION);
    pair.nodes[0].request(client, "A k 30 -");

    // The handoff waits for the grant only as long as the grant would wait for a standby.
    pair.blocked = vec![(0, 1)];
    pair.run(STANDBY_TIMEOUT + REPLICATION);
    pair.blocked.clear();
    pair.run(HANDOFF);
    assert_eq!(pair.nodes[1].node.role(), Role::Active);
    assert_eq!(pair.nodes[0].read(client), "M A k b:1");
}

/// Returns a cluster whose active node 0 has fallen silent, with `grants` locks that only node 2
/// has. Node 1 is about to take over.
fn with_lagging_successor(grants: usize) -> Group<3> {
    let mut group = Group::<3>::new(|_| {});
    group.run(STARTUP);
    let client = group.nodes[0].connect();

    group.blocked = vec![(0, 1)];
    for key in 0..grants {
        group.nodes[0].request(client, &format!("A {key} 60 -"));
        group.run(1);
        token_in(&group.nodes[0].read(client));
    }

    group.isolate(0);
    group
}

/// Runs until node 1 is active, and returns the number of locks with which it has taken over.
fn locks_at_promotion(group: &mut Group<3>) -> u64 {
    while group.nodes[1].node.role() != Role::Active {
        group.run(1);
    }
    group.nodes[1].node.engine().stats().held
}

#[test]
fn successor_fetches_entries_while_they_arrive() {
    // The entries have over 50 bytes each, so they take more than 2 s to arrive.
    let mut group = with_lagging_successor(40);
    group.thin_sender = Some(2);
    assert_eq!(locks_at_promotion(&mut group), 40);
}

#[test]
fn successor_waits_for_the_rest_of_a_large_entry() {
    let mut group = Group::<3>::new(|_| {});
    group.run(STARTUP);
    let client = group.nodes[0].connect();

    // The grants of one step share an entry, which takes more than 2 s to arrive.
    group.blocked = vec![(0, 1)];
    let acquires = Vec::from_iter((0..100).map(|key| format!("A {key} 60 -")));
    group.nodes[0].request(client, &acquires.join("\n"));
    group.run(REPLICATION);
    assert_eq!(group.nodes[0].read(client).lines().count(), 100);

    group.isolate(0);
    group.thin_sender = Some(2);
    assert_eq!(locks_at_promotion(&mut group), 100);
}

#[test]
fn successor_stops_fetching_after_ten_timeouts() {
    // These entries would take more than 20 s.
    let mut group = with_lagging_successor(400);
    group.thin_sender = Some(2);
    let start = group.nodes[1].now.time;

    assert!(locks_at_promotion(&mut group) < 400);
    // One timeout passes before the candidacy, to detect the failure.
    let elapsed = group.nodes[1].now.time.since(start).0;
    assert!(
        (10..=11).contains(&(elapsed / FAILURE_TIMEOUT)),
        "{elapsed}"
    );
}
