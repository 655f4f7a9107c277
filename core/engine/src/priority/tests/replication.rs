//! Replication from the active node to one standby, by log entries and by snapshots.

use super::*;

const CHUNK_BYTES: usize = 128 << 10;
/// The number of parts that a merge may send without an acknowledgement.
const MERGE_WINDOW: u64 = 32;

/// An active node and a standby, with the state that each keeps for the other.
struct Pair {
    active: Host,
    standby: Host,
    progress: StandbyProgress,
    replica: LocalReplica,
    outbox: Outbox,
    /// The number of snapshots that the standby has installed.
    snapshots: usize,
}

impl Pair {
    fn new(active: Host, mut standby: Host) -> Self {
        let replica = LocalReplica::new(&standby.cx(), 0, &ClusterConfig::default());
        Self::connect(active, standby, replica)
    }

    /// Lets the standby request a sync, as on a new connection.
    fn connect(active: Host, mut standby: Host, mut replica: LocalReplica) -> Self {
        let mut outbox = Outbox::default();
        replica.follow(standby.now, NodeId(active.id));
        replica.send(&standby.cx(), &mut outbox);
        let [Frame::SyncRequest(request)] = drain(&mut outbox)[..] else {
            panic!("no request")
        };

        let progress = StandbyProgress::start(request, &active.log, &mut outbox);
        Self {
            active,
            standby,
            progress,
            replica,
            outbox,
            snapshots: 0,
        }
    }

    fn synced() -> Self {
        let mut pair = Self::new(Host::active(0, 1), Host::new(1));
        pair.active.acquire("first");
        pair.step(1);
        pair.assert_equal();
        pair
    }

    /// Advances both clocks, then runs one round trip.
    fn step(&mut self, millis: u64) {
        self.active.sleep(millis);
        self.standby.sleep(millis);
        self.progress
            .send(&self.active.cx(), &mut self.outbox, false, CHUNK_BYTES);

        let cx = &mut self.standby.cx();
        for frame in drain(&mut self.outbox) {
            match frame {
                Frame::SyncStart(start) => self.replica.start(cx, start, "active:1"),
                Frame::Append(append) => drop(self.replica.append(cx, append).unwrap()),
                Frame::SnapshotChunk(chunk) => {
                    let installed = self.replica.load_chunk(cx, &chunk).unwrap();
                    self.snapshots += usize::from(installed.is_some());
                }
                _ => panic!("{frame:?}"),
            }
        }

        self.replica.send(cx, &mut self.outbox);
        if let [Frame::Ack { round, position }] = drain(&mut self.outbox)[..] {
            self.progress.acknowledge(round, position);
            assert_eq!(self.progress.counted_index(), Some(position.index));
        }
    }

    /// Grants keys of 200 bytes, which overflow the backlog and fill more than four chunks.
    fn outgrow_backlog(&mut self) {
        for n in 0..3000 {
            self.active.acquire(&format!("{n:0200}"));
        }
    }

    fn assert_equal(&self) {
        let state = |host: &Host| (host.log.last(), host.engine.table().to_records(host.now));
        assert_eq!(state(&self.active), state(&self.standby));
    }
}

#[test]
fn backlog_resync_keeps_deadlines() {
    let mut pair = Pair::synced();
    pair.active.acquire("missed");

    // The entry arrives five seconds late, which must not extend its lease on the standby.
    let mut pair = Pair::connect(pair.active, pair.standby, pair.replica);
    pair.step(5000);
    pair.assert_equal();
    assert_eq!(pair.snapshots, 0);
}

#[test]
fn former_active_resumes_after_handoff() {
    let mut pair = Pair::synced();
    pair.active.engine.demote();
    pair.standby.promote(2);

    let mut pair = Pair::connect(pair.standby, pair.active, pair.replica);
    pair.step(1);
    pair.assert_equal();
    assert_eq!(pair.snapshots, 0);
}

#[test]
fn table_survives_until_snapshot_is_complete() {
    let mut pair = Pair::synced();
    let before = (pair.standby.log.last(), pair.standby.tokens());
    pair.outgrow_backlog();

    let mut steps = 0;
    while pair.snapshots == 0 {
        assert_eq!((pair.standby.log.last(), pair.standby.tokens()), before);
        assert!(pair.replica.is_synced());
        assert!(steps < 100, "the snapshot never ends");
        pair.active.acquire(&format!("during{steps}"));
        pair.step(1);
        steps += 1;
    }

    assert!(steps > 3, "the snapshot must have several chunks");
    pair.assert_equal();
}

/// A new replica takes the locks in its table for recovered ones. It needs a snapshot even though
/// its log is up to date.
#[test]
fn recovered_locks_are_replaced() {
    let pair = Pair::synced();
    let mut pair = Pair::new(pair.active, pair.standby);
    assert!(!pair.replica.is_synced());
    pair.step(1);
    assert_eq!(pair.snapshots, 1);
}

#[test]
fn invalid_entry_forces_snapshot() {
    let mut pair = Pair::synced();

    let now = pair.active.now;
    let previous = pair.active.log.last();
    let entry = LogEntry {
        position: Position {
            index: previous.index + 1,
            ..previous
        },
        payload: vec![0xff].into(),
    };
    let append = frame::Append::new(now, previous, &(now, entry));

    let result = pair.replica.append(&mut pair.standby.cx(), append);
    assert_eq!(result.err(), Some(crate::record::RecordError::Malformed));
    assert!(!pair.replica.is_synced());

    let mut pair = Pair::connect(pair.active, pair.standby, pair.replica);
    pair.step(1);
    assert_eq!(pair.snapshots, 1);
}

