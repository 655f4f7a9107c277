//! The commit gate, which holds each reply until the state that it reveals is safe.
//!
//! | Reply | Waits until its log index is |
//! |---|---|
//! | hello, ping, status | (does not wait) |
//! | grant, renewal, attach | written, and fsynced and acknowledged by standbys where configured |
//! | any other | written |
//!
//! The replies in the second row start a lease, and are called *lease replies*. One that confirms a
//! long grant then also waits in the [`FsyncLane`], until that grant is durable.
//!
//! The replies of one step are staged until the step's log entry has gone to the journal. Normally
//! they all leave then, in order. Those that must wait longer move to a [`Lane`], and others can
//! overtake them. A connection's replies to one opcode and key always stay in order, which is how
//! clients match untagged replies.
//!
//! The cluster mode decides what is safe, and reports it as [`Watermarks`]. The table shows
//! priority mode. In Raft mode, every result waits for its batch to commit, and that commit is
//! *final*. No reply then overtakes another on its connection, because a client counts a lease from
//! its last answered request, and the gate cannot restart the lease of a delayed grant.
//!
//! The gate also applies backpressure. It counts the bytes that it holds for each connection, which
//! include a *charge* for the records that the connection has caused. A charge waits like a grant.

mod fsync_lane;
mod lane;
mod reply;

pub(crate) use reply::UnsentGrant;

use crate::cluster::{ServingState, WaitingReplies};
use crate::metrics::{Counters, RequestOutcome};
use crate::protection::ProtectionLog;
use crate::replication::Watermarks;
use crate::reply::{is_table_result, request_opcode};
use crate::socket::SocketId;
use crate::store::Store;
use crate::time::Time;
use fairlock_protocol::{KeyRef, Millis, Opcode, Reply, Token};
use fsync_lane::FsyncLane;
use lane::{Lane, ReplyStage};
use reply::{GatedReply, LaneKind, Origin, ReplyKind};
use std::collections::BTreeSet;

/// Which replies must stay at the gate in the node's current state, even if they are ready.
struct Blocked {
    /// Whether the whole slow lane stays, and with it the fsync lane.
    slow_lane: bool,
    /// Whether the lease replies of the current step stay.
    staged_lease_replies: bool,
}

impl Blocked {
    fn in_state(state: ServingState) -> Self {
        match state {
            // A delayed grant restarts its lease when it leaves. A frozen log cannot record that,
            // so delayed grants stay. A handoff freezes the log only after they have left.
            //
            // Staged grants need no restart, so they stay only if another node may have taken over
            // during a pause.
            ServingState::Frozen {
                after_pause,
                freezing,
            } => Self {
                slow_lane: after_pause || !freezing,
                staged_lease_replies: after_pause,
            },
            // After a step-down, lease replies leave as redirects. A client must not follow a
            // redirect before the active node has this node's grants, so they all stay until the
            // merge has ended (Clustering 17).
            _ => Self {
                slow_lane: state.is_merging(),
                staged_lease_replies: state.is_merging(),
            },
        }
    }
}

/// The last checks on the replies that leave the gate in one [`CommitGate::flush`].
struct GateExit<'a, F> {
    now: Time,
    store: &'a mut Store,
    counters: &'a mut Counters,
    watermarks: &'a Watermarks,
    protection: &'a mut ProtectionLog,
    last_lease_sent: &'a mut Option<Time>,
    /// Passes a line to its connection.
    send: F,
    /// The connections that have lost a reply, because its outcome is unknown.
    to_close: BTreeSet<SocketId>,
}

