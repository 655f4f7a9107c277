//! Replication from the active node to one standby, by log entries and by snapshots, and the
//! standby's merge that can precede it.

use super::*;

/// The size of a snapshot chunk that these tests request.
const CHUNK_BYTES: usize = 128 << 10;
/// The number of parts that a merge may send without an acknowledgement.
const MERGE_WINDOW: u64 = 32;
/// The milliseconds between two snapshot chunks, or two writes of entries that are not urgent.
const SEND_INTERVAL: u64 = 1;
/// The milliseconds between two parts of a merge, while its window has room.
const MERGE_INTERVAL: u64 = 1;

/// After [`Pair::outgrow_backlog`], a snapshot has at least this many chunks.
const MIN_SNAPSHOT_CHUNKS: usize = 4;
/// Far more steps than that snapshot takes, at one chunk per step.
const MAX_SNAPSHOT_STEPS: usize = 100;

/// Makes `replica` follow the node `source`, and returns the sync request that it sends.
fn request_sync(standby: &mut Host, replica: &mut LocalReplica, source: u8) -> frame::SyncRequest {
    let mut outbox = Outbox::default();
    replica.follow(standby.now, NodeId(source));
    replica.send(&standby.cx(), &mut outbox);

    let [Frame::SyncRequest(request)] = drain(&mut outbox)[..] else {
        panic!("no request")
    };
    request
}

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
        let first_round = 0;
        let replica = LocalReplica::new(&standby.cx(), first_round, &ClusterConfig::default());
        Self::connect(active, standby, replica)
    }

    /// Lets the standby request a sync, as on a new connection.
    fn connect(active: Host, mut standby: Host, mut replica: LocalReplica) -> Self {
        let request = request_sync(&mut standby, &mut replica, active.id);
        let mut outbox = Outbox::default();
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

    /// Returns node 0, which is active in term 1 and has one grant, and its synced standby.
    fn synced() -> Self {
        let mut pair = Self::new(Host::active(0, 1), Host::new(1));
        pair.active.acquire("first");
        pair.step(SEND_INTERVAL);
        pair.assert_equal();
        pair
    }

    /// Lets the active node queue what is due, when no reply is waiting for it.
    fn send(&mut self) {
        let urgent = false;
        self.progress
            .send(&self.active.cx(), &mut self.outbox, urgent, CHUNK_BYTES);
    }

    /// Lets the active node queue its entries without waiting for the send interval.
    fn send_urgent(&mut self) {
        let urgent = true;
        self.progress
            .send(&self.active.cx(), &mut self.outbox, urgent, CHUNK_BYTES);
    }

    /// Advances both clocks, then runs one round trip.
    fn step(&mut self, millis: u64) {
        self.active.sleep(millis);
        self.standby.sleep(millis);
        self.send();

        // The standby handles what the active node has sent.
        let cx = &mut self.standby.cx();
        for frame in drain(&mut self.outbox) {
            match frame {
                Frame::SyncStart(start) => self.replica.start(cx, start, "active:1"),
                Frame::Append(append) => {
                    self.replica.append(cx, append).unwrap();
                }
                Frame::SnapshotChunk(chunk) => {
                    let installed = self.replica.load_chunk(cx, &chunk).unwrap();
                    if installed.is_some() {
                        self.snapshots += 1;
                    }
                }
                _ => panic!("{frame:?}"),
            }
        }

        // If it acknowledges, the active node must accept that.
        self.replica.send(cx, &mut self.outbox);
        if let [Frame::Ack { round, position }] = drain(&mut self.outbox)[..] {
            self.progress.acknowledge(round, position);
            assert_eq!(self.progress.counted_index(), Some(position.index));
        }
    }

    /// Passes the active node's entries after `previous` to the standby, as to a candidate.
    fn catch_up(&mut self, previous: Position) {
        self.outbox
            .push_catch_up(self.active.now, &self.active.log, previous);
        for frame in drain(&mut self.outbox) {
            let Frame::CatchUp(append) = frame else {
                panic!("{frame:?}")
            };
            self.replica
                .append_from_peer(&mut self.standby.cx(), append)
                .unwrap();
        }
    }

    /// Grants so many keys that their entries overflow the backlog.
    fn outgrow_backlog(&mut self) {
        const KEYS: usize = 3000;
        const KEY_BYTES: usize = 200;
        const { assert!(KEYS * KEY_BYTES > MIN_SNAPSHOT_CHUNKS * CHUNK_BYTES) };

        for n in 0..KEYS {
            self.active.acquire(&format!("{n:0KEY_BYTES$}"));
        }
    }

    fn assert_equal(&self) {
        let state = |host: &Host| (host.log.last(), host.engine.table().to_records(host.now));
        assert_eq!(state(&self.active), state(&self.standby));
    }
}

