//! The pause of grants after a restart that may have lost some (Durability 9).

use super::harness::{HANDOFF, Harness, Pair, SETTLE, STARTUP, assert_prefix, asynchronous};
use crate::cluster::Membership;
use crate::journal::{DiskQueue, Durability, Exposure, Fault, MemoryDisk};
use crate::{Config, Input, Output};

/// The length of the pause, in milliseconds.
const PAUSE: u64 = 30_000;

/// Returns a single node on `disk` that has not run yet.
fn recover(disk: MemoryDisk, may_lack_grants: bool) -> Harness {
    let mut config = Config::default();
    config.cluster.may_lack_grants = may_lack_grants;
    Harness::recover(config, Durability::Write, 0, disk)
}

/// Kills and restarts a single node, as the driver would within one boot.
fn restart(mut server: Harness) -> Harness {
    server.disk.kill();
    let may_lack_grants = server.exposure == Some(Exposure::Restart);
    let mut server = recover(server.disk, may_lack_grants);
    server.advance(0);
    server
}

fn paused_server() -> Harness {
    let mut server = recover(MemoryDisk::default(), true);
    server.advance(0);
    server
}

#[track_caller]
fn assert_paused(server: &mut Harness) {
    let client = server.connect();
    let reply = server.request(client, "A free 30 -");
    assert_prefix(&reply, "E A free unavailable grants are paused for ");
}

#[test]
fn acquires_queue_in_order() {
    let mut server = paused_server();
    let [first, second, other] = [(); 3].map(|()| server.connect());
    assert_eq!(server.request(first, "A k 30 0"), "");
    assert_eq!(server.request(second, "A k 30 0"), "");
    assert_eq!(server.request(other, "A other 30 31"), "");

    server.advance(PAUSE - 1);
    assert_eq!(server.read(first), "");

    server.advance(2);
    assert_prefix(&server.read(first), "A k ");
    assert_prefix(&server.read(other), "A other ");
    assert_eq!(server.read(second), "");
}

/// A timeout would tell the caller that the key is busy.
#[test]
fn requests_that_cannot_wait_are_unavailable() {
    let mut server = paused_server();
    let client = server.connect();
    server.advance(10_000);

    let text = "unavailable grants are paused for 20s more";
    let reply = server.request(client, "A k 30 -");
    assert_prefix(&reply, &format!("E A k {text}"));
    let reply = server.request(client, "A k 30 19");
    assert_prefix(&reply, &format!("E A k {text}"));

    let status = server.request(client, "S");
    assert!(status.contains("paused%20for%2020s"), "{status}");
    assert_eq!(server.node.status().not_ready, None);
}

#[test]
fn recovered_locks_can_be_renewed_and_released() {
    let mut server = Harness::start(|_| {});
    let client = server.connect();
    let token = server.acquire(client, "A k 30 -");

    let mut server = recover(server.disk, true);
    server.advance(0);
    assert_paused(&mut server);

    let client = server.connect();
    assert_eq!(server.request(client, &format!("K k {token} 30")), "K k ok");
    assert_prefix(&server.request(client, "I k"), "I k held ");
    assert_eq!(server.request(client, &format!("R k {token}")), "R k ok");
}

#[test]
fn pause_survives_restart_until_it_has_ended() {
    let mut server = restart(paused_server());
    assert_paused(&mut server);

    server.advance(PAUSE + 1);
    let mut server = restart(server);
    let client = server.connect();
    server.acquire(client, "A k 30 -");
}

/// The driver forgets that grants may be missing once the node reports a milder exposure.
#[test]
fn pause_is_written_before_exposure_is_lowered() {
    let mut server = recover(MemoryDisk::default(), true);
    server.stalled = Some(DiskQueue::Term);
    server.advance(0);
    assert_eq!(server.exposure, Some(Exposure::Restart));

    // The term write promotes the node. Its first output must be the journal write.
    let completion = server.disk.finish(DiskQueue::Term).expect("term write");
    server.node.handle(server.now, Input::Disk(completion));
    let Some(Output::Disk(job)) = server.node.poll_output(server.now) else {
        panic!("expected a journal write");
    };

    let completion = server.disk.submit(job).expect("inline job");
    server.input(Input::Disk(completion));
    assert_eq!(server.exposure, Some(Exposure::PowerLoss));
}

#[test]
fn restart_with_failed_journal_pauses() {
    let mut server = Harness::start(|_| {});
    let client = server.connect();
    server.disk.set_fault(Some(Fault::Full));
    server.acquire(client, "A k 30 -");

    server.disk.set_fault(None);
    assert_paused(&mut restart(server));
}

#[test]
fn graceful_stop_leaves_no_exposure() {
    let mut server = Harness::start(|_| {});
    assert_eq!(server.exposure, Some(Exposure::PowerLoss));

    server.input(Input::Shutdown);
    server.advance(SETTLE);
    assert_eq!(server.exit, Some(Ok(())));
    assert_eq!(server.exposure, Some(Exposure::None));
}

#[test]
fn pause_survives_handoff_and_failover() {
    for hands_off in [true, false] {
        let mut pair = Pair::new(|config| {
            asynchronous(config);
            let is_first = config.cluster.membership.own_id().0 == 0;
            config.cluster.may_lack_grants = is_first;
        });
        pair.run(STARTUP);

        if hands_off {
            pair.nodes[0].input(Input::Shutdown);
        } else {
            pair.isolate(0);
        }
        pair.run(SETTLE);
        assert_paused(&mut pair.nodes[1]);

        let successor = &mut pair.nodes[1];
        successor.advance(PAUSE - SETTLE);
        let client = successor.connect();
        successor.acquire(client, "A k 30 -");
    }
}

#[test]
fn winner_pauses_if_a_peer_may_lack_grants() {
    let mut pair = Pair::new(|config| {
        asynchronous(config);
        let is_second = config.cluster.membership.own_id().0 == 1;
        config.cluster.may_lack_grants = is_second;
    });
    pair.run(PAUSE - 1);
    assert_paused(&mut pair.nodes[0]);

    pair.run(2);
    let client = pair.nodes[0].connect();
    pair.nodes[0].acquire(client, "A k 30 -");
}

#[test]
fn synced_node_takes_over_without_pause() {
    let mut pair = Pair::new(asynchronous);
    pair.isolate(0);
    pair.nodes[0].advance(SETTLE + STARTUP);

    // The second node starts after power loss, when the first one is already active.
    let mut config = Config::default();
    config.cluster.membership = Membership::new(["a:1", "b:1"], "b:1").expect("membership");
    config.cluster.may_lack_grants = true;
    asynchronous(&mut config);
    pair.nodes[1] = Harness::new(config, Durability::Write);
    pair.blocked.clear();
    pair.run(SETTLE);
    assert_eq!(pair.nodes[1].exposure, Some(Exposure::PowerLoss));

    pair.nodes[0].input(Input::Shutdown);
    pair.run(HANDOFF);
    let client = pair.nodes[1].connect();
    pair.nodes[1].acquire(client, "A k 30 -");
}