#[test]
fn catch_up_skips_duplicates() {
    let mut pair = Pair::synced();
    pair.active.acquire("missed");

    // The catch-up starts at the beginning of the log, so it repeats the standby's entries.
    pair.outbox
        .push_catch_up(pair.active.now, &pair.active.log, Position::default());
    for frame in drain(&mut pair.outbox) {
        let Frame::CatchUp(append) = frame else {
            panic!("{frame:?}")
        };
        pair.replica
            .append_from_peer(&mut pair.standby.cx(), append)
            .unwrap();
    }
    pair.assert_equal();
}

#[test]
fn entry_from_another_peer_does_not_complete_a_sync() {
    for sync_starts_first in [false, true] {
        // The standby shares the first node's history, which the second node's branches off.
        let mut old = Pair::synced();
        old.active.acquire("unreplicated");
        let mut standby = old.standby;
        let mut replica = old.replica;
        let position = standby.log.last();

        replica.step_down(Time(0), true);
        replica.follow(standby.now, NodeId(2));
        replica.send(&standby.cx(), &mut old.outbox);
        let [Frame::SyncRequest(request)] = drain(&mut old.outbox)[..] else {
            panic!("no request")
        };

        let start = frame::SyncStart {
            round: request.round,
            last: Position {
                term: 2,
                node: 2,
                index: position.index + 1,
            },
            snapshot: false,
            in_history: true,
        };

        // The old node's entry has the index that the sync waits for. It arrives either after
        // the start of the sync, or before it.
        if sync_starts_first {
            replica.start(&standby.cx(), start, "active:2");
        }

        old.outbox
            .push_catch_up(old.active.now, &old.active.log, position);
        for frame in drain(&mut old.outbox) {
            let Frame::CatchUp(append) = frame else {
                panic!("{frame:?}")
            };
            replica.append_from_peer(&mut standby.cx(), append).unwrap();
        }

        if !sync_starts_first {
            replica.start(&standby.cx(), start, "active:2");
        }

        assert_eq!(standby.log.last(), old.active.log.last());
        assert!(!replica.is_synced());
    }
}

#[test]
fn acknowledgement_from_before_a_snapshot_is_ignored() {
    let mut pair = Pair::synced();
    let late = pair.standby.log.last();

    // The active node sends a whole snapshot, one chunk per millisecond, and none is acknowledged.
    pair.outgrow_backlog();
    for _ in 0..100 {
        pair.active.sleep(1);
        pair.progress
            .send(&pair.active.cx(), &mut pair.outbox, false, CHUNK_BYTES);
        drain(&mut pair.outbox);
    }

    let round = pair.progress.round();
    pair.progress.acknowledge(round, late);
    assert!(!pair.progress.is_synced());

    pair.progress.acknowledge(round, pair.active.log.last());
    assert!(pair.progress.is_synced());
}

#[test]
fn lagging_standby_counts_after_catching_up() {
    let mut pair = Pair::synced();
    pair.active.acquire("slow");
    let index = pair.active.log.last().index;
    pair.progress.mark_lagging(index, &pair.active.log);
    assert_eq!(pair.progress.counted_index(), None);

    pair.step(replica::ACK_INTERVAL.0);
    assert_eq!(pair.progress.counted_index(), Some(index));
}

#[test]
fn entries_are_batched_unless_urgent() {
    let mut pair = Pair::synced();
    pair.active.acquire("next");

    // The entry waits for the send interval of 1 ms.
    let cx = pair.active.cx();
    let urgent = false;
    pair.progress
        .send(&cx, &mut pair.outbox, urgent, CHUNK_BYTES);
    assert_eq!(drain(&mut pair.outbox), []);
    assert_eq!(
        pair.progress.poll_timeout(),
        Some(cx.now.time.after(Millis(1)))
    );

    let urgent = true;
    pair.progress
        .send(&cx, &mut pair.outbox, urgent, CHUNK_BYTES);
    assert!(matches!(drain(&mut pair.outbox)[..], [Frame::Append(_)]));
}

#[test]
fn full_outbox_pauses_replication() {
    let mut pair = Pair::synced();
    pair.outbox
        .push(&Frame::SnapshotChunk(vec![0; OUTBOX_WINDOW].into()));
    pair.active.acquire("next");

    // Not even an urgent entry is queued.
    let unsent = pair.outbox.unsent();
    pair.progress
        .send(&pair.active.cx(), &mut pair.outbox, true, CHUNK_BYTES);
    assert_eq!(pair.outbox.unsent(), unsent);
    assert_eq!(pair.progress.poll_timeout(), None);
}

#[test]
fn merge_is_pipelined_up_to_a_window() {
    let mut loser = Host::active(1, 1);
    for n in 0..100 {
        loser.acquire(&format!("k{n}"));
    }
    let mut sender = merge::MergeSender::new(&loser.cx(), Vec::new(), false);

    // Sends parts of one record each until the window is full, and returns their number.
    let mut burst = |sender: &mut merge::MergeSender| {
        let mut parts = 0;
        while sender.next_send() <= loser.now.after(Millis(1)) {
            loser.sleep(1);
            sender.next_part(&loser.cx(), 0, 1);
            parts += 1;
        }
        parts
    };

    assert_eq!(burst(&mut sender), MERGE_WINDOW);

    // A repeated acknowledgement is no progress, and neither is one of an unsent part.
    assert!(sender.acknowledge(10));
    assert!(!sender.acknowledge(10));
    assert!(!sender.acknowledge(MERGE_WINDOW + 1));
    assert_eq!(burst(&mut sender), 10);
}