impl<F: FnMut(SocketId, &[u8], Option<UnsentGrant>)> GateExit<'_, F> {
    /// Sends a reply that has finished waiting, replaces it with a failure, or drops it.
    fn emit(&mut self, reply: GatedReply, line: &[u8], origin: Origin) {
        // The next leader may still commit an in-doubt batch, so neither a result nor an error
        // would be true (Raft mode 5). Drop the reply and close the connection. Its later replies
        // are dropped too, because they must not overtake the missing reply.
        if reply.reveals_table() && self.watermarks.in_doubt.contains(&reply.index) {
            self.to_close.insert(reply.socket);
        }
        if self.to_close.contains(&reply.socket) {
            return;
        }

        if !self.watermarks.is_final
            && let Some(failure) = reply.settle_lease_reply(line, self.now, self.store, origin)
        {
            self.counters.record_reply(&failure);
            let mut line = Vec::new();
            failure.encode(&mut line);
            (self.send)(reply.socket, &line, None);
            return;
        }

        if reply.starts_lease() {
            let is_protected = reply.index <= self.watermarks.warn_after;
            self.protection.record(self.now, is_protected);
            *self.last_lease_sent = Some(self.now);

            // Other replies are counted when they are staged, but this one could fail until now.
            self.counters
                .record_outcome(reply.opcode, RequestOutcome::Ok);
        }

        let line = match reply.kind {
            ReplyKind::Barrier => &[],
            _ => line,
        };
        (self.send)(reply.socket, line, reply.unsent_grant());
    }

    /// Keeps a staged grant from expiring, because its reply must wait. A final commit cannot
    /// restart the lease, which therefore keeps running.
    fn withhold(&mut self, reply: &GatedReply) {
        if let Some(unsent) = reply.unsent_grant()
            && !self.watermarks.is_final
        {
            self.store.engine.withhold(unsent.grant);
        }
    }
}

/// The replies that have been decided but not yet passed to their connections.
///
/// Invariants:
///
/// - Every reply is either staged or in one lane. A flush empties the stage.
/// - Replies leave a lane only from its front, and a staged reply never overtakes one of its own
///   connection in its lane. The exception is the fsync lane, which keeps only the order of a
///   connection's replies for one key.
/// - Unless commits are final, a lease reply is checked again when it leaves, because the node may
///   have stepped down or its journal may have failed since the engine decided it.
/// - If commits are final, the slow lane is empty, so each connection's replies leave in order.
/// - The replies of a closed connection leave like any others. The connection table keeps the
///   connection until then, so that it can revoke the grants among them (Locks 9).
#[derive(Default)]
pub(crate) struct CommitGate {
    /// How long a lease reply waits for standbys, and how long it can delay a handoff.
    standby_timeout: Millis,
    protection: ProtectionLog,
    staged: ReplyStage,
    /// The index of the latest result. Raft proposes that batch even if it has no records, because
    /// only a commit confirms that this node still leads (Raft mode 1).
    latest_result: u64,
    /// The index of the latest lease reply or charge.
    latest_lease: u64,
    /// The highest index for whose fsync the reply to a long grant has waited.
    latest_long_grant: u64,
    last_lease_sent: Option<Time>,
    /// Delayed replies to acquires, renewals and attaches, with the charges and the notifications
    /// of ended grants. They have their own lane, so that a slow fsync or standby does not delay
    /// the replies to other requests, such as releases.
    slow_lane: Lane,
    /// The replies that have passed the slow lane, but wait for the fsync of a long grant.
    fsync_lane: FsyncLane,
    /// All other delayed replies or, if commits are final, all delayed replies.
    main_lane: Lane,
}

impl CommitGate {
    pub(crate) fn new(standby_timeout: Millis) -> Self {
        Self {
            standby_timeout,
            ..Self::default()
        }
    }

    /// Stages a reply that starts no lease.
    pub(crate) fn push(
        &mut self,
        store: &Store,
        counters: &mut Counters,
        socket: SocketId,
        reply: &Reply<'_>,
    ) {
        counters.record_reply(reply);

        let kind = if is_table_result(reply) {
            ReplyKind::Result
        } else {
            ReplyKind::Other
        };
        self.encode(socket, store.latest_index(), reply, kind, None);
    }

    /// Stages a grant, or a successful renewal or attach, and requests the fsync that it may need.
    /// `unsent_grant` must be set for a grant, and only for a grant. `long_grant` is the token if
    /// the reply confirms a lease or `min_hold` that is long (Durability 8).
    pub(crate) fn push_lease(
        &mut self,
        store: &mut Store,
        socket: SocketId,
        reply: &Reply<'_>,
        unsent_grant: Option<UnsentGrant>,
        long_grant: Option<Token>,
    ) {
        // `Subject::of_lease` panics on any other reply. It runs only if a lease reply fails, which
        // is rare, so check every reply here.
        debug_assert!(matches!(
            (reply, unsent_grant),
            (Reply::Granted { .. }, Some(_))
                | (
                    Reply::Renewed { ok: true, .. } | Reply::Attached { token: Some(_), .. },
                    None
                )
        ));

        let index = store.latest_index();
        store.journal.request_sync(index);
        self.latest_lease = index;

        let unsynced = long_grant.and_then(|token| store.unsynced_index(token));
        if let Some(unsynced) = unsynced {
            store.journal.request_long_sync(unsynced);
            self.latest_long_grant = self.latest_long_grant.max(unsynced);
        }
        self.encode(
            socket,
            index,
            reply,
            ReplyKind::Lease(unsent_grant),
            unsynced,
        );
    }

