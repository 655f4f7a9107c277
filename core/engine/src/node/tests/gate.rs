//! The gate, which delays a reply until its records are written, fsynced or replicated.

use super::harness::{
    FAILURE_TIMEOUT, Harness, LONG_PAUSE, Pair, RECONNECT_GRACE, STARTUP, assert_prefix,
};
use crate::journal::{DiskQueue, Durability, Fault};
use crate::{Config, Input, Output, SocketId};
use fairlock_protocol::Millis;

/// Returns a node whose fsyncs hang, and a client that holds the key `held` with the given token.
fn stalled_fsync() -> (Harness, SocketId, u64) {
    let mut server = Harness::new(Config::default(), Durability::Fsync);
    let client = server.connect();
    let token = server.acquire(client, "A held 60 -");
    server.stalled = Some(DiskQueue::Sync);
    (server, client, token)
}

/// Returns a pair whose grants wait for the standby, and a client of the active node.
fn sync_pair() -> (Pair, SocketId) {
    let mut pair = Pair::new(|config| config.cluster.sync_standbys = 1);
    pair.run(STARTUP);
    let client = pair.nodes[0].connect();
    (pair, client)
}

/// A higher `sync_standbys` must not protect a grant less than a lower one (Clustering 5).
#[test]
fn grant_waits_for_remaining_standby() {
    // The pair has only one standby.
    let mut pair = Pair::new(|config| config.cluster.sync_standbys = 2);
    pair.run(STARTUP);
    let client = pair.nodes[0].connect();

    assert_eq!(pair.nodes[0].request(client, "A k 30 -"), "");
    pair.run(10);
    assert_prefix(&pair.nodes[0].read(client), "A k ");
}

#[test]
fn reply_waits_for_journal_write() {
    let mut server = Harness::start(|_| {});
    let socket = server.connect();
    let token = server.acquire(socket, "A k 30 -");

    // Take the journal write of a release, and leave it incomplete.
    let data = &format!("R k {token}\n").into_bytes();
    server
        .node
        .handle(server.now, Input::Received { socket, data });
    let Some(Output::Disk(job)) = server.node.poll_output(server.now) else {
        panic!("expected a journal write");
    };

    // The inspection would reveal the release, so only the ping is answered.
    assert_eq!(server.request(socket, "I k\nP"), "P");

    let completion = server.disk.submit(job).expect("inline job");
    server.input(Input::Disk(completion));
    assert_eq!(server.read(socket), "R k ok\nI k free 0");
}

#[test]
fn step_has_one_write_per_destination() {
    let mut server = Harness::start(|_| {});
    let clients = [server.connect(), server.connect()];
    server.journal_writes = 0;

    for socket in clients {
        let data = &format!("A {0}a 30 -\nP\nA {0}b 30 -\n", socket.0).into_bytes();
        server
            .node
            .handle(server.now, Input::Received { socket, data });
    }
    server.advance(0);

    assert_eq!(server.journal_writes, 1);
    for client in clients {
        assert_eq!(server.sockets[&client].sends, 1);
        assert_eq!(server.read(client).lines().nth(1), Some("P"));
    }
}

/// The key is unused until the waiter learns of its grant, so that reply is the more urgent one.
#[test]
fn waiter_is_answered_before_releaser() {
    let mut server = Harness::start(|_| {});
    let socket = server.connect();
    let waiter = server.connect();
    let token = server.acquire(socket, "A k 30 -");
    server.request(waiter, "A k 30 0");
    server.send_order.clear();

    server.request(socket, &format!("R k {token}"));
    assert_eq!(server.send_order, [waiter, socket]);
}

#[test]
fn only_grants_and_renewals_wait_for_fsync() {
    let (mut server, client, token) = stalled_fsync();
    let lines = format!("A k 30 -\nK held {token} 90\nP\nR held {token}");
    assert_eq!(server.request(client, &lines), "P\nR held ok");

    server.resume_disk();
    assert_eq!(server.read(client), format!("A k {}\nK held ok", token + 1));
}