#[test]
fn backlog_resync_keeps_deadlines() {
    /// Any delay within the lease would do.
    const DELAY: u64 = 5000;
    const { assert!(DELAY < LEASE.0) };

    let mut pair = Pair::synced();
    pair.active.acquire("missed");

    // The entry arrives late, which must not extend its lease on the standby.
    let mut pair = Pair::connect(pair.active, pair.standby, pair.replica);
    pair.step(DELAY);
    pair.assert_equal();
    assert_eq!(pair.snapshots, 0);
}

#[test]
fn former_active_resumes_after_handoff() {
    let mut pair = Pair::synced();
    pair.active.engine.demote();
    let next_term = pair.active.log.last().term + 1;
    pair.standby.promote(next_term);

    // The nodes swap roles. The replica state holds no table, so the new standby can reuse it.
    let mut pair = Pair::connect(pair.standby, pair.active, pair.replica);
    pair.step(SEND_INTERVAL);
    pair.assert_equal();
    assert_eq!(pair.snapshots, 0);
}

#[test]
fn table_survives_until_snapshot_is_complete() {
    let mut pair = Pair::synced();
    let before = (pair.standby.log.last(), pair.standby.tokens());
    pair.outgrow_backlog();

    // The active node keeps granting, while the standby stays eligible with its old table.
    let mut steps = 0;
    while pair.snapshots == 0 {
        assert_eq!((pair.standby.log.last(), pair.standby.tokens()), before);
        assert!(pair.replica.is_synced());
        assert!(steps < MAX_SNAPSHOT_STEPS, "the snapshot never ends");
        pair.active.acquire(&format!("during{steps}"));
        pair.step(SEND_INTERVAL);
        steps += 1;
    }

    assert!(steps >= MIN_SNAPSHOT_CHUNKS, "only {steps} steps");
    pair.assert_equal();
}

/// A new replica takes the locks in its table for recovered ones. It needs a snapshot even though
/// its log is up to date.
#[test]
fn recovered_locks_force_snapshot() {
    let pair = Pair::synced();
    let mut pair = Pair::new(pair.active, pair.standby);
    assert!(!pair.replica.is_synced());
    pair.step(SEND_INTERVAL);
    assert_eq!(pair.snapshots, 1);
}

#[test]
fn invalid_entry_forces_snapshot() {
    let mut pair = Pair::synced();

    // The entry continues the log, but its payload is not a record.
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
    pair.step(SEND_INTERVAL);
    assert_eq!(pair.snapshots, 1);
}

#[test]
fn catch_up_skips_duplicates() {
    let mut pair = Pair::synced();
    pair.active.acquire("missed");

    // The catch-up starts at the beginning of the log, so it repeats the standby's entries.
    pair.catch_up(Position::default());
    pair.assert_equal();
}

