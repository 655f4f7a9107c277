//! Which deadlines a new leader keeps, and which it restarts.

use super::*;

/// The milliseconds that [`leader_with_deadlines`] grants.
const LEASE: u64 = 60_000;
/// How many of them are left when it returns.
const LEFT: u64 = LEASE - 10_000;

/// Returns a leader and its log, 10 s after it granted a lease and a `min_hold` of 60 s each.
fn leader_with_deadlines() -> (Harness, Vec<Bytes>) {
    let mut node = follower();
    node.input(Input::Raft(RaftEvent::BecameLeader { epoch: 1 }));
    let mut log = vec![commit(&mut node)];

    let client = node.connect();
    node.advance(3000);
    node.request(client, "A lease 60 0\nA hold 1 0 min_hold=60");

    for _ in 0..10 {
        while !node.raft.is_empty() {
            log.push(commit(&mut node));
        }
        node.advance(1000);
    }
    (node, log)
}

/// Delivers a whole log at once, as to a new member.
fn catch_up(node: &mut Harness, log: &[Bytes]) {
    let payloads = log.iter().map(|payload| (node.now.time, payload.clone()));
    node.input(Input::Raft(RaftEvent::Apply(payloads.collect())));
}

/// Returns the milliseconds left of the lease and the `min_hold` of [`leader_with_deadlines`].
fn remaining(node: &Harness) -> [u64; 2] {
    ["lease", "hold"].map(|key| {
        let key = fairlock_protocol::KeyRef::parse(key.as_bytes()).unwrap();
        let row = node.node.engine().table().inspect(node.now.time, key);
        row.unwrap().remaining.0
    })
}

#[test]
fn prompt_handoff_keeps_deadlines() {
    let (mut old, mut log) = leader_with_deadlines();
    old.input(Input::Raft(RaftEvent::Freeze));
    log.push(commit(&mut old));

    // A long delay is an outage, which restarts the lease but not the `min_hold`.
    for (delay, lease) in [(100, LEFT - 100), (OUTAGE + 2000, LEASE)] {
        let hold = LEFT - delay;

        // The new leader's clock is unrelated to that of the old one.
        let mut new = follower();
        new.advance(777_000);
        set_quorum(&mut new, true);
        catch_up(&mut new, &log);

        set_quorum(&mut new, false);
        new.advance(delay);
        set_quorum(&mut new, true);
        new.input(Input::Raft(RaftEvent::BecameLeader { epoch: 2 }));
        assert_eq!(remaining(&new), [lease, hold]);
        new.node.engine().check_invariants();

        // Both keys are held just before the earlier deadline, and free just after the later one.
        new.advance(hold - 1);
        assert_eq!(new.node.status().stats.held, 2);
        new.advance(lease - hold + 20);
        assert_eq!(new.node.status().stats.held, 0);
    }
}

#[test]
fn failover_restarts_leases_only_after_an_outage() {
    let (_, log) = leader_with_deadlines();
    for (outage, is_restarted) in [(OUTAGE - 1, false), (OUTAGE, true)] {
        let mut new = follower();
        set_quorum(&mut new, true);
        catch_up(&mut new, &log);

        // An idle log is no outage.
        new.advance(20_000);
        let [before, _] = remaining(&new);

        set_quorum(&mut new, false);
        new.advance(outage);
        set_quorum(&mut new, true);
        new.input(Input::Raft(RaftEvent::BecameLeader { epoch: 2 }));

        let expected = if is_restarted { LEASE } else { before - outage };
        assert_eq!(remaining(&new)[0], expected);
    }
}

#[test]
fn handoff_recovered_from_disk_restarts_leases() {
    let (mut old, mut log) = leader_with_deadlines();
    old.input(Input::Raft(RaftEvent::Freeze));
    log.push(commit(&mut old));

    // The entries were written before the node started, so their age is unknown.
    let mut new = follower();
    let written = Time(new.now.time.0 - 1);
    let payloads = log.into_iter().map(|payload| (written, payload));
    new.input(Input::Raft(RaftEvent::Apply(payloads.collect())));
    new.input(Input::Raft(RaftEvent::BecameLeader { epoch: 2 }));
    assert_eq!(remaining(&new)[0], LEASE);
}

#[test]
fn snapshot_keeps_deadlines() {
    let (mut old, log) = leader_with_deadlines();
    let mut compactor = follower();
    let mut new = follower();
    catch_up(&mut compactor, &log);

    // The time of the compaction must not count in addition to the time in later entries.
    compactor.advance(7000);

    let mut cursor = SnapshotCursor::default();
    let mut loader = SnapshotLoader::default();
    let table = compactor.node.engine().table();
    while let Some(chunk) = cursor.next_chunk(table, compactor.now.time, 1) {
        loader.load_chunk(new.now.time, 0, &chunk).unwrap();
    }

    old.input(Input::Raft(RaftEvent::Freeze));
    loader.apply(new.now.time, 1, &commit(&mut old)).unwrap();
    let table = Box::new(loader.finish().unwrap());
    new.input(Input::Raft(RaftEvent::Reset(table)));
    new.input(Input::Raft(RaftEvent::BecameLeader { epoch: 2 }));
    assert_eq!(remaining(&new), [LEFT; 2]);
}

#[test]
fn new_voter_keeps_deadlines_in_failover() {
    let (mut old, mut log) = leader_with_deadlines();

    let status = RaftStatus {
        synced: true,
        members: vec![MemberStatus {
            id: 2,
            address: "b:1".into(),
            advertise: "b:1".into(),
            role: MemberRole::Follower,
            is_self: false,
            is_reachable: true,
            health: Some(MemberHealth::Synced),
            lag: Some(0),
        }],
        ..RaftStatus::default()
    };
    old.input(Input::Raft(RaftEvent::Status(status.clone())));
    log.push(commit(&mut old));

    let mut new = follower();
    catch_up(&mut new, &log);
    new.input(Input::Raft(RaftEvent::Status(status)));
    assert_eq!(remaining(&new), [LEFT; 2]);

    // The election takes less than an outage.
    new.advance(1500);
    new.input(Input::Raft(RaftEvent::BecameLeader { epoch: 2 }));
    assert_eq!(remaining(&new), [LEFT - 1500; 2]);
}