/// A timeout need not wait for an fsync, but must not overtake its own connection's grant.
#[test]
fn acquire_replies_stay_ordered() {
    let (mut server, client, token) = stalled_fsync();
    let other = server.connect();
    assert_eq!(server.request(client, "A k 30 -\nA k 30 -"), "");
    assert_eq!(server.request(other, "A k 30 -"), "T k");

    server.resume_disk();
    assert_eq!(server.read(client), format!("A k {}\nT k", token + 1));
}

#[test]
fn delayed_grant_restarts_lease_or_fails() {
    let (mut server, client, token) = stalled_fsync();
    server.request(client, "A long 2 -\nA short 0.5 -");

    server.advance(1000);
    server.resume_disk();

    // The shorter lease has run out during the delay.
    assert_prefix(
        &server.read(client),
        &format!("A long {}\nE A short unavailable ", token + 1),
    );

    // The longer lease of 2 s counts from the delivery.
    server.advance(2000 - 1);
    assert_prefix(&server.request(client, "I long"), "I long held ");
}

#[test]
fn half_close_delivers_delayed_grant() {
    let (mut server, client, _) = stalled_fsync();
    assert_eq!(server.request(client, "A k 30 -"), "");

    server.input(Input::Eof(client));
    server.resume_disk();
    assert_prefix(&server.read(client), "A k ");
    assert!(server.sockets[&client].closed);

    // The grant was delivered, so it is not revoked.
    server.advance(2 * RECONNECT_GRACE);
    assert_eq!(server.node.engine().stats().held, 2);
}

#[test]
fn close_revokes_delayed_grant() {
    let (mut server, client, _) = stalled_fsync();
    server.request(client, "A k 30 -");
    server.input(Input::Closed(client));

    server.advance(100);
    server.resume_disk();
    server.advance(RECONNECT_GRACE + 1);

    let other = server.connect();
    assert_prefix(
        &server.request(other, "I k\nI held"),
        "I k free 0\nI held held ",
    );
}

#[test]
fn delivery_time_includes_fsync() {
    let (mut server, client, token) = stalled_fsync();

    // The release passes the key to a waiter, whose grant then waits 250 ms for its fsync.
    server.request(client, &format!("A held 30 0\nR held {token}"));
    server.advance(250);
    server.resume_disk();

    let times = server.counters().delivery_times;
    assert_eq!(times.count(), 1);
    assert_eq!(times.sum(), 0.25);
}

#[test]
fn failed_fsync_rejects_grants_until_recovery() {
    let (mut server, client, token) = stalled_fsync();
    server.request(client, "A k 30 -");

    server.disk.set_fault(Some(Fault::SyncFails));
    server.resume_disk();
    let reply = server.read(client);
    assert_eq!(reply, "E A k unavailable journal writes are failing");

    // New grants and renewals fail too, but releases succeed.
    let reply = server.request(client, "A new 30 -");
    assert_prefix(&reply, "E A new unavailable ");
    let reply = server.request(client, &format!("K held {token} 90"));
    assert_prefix(&reply, "E K held unavailable ");
    let reply = server.request(client, &format!("R held {token}"));
    assert_eq!(reply, "R held ok");

    // The journal retries 5 s after a failure.
    server.disk.set_fault(None);
    server.advance(6000);
    server.acquire(client, "A k 30 -");
}

#[test]
fn hung_fsync_rejects_grants() {
    let (mut server, client, _) = stalled_fsync();
    server.request(client, "A k 30 -");

    // A job counts as failed after 10 s.
    server.advance(10_000 + 1);
    assert_prefix(&server.read(client), "E A k unavailable journal ");
}

/// Only `Durability::Fsync` promises that a grant is on disk, and this node has `Durability::Write`.
#[test]
fn full_disk_allows_grants_without_fsync() {
    let mut server = Harness::start(|_| {});
    let client = server.connect();
    server.disk.set_fault(Some(Fault::Full));
    server.acquire(client, "A k 30 -");
    assert!(!server.node.status().journal_healthy);
}