#[test]
fn entry_from_another_peer_does_not_complete_a_sync() {
    const NEW_ACTIVE: u8 = 2;

    for sync_starts_first in [false, true] {
        // The standby lacks the old active node's last entry.
        let mut pair = Pair::synced();
        pair.active.acquire("unreplicated");
        let position = pair.standby.log.last();

        // It no longer counts as synced, and follows a new active node.
        let split_brain = true;
        pair.replica.step_down(Time(0), split_brain);
        let request = request_sync(&mut pair.standby, &mut pair.replica, NEW_ACTIVE);

        // That node's log has a different entry at the same index, which the sync must wait for.
        let start = frame::SyncStart {
            round: request.round,
            last: Position {
                term: position.term + 1,
                node: NEW_ACTIVE,
                index: position.index + 1,
            },
            snapshot: false,
            in_history: true,
        };

        // The old node's entry arrives either after the start of the sync, or before it.
        if sync_starts_first {
            pair.replica.start(&pair.standby.cx(), start, "active:2");
            pair.catch_up(position);
        } else {
            pair.catch_up(position);
            pair.replica.start(&pair.standby.cx(), start, "active:2");
        }

        assert_eq!(pair.standby.log.last(), pair.active.log.last());
        assert!(!pair.replica.is_synced());
    }
}

#[test]
fn acknowledgement_from_before_a_snapshot_is_ignored() {
    let mut pair = Pair::synced();
    let late = pair.standby.log.last();

    // The active node sends a whole snapshot, and nothing is acknowledged meanwhile.
    pair.outgrow_backlog();
    for _ in 0..MAX_SNAPSHOT_STEPS {
        pair.active.sleep(SEND_INTERVAL);
        pair.send();
        drain(&mut pair.outbox);
    }

    // The round is still the same, so only the position shows that this one is outdated.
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

    pair.step(SEND_INTERVAL);
    assert_eq!(pair.progress.counted_index(), Some(index));
}

#[test]
fn entries_are_batched_unless_urgent() {
    let mut pair = Pair::synced();
    pair.active.acquire("next");

    // The sync has only just sent entries, so this one waits for the send interval.
    pair.send();
    assert_eq!(drain(&mut pair.outbox), []);
    let due = pair.active.now.after(Millis(SEND_INTERVAL));
    assert_eq!(pair.progress.poll_timeout(), Some(due));

    pair.send_urgent();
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
    pair.send_urgent();
    assert_eq!(pair.outbox.unsent(), unsent);
    assert_eq!(pair.progress.poll_timeout(), None);
}

/// Sends parts of one record each until the window is full, and returns their number.
fn fill_merge_window(sender: &mut merge::MergeSender, host: &mut Host) -> u64 {
    let round = 0;
    let target_bytes = 1;

    // With a full window, the next part is due only after the much longer retry interval.
    let mut parts = 0;
    while sender.next_send() <= host.now.after(Millis(MERGE_INTERVAL)) {
        host.sleep(MERGE_INTERVAL);
        sender.next_part(&host.cx(), round, target_bytes);
        parts += 1;
    }
    parts
}

#[test]
fn merge_is_pipelined_up_to_a_window() {
    // More than the test sends, so that only the window stops the sender.
    const GRANTS: u64 = 100;
    const ACKNOWLEDGED: u64 = 10;

    let node = 1;
    let term = 1;
    let mut loser = Host::active(node, term);
    for n in 0..GRANTS {
        loser.acquire(&format!("k{n}"));
    }
    let recovered = false;
    let mut sender = merge::MergeSender::new(&loser.cx(), Vec::new(), recovered);
    assert_eq!(fill_merge_window(&mut sender, &mut loser), MERGE_WINDOW);

    // A repeated acknowledgement is no progress, and neither is one of an unsent part.
    assert!(sender.acknowledge(ACKNOWLEDGED));
    assert!(!sender.acknowledge(ACKNOWLEDGED));
    assert!(!sender.acknowledge(MERGE_WINDOW + 1));
    assert_eq!(fill_merge_window(&mut sender, &mut loser), ACKNOWLEDGED);
}
