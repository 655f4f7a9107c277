//! Which deadlines a new leader keeps, and which it restarts.

use super::*;

/// The milliseconds that [`leader_with_deadlines`] grants.
const LEASE: u64 = 60_000;
/// The seconds for which it then runs.
const ELAPSED_SECONDS: u64 = 10;
/// The milliseconds that are left when it returns.
const LEFT: u64 = LEASE - ELAPSED_SECONDS * 1000;

/// The milliseconds that are left of the two grants of [`leader_with_deadlines`].
#[derive(PartialEq, Debug)]
struct Remaining {
    lease: u64,
    min_hold: u64,
}

impl Remaining {
    fn both(millis: u64) -> Self {
        Self {
            lease: millis,
            min_hold: millis,
        }
    }
}

/// Returns a leader and its log, some time after it granted a lease and a `min_hold` of 60 s each.
fn leader_with_deadlines() -> (Harness, Vec<Bytes>) {
    let mut node = follower();
    node.input(Input::Raft(RaftEvent::BecameLeader { epoch: 1 }));
    let mut log = vec![commit(&mut node)];

    // The grants come an arbitrary time after the first entry, so that the two cannot be confused.
    let client = node.connect();
    node.advance(3000);
    let seconds = LEASE / 1000;
    let requests = format!("A lease {seconds} 0\nA hold 1 0 min_hold={seconds}");
    node.request(client, &requests);

    for _ in 0..ELAPSED_SECONDS {
        log.extend(commit_all(&mut node));
        node.advance(1000);
    }
    (node, log)
}

/// Delivers a whole log at once, as to a new member.
fn catch_up(node: &mut Harness, log: &[Bytes]) {
    let payloads = log.iter().map(|payload| (node.now.time, payload.clone()));
    node.input(Input::Raft(RaftEvent::Apply(payloads.collect())));
}

fn remaining(node: &Harness) -> Remaining {
    let millis_left = |key: &str| {
        let key = fairlock_protocol::KeyRef::parse(key.as_bytes()).unwrap();
        let row = node.node.engine().table().inspect(node.now.time, key);
        row.unwrap().remaining.0
    };
    Remaining {
        lease: millis_left("lease"),
        min_hold: millis_left("hold"),
    }
}

/// Makes a follower the leader, after an election of `millis` without a quorum.
fn elect_after(node: &mut Harness, millis: u64) {
    set_quorum(node, false);
    node.advance(millis);
    set_quorum(node, true);
    node.input(Input::Raft(RaftEvent::BecameLeader { epoch: 2 }));
}

#[test]
fn handoff_keeps_deadlines_unless_it_is_an_outage() {
    const PROMPT: u64 = 100;
    const SLOW: u64 = OUTAGE + 2000;
    /// An arbitrary difference between the leaders' clocks, which are unrelated.
    const CLOCK_OFFSET: u64 = 777_000;
    /// The milliseconds by which a timer may be late. A margin: timers have a tick of 1 ms.
    const TIMER_MARGIN: u64 = 20;

    let (mut old, mut log) = leader_with_deadlines();
    old.input(Input::Raft(RaftEvent::Freeze));
    log.push(commit(&mut old));

    // An outage restarts the lease, but not the `min_hold`.
    for (delay, lease) in [(PROMPT, LEFT - PROMPT), (SLOW, LEASE)] {
        let min_hold = LEFT - delay;

        let mut new = follower();
        new.advance(CLOCK_OFFSET);
        set_quorum(&mut new, true);
        catch_up(&mut new, &log);

        elect_after(&mut new, delay);
        assert_eq!(remaining(&new), Remaining { lease, min_hold });
        new.node.engine().check_invariants();

        // Both keys are held just before the earlier deadline, and free just after the later one.
        new.advance(min_hold - 1);
        assert_eq!(new.node.status().stats.held, 2);
        new.advance(lease - min_hold + TIMER_MARGIN);
        assert_eq!(new.node.status().stats.held, 0);
    }
}

#[test]
fn failover_restarts_leases_only_after_an_outage() {
    /// Much longer than an outage, but the lease outlasts it and the election.
    const IDLE: u64 = 20_000;

    let (_, log) = leader_with_deadlines();
    for (outage, is_restarted) in [(OUTAGE - 1, false), (OUTAGE, true)] {
        let mut new = follower();
        set_quorum(&mut new, true);
        catch_up(&mut new, &log);

        // An idle log is no outage.
        new.advance(IDLE);
        let before = remaining(&new).lease;

        elect_after(&mut new, outage);
        let expected = if is_restarted { LEASE } else { before - outage };
        assert_eq!(remaining(&new).lease, expected);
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
    assert_eq!(remaining(&new).lease, LEASE);
}

#[test]
fn snapshot_keeps_deadlines() {
    /// An arbitrary time between the last entry and the snapshot, in milliseconds.
    const COMPACTION_DELAY: u64 = 7000;
    /// The log index at which the snapshot is taken. Only the order of the indexes matters.
    const INDEX: u64 = 0;
    /// The smallest chunks, so that the snapshot has several.
    const CHUNK_BYTES: usize = 1;

    let (mut old, log) = leader_with_deadlines();
    let mut compactor = follower();
    catch_up(&mut compactor, &log);

    // A follower takes a snapshot, and a new member loads it. The delay must not count in addition
    // to the time in later entries.
    compactor.advance(COMPACTION_DELAY);
    let mut new = follower();
    let mut cursor = SnapshotCursor::default();
    let mut loader = SnapshotLoader::default();
    let table = compactor.node.engine().table();
    while let Some(chunk) = cursor.next_chunk(table, compactor.now.time, CHUNK_BYTES) {
        loader.load_chunk(new.now.time, INDEX, &chunk).unwrap();
    }

    // The leader hands off, and its last entry follows the snapshot.
    old.input(Input::Raft(RaftEvent::Freeze));
    let last_entry = commit(&mut old);
    loader.apply(new.now.time, INDEX + 1, &last_entry).unwrap();

    let table = Box::new(loader.finish().unwrap());
    new.input(Input::Raft(RaftEvent::Reset(table)));
    new.input(Input::Raft(RaftEvent::BecameLeader { epoch: 2 }));
    assert_eq!(remaining(&new), Remaining::both(LEFT));
}

/// A voter that has just caught up cannot tell how old the last entry is.
#[test]
fn new_voter_keeps_deadlines_in_failover() {
    /// The milliseconds that the election takes, which are too few for an outage.
    const ELECTION: u64 = OUTAGE / 2;

    // The leader logs the current time when the voter appears.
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
            report: None,
        }],
        ..RaftStatus::default()
    };
    old.input(Input::Raft(RaftEvent::Status(status.clone())));
    log.push(commit(&mut old));

    let mut new = follower();
    catch_up(&mut new, &log);
    new.input(Input::Raft(RaftEvent::Status(status)));
    assert_eq!(remaining(&new), Remaining::both(LEFT));

    new.advance(ELECTION);
    new.input(Input::Raft(RaftEvent::BecameLeader { epoch: 2 }));
    assert_eq!(remaining(&new), Remaining::both(LEFT - ELECTION));
}
