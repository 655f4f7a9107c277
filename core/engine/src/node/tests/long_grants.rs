//! Long grants, whose replies wait for an fsync (Durability 8), and their leases at a restart.

use super::harness::{Harness, Pair, RECONNECT_GRACE, SETTLE, STARTUP, assert_prefix, token_in};
use crate::journal::{DiskQueue, Durability, Fault, MemoryDisk};
use crate::{Config, Input, SocketId};

/// The milliseconds after which the replies stop waiting for an fsync.
const STALL_TIMEOUT: u64 = 10_000;
const REFUSAL: &str = "unavailable journal writes are failing, so a lease or min_hold above 30s";

/// Returns a node whose fsyncs hang, and a client that holds the long grant of the key `held`.
fn stalled_fsync() -> (Harness, SocketId, u64) {
    let mut server = Harness::start(|_| {});
    let client = server.connect();
    let token = server.acquire(client, "A held 60 -");
    server.stalled = Some(DiskQueue::Sync);
    (server, client, token)
}

fn start_from(disk: MemoryDisk) -> Harness {
    let mut server = Harness::recover(Config::default(), Durability::Write, 1, disk);
    server.advance(0);
    server
}

fn request(server: &mut Harness, line: &str) -> String {
    let client = server.connect();
    server.request(client, line)
}

#[test]
fn reply_that_starts_or_lengthens_a_long_grant_waits_for_its_fsync() {
    let requests = [
        ("A k 30.001 -", "A k "),
        ("A k 1 - min_hold=31", "A k "),
        ("K held TOKEN 61", "K held ok"),
        ("D held TOKEN 60", "D held "),
    ];

    for (line, reply) in requests {
        let (mut server, client, token) = stalled_fsync();
        let line = line.replace("TOKEN", &token.to_string());

        // A second copy changes nothing, but confirms the same lease.
        assert_eq!(server.request(client, &line), "");
        if line.starts_with('K') {
            assert_eq!(request(&mut server, &line), "");
        }

        server.resume_disk();
        assert_prefix(&server.read(client), reply);
    }
}

#[test]
fn grant_to_a_waiter_waits_for_its_fsync() {
    let (mut server, client, token) = stalled_fsync();
    server.request(client, "A held 60 0");
    assert_eq!(
        server.request(client, &format!("R held {token}")),
        "R held ok"
    );

    server.resume_disk();
    assert_prefix(&server.read(client), "A held ");
}

#[test]
fn other_replies_overtake_unless_they_have_the_same_key() {
    let (mut server, client, token) = stalled_fsync();
    assert_eq!(server.request(client, "A long 60 -"), "");

    // These need no fsync: a short grant, and renewals that the durable lease covers.
    let short = server.acquire(client, "A short 30 -");
    for line in [
        format!("K short {short} 30"),
        format!("K held {token} 60"),
        format!("K held {token} 45"),
    ] {
        assert!(server.request(client, &line).ends_with(" ok"), "{line}");
    }

    // Untagged replies are matched by their opcode and key.
    assert_eq!(server.request(client, "A long 30 -"), "");
    server.resume_disk();
    assert_eq!(server.read(client), format!("A long {}\nT long", token + 1));
}

fn tags(replies: &str) -> Vec<&str> {
    let last_fields = replies.lines().map(|line| line.split(' ').next_back());
    last_fields.flatten().collect()
}

#[test]
fn chained_request_is_answered_after_its_long_predecessor() {
    let (mut server, client, _) = stalled_fsync();
    let chain = "A a 60 0 #1\nA b 30 0 if_granted=1 #2\nA held 30 - if_granted=2 #3";
    assert_eq!(server.request(client, chain), "");

    server.resume_disk();
    assert_eq!(tags(&server.read(client)), ["#1", "#2", "#3"]);
}

#[test]
fn chain_waits_only_if_one_of_its_keys_awaits_a_long_grant() {
    let (mut server, client, _) = stalled_fsync();
    assert_eq!(server.request(client, "A a 60 0 mode=shared #1"), "");

    let unrelated = "A b 30 0 #2\nA c 30 0 if_granted=2 #3";
    assert_eq!(server.request(client, unrelated).lines().count(), 2);

    // The first reply waits behind the long grant of its key, and the second must not overtake it.
    let related = "A a 30 0 mode=shared #4\nA held 30 - if_granted=4 #5";
    assert_eq!(server.request(client, related), "");

    server.resume_disk();
    assert_eq!(tags(&server.read(client)), ["#1", "#4", "#5"]);
}