    /// Returns whether any reply may still wait for the fsync of a long grant.
    #[inline]
    pub(crate) fn awaits_long_sync(&self, store: &Store) -> bool {
        self.latest_long_grant > store.journal.durable_index()
            || self.fsync_lane.oldest_since().is_some()
    }

    /// Keeps the connection's next replies for `key` behind its replies for `previous`, also if
    /// those wait for the fsync of a long grant.
    pub(crate) fn push_barrier(
        &mut self,
        store: &Store,
        socket: SocketId,
        previous: KeyRef<'_>,
        key: KeyRef<'_>,
    ) {
        let line = [&previous.encoded()[..], b" ", &key.encoded()].concat();
        self.staged.lines.extend_from_slice(&line);

        self.stage(GatedReply {
            socket,
            opcode: Some(Opcode::Acquire),
            index: store.latest_index(),
            unsynced: 0,
            len: line.len(),
            kind: ReplyKind::Barrier,
        });
    }

    #[inline(always)]
    fn encode(
        &mut self,
        socket: SocketId,
        index: u64,
        reply: &Reply<'_>,
        kind: ReplyKind,
        unsynced: Option<u64>,
    ) {
        let start = self.staged.lines.len();
        reply.encode(&mut self.staged.lines);

        self.stage(GatedReply {
            socket,
            opcode: request_opcode(reply),
            index,
            unsynced: unsynced.unwrap_or(0),
            len: self.staged.lines.len() - start,
            kind,
        });
    }

    /// Stages a charge, which counts `bytes` towards [`Self::delayed_bytes`] until the latest
    /// record is safe. Like a lease reply, it requests the fsync that it waits for.
    pub(crate) fn push_charge(&mut self, store: &mut Store, socket: SocketId, bytes: usize) {
        let index = store.latest_index();
        store.journal.request_sync(index);
        self.latest_lease = index;

        self.stage(GatedReply {
            socket,
            opcode: None,
            index,
            unsynced: 0,
            len: 0,
            kind: ReplyKind::Charge(bytes),
        });
    }

    fn stage(&mut self, reply: GatedReply) {
        // A lane takes a total of 0 bytes to mean that a connection has no reply in it, so later
        // replies could overtake an empty one.
        debug_assert!(reply.size() > 0);

        if reply.reveals_table() {
            self.latest_result = reply.index;
        }
        self.staged.bytes += reply.size();
        self.staged.replies.push(reply);
    }

    /// Returns the size of the replies staged since the last [`Self::flush`].
    pub(crate) fn staged_bytes(&self) -> usize {
        self.staged.bytes
    }

    /// Returns the size of the replies and charges for `socket` that the last [`Self::flush`] held
    /// back.
    pub(crate) fn delayed_bytes(&self, socket: SocketId) -> usize {
        self.slow_lane.bytes(socket) + self.fsync_lane.bytes(socket) + self.main_lane.bytes(socket)
    }

    /// Returns when the last grant, renewal or attach was confirmed.
    pub(crate) fn last_lease_sent(&self) -> Option<Time> {
        self.last_lease_sent
    }

    /// Describes the staged and the delayed replies.
    pub(crate) fn waiting_replies(&self, now: Time) -> WaitingReplies {
        let is_delayed = self.handoff_limit().is_some_and(|limit| now < limit);
        WaitingReplies {
            results: self.latest_result,
            leases: self.latest_lease,
            delay_handoff: is_delayed || self.staged.bytes > 0,
        }
    }

