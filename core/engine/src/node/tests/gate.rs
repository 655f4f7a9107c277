//! The gate, which delays a reply until its records are written, fsynced or replicated.

use super::harness::{
    FAILURE_TIMEOUT, HANDOFF, Harness, LONG_PAUSE, Pair, RECONNECT_GRACE, STARTUP, assert_prefix,
    asynchronous,
};
use crate::journal::{DiskQueue, Durability, Fault};
use crate::{Config, Input, Output, SocketId};
use fairlock_protocol::Millis;

/// Enough milliseconds for the standby to receive an entry and to acknowledge it.
const REPLICATION: u64 = 10;
/// Enough milliseconds for a handoff, and for the node to close its connections and exit.
const SHUTDOWN: u64 = 5 * HANDOFF;
/// The milliseconds after which the journal retries a failed job.
const JOURNAL_RETRY_DELAY: u64 = 5000;
/// The milliseconds after which a pending disk job counts as failed.
const STALL_TIMEOUT: u64 = 10_000;

/// Returns a node whose fsyncs hang, and a client that holds the key `held` with the given token.
/// Tokens are consecutive, so the next grant has `token + 1`.
fn stalled_fsync() -> (Harness, SocketId, u64) {
    let mut server = Harness::new(Config::default(), Durability::Fsync);
    let client = server.connect();
    let token = server.acquire(client, "A held 60 -");
    server.stalled = Some(DiskQueue::Sync);
    (server, client, token)
}

/// Returns a pair whose grants wait for the standby, and a client of the active node.
fn sync_pair() -> (Pair, SocketId) {
    let mut pair = Pair::new(|_| {});
    pair.run(STARTUP);
    let client = pair.nodes[0].connect();
    (pair, client)
}