#[test]
fn acknowledged_long_grant_survives_power_loss() {
    for seed in 0..20 {
        let mut server = Harness::start(|_| {});

        // The second grant comes before the next background fsync is due.
        let client = server.connect();
        server.acquire(client, "A first 3600 -");
        server.acquire(client, "A second 1 - min_hold=3600");

        server.disk.power_loss(seed);
        let server = start_from(server.disk);
        assert_eq!(server.node.engine().table().held(), 2);
    }
}

#[test]
fn failed_journal_refuses_only_long_grants() {
    let (mut server, client, token) = stalled_fsync();
    server.resume_disk();

    // The first failure is found by the write of a grant, which is revoked.
    server.disk.set_fault(Some(Fault::Full));
    assert_prefix(
        &server.request(client, "A k 60 -"),
        &format!("E A k {REFUSAL}"),
    );
    server.advance(RECONNECT_GRACE + 1);

    for line in [
        "A k 1 - min_hold=60".to_owned(),
        format!("K held {token} 61"),
        format!("D held {token} 60"),
    ] {
        assert!(server.request(client, &line).contains(REFUSAL), "{line}");
    }

    server.acquire(client, "A k 30 -");
    assert_eq!(
        server.request(client, &format!("K held {token} 60")),
        "K held ok"
    );
    assert_eq!(server.request(client, "K held 1 60"), "K held stale");
    assert_eq!(server.node.status().not_ready, None);
}

#[test]
fn stalled_fsync_refuses_only_long_grants_until_it_ends() {
    let (mut server, client, _) = stalled_fsync();
    server.request(client, "A k 60 -");
    server.advance(STALL_TIMEOUT - 1);
    assert_eq!(server.read(client), "");

    server.advance(1);
    assert_prefix(&server.read(client), &format!("E A k {REFUSAL}"));
    assert!(server.request(client, "A other 60 -").contains(REFUSAL));
    server.acquire(client, "A other 30 -");

    server.resume_disk();
    server.acquire(client, "A long 60 -");
}

#[test]
fn successor_confirms_a_lease_only_once_it_has_fsynced_it() {
    let mut pair = Pair::new(|_| {});
    pair.run(STARTUP);

    pair.nodes[1].stalled = Some(DiskQueue::Sync);
    let client = pair.nodes[0].connect();
    pair.nodes[0].request(client, "A k 3600 -");
    pair.run(STARTUP);
    let token = token_in(&pair.nodes[0].read(client));

    pair.isolate(0);
    pair.run(SETTLE);
    let successor = &mut pair.nodes[1];
    let client = successor.connect();
    assert_eq!(successor.request(client, &format!("K k {token} 3600")), "");

    successor.resume_disk();
    assert_eq!(successor.read(client), "K k ok");
}

/// Stops a single node gracefully after `seconds`, and starts it again.
fn restart_after(mut server: Harness, seconds: u64) -> Harness {
    server.advance(seconds * 1000);
    server.input(Input::Shutdown);
    server.advance(SETTLE);
    assert_eq!(server.exit, Some(Ok(())));
    start_from(server.disk)
}

#[test]
fn graceful_restarts_do_not_prolong_a_long_lease() {
    let mut server = Harness::start(|_| {});
    request(&mut server, "A k 100 -");

    // Each stop also waits for the client to disconnect. The last lease is the shortest one.
    let mut server = restart_after(server, 40);
    assert_prefix(&request(&mut server, "I k"), "I k held ");
    let mut server = restart_after(server, 40);

    server.advance(29_000);
    assert_prefix(&request(&mut server, "I k"), "I k held ");
    server.advance(1001);
    assert_prefix(&request(&mut server, "I k"), "I k free");
}

#[test]
fn full_renewal_after_a_restart_waits_for_its_fsync() {
    let mut server = Harness::start(|_| {});
    let token = token_in(&request(&mut server, "A k 3600 -"));

    let mut server = restart_after(server, 1000);
    server.stalled = Some(DiskQueue::Sync);
    assert_eq!(request(&mut server, &format!("K k {token} 3600")), "");
}

/// A successor can renew the whole lease, and then fail before this node returns alone.
#[test]
fn node_with_peers_keeps_the_whole_lease() {
    let mut pair = Pair::new(|_| {});
    pair.run(STARTUP);
    request(&mut pair.nodes[0], "A k 100 -");
    pair.run(STARTUP);

    pair.isolate(0);
    let [first, _] = pair.nodes;
    let mut server = restart_after(first, 40);
    server.advance(99_000);
    assert_prefix(&request(&mut server, "I k"), "I k held ");
}