    /// Passes each reply that can leave to `send`, and an empty line for each charge. The staged
    /// replies that cannot leave move to their lanes. Settling a lease reply can create records.
    ///
    /// Returns the connections to close, because the outcome of one of their requests is unknown.
    pub(crate) fn flush(
        &mut self,
        now: Time,
        store: &mut Store,
        counters: &mut Counters,
        send: impl FnMut(SocketId, &[u8], Option<UnsentGrant>),
    ) -> BTreeSet<SocketId> {
        // A standby that misses the deadline no longer counts until it has caught up, so a silent
        // one delays the grants only once (Clustering 5).
        if let Some((deadline, index)) = self.standby_deadline(store)
            && deadline <= now
        {
            store.cluster.mark_lagging(index, &store.log);
        }

        let watermarks = store.cluster.watermarks(&store.engine, &store.journal);
        debug_assert!(!watermarks.is_final || self.slow_lane.front().is_none());
        let blocked = Blocked::in_state(store.state());

        let mut exit = GateExit {
            now,
            store,
            counters,
            watermarks: &watermarks,
            protection: &mut self.protection,
            last_lease_sent: &mut self.last_lease_sent,
            send,
            to_close: BTreeSet::new(),
        };

        // Delayed replies go first, so that staged ones need not queue behind those that can leave.
        if !blocked.slow_lane {
            while let Some((reply, line)) = self.fsync_lane.pop(&watermarks) {
                exit.emit(reply, &line, Origin::Lane);
            }
            while let Some((reply, line)) = self.slow_lane.pop(&watermarks, GatedReply::is_ready) {
                if self.fsync_lane.must_delay(&reply, &line, &watermarks) {
                    self.fsync_lane.push(now, reply, &line);
                } else {
                    exit.emit(reply, &line, Origin::Lane);
                }
            }
        }
        while let Some((reply, line)) = self.main_lane.pop(&watermarks, GatedReply::is_ready) {
            exit.emit(reply, &line, Origin::Lane);
        }

        // A staged reply joins its lane if it is not ready, or if it would otherwise overtake a
        // reply of the same connection there.
        self.staged.drain(|reply, line| {
            let kind = reply.lane(&watermarks);
            let lane = match kind {
                Some(LaneKind::Slow) => Some(&mut self.slow_lane),
                Some(LaneKind::Main) => Some(&mut self.main_lane),
                None => None,
            };

            let ready = reply.is_ready(&watermarks)
                && !(blocked.staged_lease_replies && reply.starts_lease());
            if let Some(lane) = lane
                && (!ready || lane.bytes(reply.socket) > 0)
            {
                exit.withhold(&reply);
                lane.push(now, reply, line);
            } else if kind == Some(LaneKind::Slow)
                && self.fsync_lane.must_delay(&reply, line, &watermarks)
            {
                exit.withhold(&reply);
                self.fsync_lane.push(now, reply, line);
            } else {
                exit.emit(reply, line, Origin::Stage);
            }
        });

        exit.to_close
    }

    /// Returns when [`Self::flush`] must run even if nothing else happens.
    pub(crate) fn poll_timeout(&self, store: &Store) -> Option<Time> {
        if self.slow_lane.is_throttled()
            || self.fsync_lane.is_throttled()
            || self.main_lane.is_throttled()
        {
            // The remaining replies may be ready already, in which case no other event would send
            // them.
            return Some(Time::IMMEDIATELY);
        }
        if store.cluster.is_freezing() {
            return self.handoff_limit();
        }
        self.standby_deadline(store).map(|(deadline, _)| deadline)
    }

    /// Lets the next batch of delayed replies leave.
    pub(crate) fn handle_timeout(&mut self) {
        self.slow_lane.end_throttling();
        self.fsync_lane.end_throttling();
        self.main_lane.end_throttling();
    }

    /// Returns when the oldest reply stops waiting for standbys (Clustering 5), and its index.
    fn standby_deadline(&self, store: &Store) -> Option<(Time, u64)> {
        let (since, reply) = self.slow_lane.front()?;
        let waiting = store.state().is_serving() && store.cluster.awaits_standbys(reply.index);
        waiting.then_some((since.after(self.standby_timeout), reply.index))
    }

    /// Returns until when the delayed lease replies postpone a handoff: until the oldest one of
    /// each lane has waited for `standby_timeout` (Clustering 9).
    fn handoff_limit(&self) -> Option<Time> {
        let slow_since = self.slow_lane.front().map(|(since, _)| since);
        let since = slow_since.max(self.fsync_lane.oldest_since())?;
        Some(since.after(self.standby_timeout))
    }
}