#[test]
fn full_gate_pauses_reading() {
    let (mut server, client, _) = stalled_fsync();

    // These keys add up to about twice the 256 KiB that may wait at the gate.
    let lines: Vec<_> = (0..1000).map(|key| format!("A {key:0500} 30 -")).collect();
    server.request(client, &lines.join("\n"));
    assert_eq!(server.node.read_capacity(client), 0);

    server.resume_disk();
    assert_eq!(server.read(client).lines().count(), 1000);
    assert!(server.sockets[&client].resumed);
}

#[test]
fn grants_and_renewals_wait_for_standby() {
    let (mut pair, client) = sync_pair();
    assert_eq!(pair.nodes[0].request(client, "A k 30 -\nP"), "P");
    pair.run(10);

    // The grant `A k <token>` becomes the renewal `K k <token> 60`.
    let renewal = pair.nodes[0].read(client).replace('A', "K") + " 60";
    assert_eq!(pair.nodes[0].request(client, &renewal), "");
    pair.run(10);
    assert_eq!(pair.nodes[0].read(client), "K k ok");
}

#[test]
fn silent_standby_delays_grants_once() {
    // From here on, only the active node runs.
    let (mut pair, client) = sync_pair();
    let active = &mut pair.nodes[0];
    assert_eq!(active.request(client, "A k 30 -"), "");

    active.advance(FAILURE_TIMEOUT + 1);
    assert_prefix(&active.read(client), "A k ");

    // The standby has missed its deadline, so the next grant does not wait for it.
    active.acquire(client, "A next 30 -");
}

#[test]
fn handoff_redirects_delayed_grant() {
    let (mut pair, client) = sync_pair();
    pair.nodes[0].request(client, "H 1\nA k 30 - #1");

    pair.nodes[0].input(Input::Shutdown);
    pair.run(500);

    assert_eq!(pair.nodes[0].read(client), "M A k b:1 #1\nN b:1");
    assert_eq!(pair.nodes[0].exit, Some(Ok(())));
}

/// Passes an acquire to the node without executing its outputs.
fn stage_grant(server: &mut Harness, socket: SocketId) {
    let data = b"A k 30 -\n";
    server
        .node
        .handle(server.now, Input::Received { socket, data });
}

fn pair_with_staged_grant() -> (Pair, SocketId) {
    let mut pair = Pair::new(|_| {});
    pair.run(STARTUP);
    let client = pair.nodes[0].connect();
    stage_grant(&mut pair.nodes[0], client);
    (pair, client)
}

/// A standby must not receive an entry that is not yet in the journal of the active node.
#[test]
fn write_precedes_replication_after_term_write() {
    let (mut pair, client) = sync_pair();
    let active = &mut pair.nodes[0];

    // A term write completes in the same step as a grant.
    active.stalled = Some(DiskQueue::Term);
    active.node.store.journal.persist_term(0);
    active.input(Input::Timeout);
    let completion = active.disk.finish(DiskQueue::Term).expect("term write");
    active.node.handle(active.now, Input::Disk(completion));
    stage_grant(active, client);

    let first = active.node.poll_output(active.now);
    assert!(
        matches!(&first, Some(Output::Disk(job)) if job.queue == DiskQueue::Inline),
        "{first:?}"
    );
}

#[test]
fn pause_holds_staged_grant() {
    let (mut pair, client) = pair_with_staged_grant();
    let active = &mut pair.nodes[0];

    // After a pause of more than half the failure timeout, the node may have been replaced.
    active.now.time = active.now.time.after(Millis(LONG_PAUSE));
    active.advance(0);
    assert_eq!(active.read(client), "");

    pair.run(1500);
    assert_prefix(&pair.nodes[0].read(client), "A k ");
}

#[test]
fn handoff_delivers_staged_grant() {
    let (mut pair, client) = pair_with_staged_grant();
    pair.nodes[0].input(Input::Shutdown);
    pair.run(500);

    assert_prefix(&pair.nodes[0].read(client), "A k ");
    let other = pair.nodes[1].connect();
    assert_prefix(&pair.nodes[1].request(other, "I k"), "I k held ");
}