#[test]
fn reply_waits_for_journal_write() {
    let mut server = Harness::start(|_| {});
    let socket = server.connect();
    let token = server.acquire(socket, "A k 30 -");

    // Take the journal write of a release, and leave it incomplete.
    server.receive_in_step(socket, &format!("R k {token}\n"));
    let output = server.node.poll_output(server.now);
    let Some(Output::Disk(job)) = output else {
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

    // One step has four grants and two pings.
    server.receive_in_step(clients[0], "A a 30 -\nP\nA b 30 -\n");
    server.receive_in_step(clients[1], "A c 30 -\nP\nA d 30 -\n");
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
    let holder = server.connect();
    let waiter = server.connect();
    let token = server.acquire(holder, "A k 30 -");
    server.request(waiter, "A k 30 0");
    server.send_order.clear();

    server.request(holder, &format!("R k {token}"));
    assert_eq!(server.send_order, [waiter, holder]);
}

#[test]
fn grants_and_renewals_wait_for_fsync_but_releases_do_not() {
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
fn delayed_grant_restarts_lease() {
    /// The lease of `long`, in milliseconds.
    const LONG_LEASE: u64 = 2000;

    let (mut server, client, token) = stalled_fsync();
    server.request(client, "A long 2 -\nA short 0.5 -");

    // The delay outlasts the shorter lease.
    server.advance(LONG_LEASE / 2);
    server.resume_disk();
    let expected = format!("A long {}\nA short {}", token + 1, token + 2);
    assert_eq!(server.read(client), expected);

    // Both leases count from the delivery.
    server.advance(LONG_LEASE - 1);
    assert_prefix(&server.request(client, "I long"), "I long held ");
    assert_eq!(server.request(client, "I short"), "I short free 0");
}

#[test]
fn delayed_grant_fails_after_forced_release() {
    let (mut server, client, token) = stalled_fsync();
    server.request(client, "A k 30 -");

    let operator = server.connect();
    let release = format!("R k {} force=1", token + 1);
    assert_eq!(server.request(operator, &release), "R k ok");

    server.resume_disk();
    assert_prefix(&server.read(client), "E A k unavailable ");
}

#[test]
fn half_close_delivers_delayed_grant() {
    let (mut server, client, _) = stalled_fsync();
    assert_eq!(server.request(client, "A k 30 -"), "");

    server.input(Input::Eof(client));
    server.resume_disk();
    assert_prefix(&server.read(client), "A k ");
    assert!(server.sockets[&client].closed);

    // The grant was delivered, so it is not revoked: both `held` and `k` remain.
    server.advance(2 * RECONNECT_GRACE);
    assert_eq!(server.node.engine().stats().held, 2);
}

#[test]
fn close_revokes_delayed_grant() {
    let (mut server, client, _) = stalled_fsync();
    server.request(client, "A k 30 -");
    server.input(Input::Closed(client));

    // The fsync completes within the grace period, but the client does not return.
    server.advance(RECONNECT_GRACE / 5);
    server.resume_disk();
    server.advance(RECONNECT_GRACE + 1);

    // The grant that was delivered earlier remains.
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

    // Grants resume once the journal's retry has succeeded.
    server.disk.set_fault(None);
    server.advance(JOURNAL_RETRY_DELAY + 1);
    server.acquire(client, "A k 30 -");
}

#[test]
fn hung_fsync_rejects_grants() {
    let (mut server, client, _) = stalled_fsync();
    server.request(client, "A k 30 -");

    server.advance(STALL_TIMEOUT + 1);
    assert_prefix(&server.read(client), "E A k unavailable journal ");
}

/// Only `Durability::Fsync` promises that a grant is on disk. This node uses `Durability::Write`.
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
    const REQUESTS: usize = 1000;
    /// The keys add up to about twice the 256 KiB that may wait at the gate.
    const KEY_LEN: usize = 500;

    let (mut server, client, _) = stalled_fsync();
    let lines: Vec<_> = (0..REQUESTS)
        .map(|key| format!("A {key:0KEY_LEN$} 30 -"))
        .collect();
    server.request(client, &lines.join("\n"));
    assert_eq!(server.node.read_capacity(client), 0);

    server.resume_disk();
    assert_eq!(server.read(client).lines().count(), REQUESTS);
    assert!(server.sockets[&client].resumed);
}

/// A standby must not receive an entry that is not yet in the journal of the active node.
#[test]
fn write_precedes_replication_after_term_write() {
    let (mut pair, client) = sync_pair();
    let active = &mut pair.nodes[0];

    // Start a term write. Requesting term 0 rewrites the file without changing the term.
    active.stalled = Some(DiskQueue::Term);
    active.node.store.journal.persist_term(0);
    active.input(Input::Timeout);

    // It completes in the same step as a grant.
    let completion = active.disk.finish(DiskQueue::Term).expect("term write");
    active.node.handle(active.now, Input::Disk(completion));
    active.receive_in_step(client, "A k 30 -\n");

    let first = active.node.poll_output(active.now);
    assert!(
        matches!(&first, Some(Output::Disk(job)) if job.queue == DiskQueue::Inline),
        "{first:?}"
    );
}

/// Returns a pair whose active node has executed an acquire, but has not yet ended that step.
fn pair_with_staged_grant() -> (Pair, SocketId) {
    let mut pair = Pair::new(asynchronous);
    pair.run(STARTUP);
    let client = pair.nodes[0].connect();
    pair.nodes[0].receive_in_step(client, "A k 30 -\n");
    (pair, client)
}

#[test]
fn pause_holds_staged_grant() {
    let (mut pair, client) = pair_with_staged_grant();
    let active = &mut pair.nodes[0];

    // After a pause of more than half the failure timeout, the node may have been replaced.
    // The pause falls between the input and its outputs, so only the clock moves.
    active.now.time = active.now.time.after(Millis(LONG_PAUSE));
    active.advance(0);
    assert_eq!(active.read(client), "");

    // The node checks its leadership, which takes at most the failure timeout.
    pair.run(FAILURE_TIMEOUT + REPLICATION);
    assert_prefix(&pair.nodes[0].read(client), "A k ");
}

#[test]
fn handoff_delivers_staged_grant() {
    let (mut pair, client) = pair_with_staged_grant();
    pair.nodes[0].input(Input::Shutdown);
    pair.run(SHUTDOWN);

    assert_prefix(&pair.nodes[0].read(client), "A k ");
    let other = pair.nodes[1].connect();
    assert_prefix(&pair.nodes[1].request(other, "I k"), "I k held ");
}
