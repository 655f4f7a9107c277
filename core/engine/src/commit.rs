//! The commit gate, which holds each reply until the state that it reveals is safe.
//!
//! | Reply | Waits until its log index is |
//! |---|---|
//! | hello, ping, status | (does not wait) |
//! | grant, renewal, attach | written, and fsynced and acknowledged by standbys where configured |
//! | any other | written |
//!
//! The replies in the second row start a lease, and are called *lease replies*.
//!
//! The replies of one step are staged until the step's log entry has gone to the journal. Normally
//! they all leave then, in order. Those that must wait longer move to a [`Lane`], and others can
//! overtake them. A connection's replies to one opcode always stay in order, which is how clients
//! match untagged replies.
//!
//! The cluster mode decides what is safe, and reports it as [`Watermarks`]. The table shows
//! priority mode. In Raft mode, every result waits for its batch to commit, and that commit is
//! *final*. No reply then overtakes another on its connection, because a client counts a lease from
//! its last answered request, and the gate cannot restart the lease of a delayed grant.
//!
//! The gate also applies backpressure. It counts the bytes that it holds for each connection, which
//! include a *charge* for the records that the connection has caused. A charge waits like a grant.

use crate::cluster::{ServingState, WaitingReplies};
use crate::locks::GrantId;
use crate::metrics::{Counters, RequestOutcome};
use crate::protection::ProtectionLog;
use crate::replication::Watermarks;
use crate::reply::{Subject, is_table_result, request_opcode};
use crate::socket::SocketId;
use crate::store::Store;
use crate::time::Time;
use bytes::BytesMut;
use fairlock_protocol::{ErrorCode, Millis, Opcode, Reply};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The number of replies for which an empty queue keeps its memory.
const RETAINED_CAPACITY: usize = 2048;
/// The number of bytes that the empty stage keeps for encoded lines.
const RETAINED_BYTES: usize = 128 << 10;
/// The number of replies that may leave a lane between two timeouts, which bounds a step. A lane
/// that reaches it is *throttled*: the gate requests an immediate timeout, which resets the count.
const POPS_PER_TIMEOUT: usize = 4096;
/// The size of the allocations that delayed replies share.
const ARENA_BYTES: usize = 16 << 10;

/// A grant that has not been sent to the client yet. It accompanies the reply as far as the socket,
/// so that the grant can be revoked if the reply is never sent (Locks 9).
#[derive(Clone, Copy)]
pub(crate) struct UnsentGrant {
    pub(crate) grant: GrantId,
    /// The engine's [`promotions`](crate::locks::Engine::promotions) at the time of the reply.
    pub(crate) promotions: u32,
    /// The time of the grant, if it went to a waiter. It is only used for a metric.
    pub(crate) dequeued_at: Option<Time>,
}

/// Selects the watermark that a reply waits for.
#[derive(Clone, Copy)]
enum ReplyKind {
    /// A reply that does not come from the lock table.
    Other,
    /// The result of an operation on the lock table that starts no lease.
    Result,
    /// A reply that starts a lease. It can still become an error or a redirect.
    ///
    /// Only a grant has an [`UnsentGrant`]. If the reply to a renewal or an attach is not sent,
    /// nothing is revoked, and the lease is left to expire.
    Lease(Option<UnsentGrant>),
    /// Not a real reply, but the size of records that the connection has caused. It counts towards
    /// backpressure until those records are safe. Its line is empty.
    Charge(usize),
}

/// Where a reply was when it left the gate.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// It left in the step that created it.
    Stage,
    /// It was delayed.
    Lane,
}

/// Names one of the two lanes of a [`CommitGate`].
#[derive(Clone, Copy)]
enum LaneKind {
    Slow,
    Main,
}

/// Which replies must stay at the gate in the node's current state, even if they are ready.
struct Blocked {
    /// Whether the whole slow lane stays.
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

/// A reply at the gate. The stage or its lane stores the encoded line.
struct GatedReply {
    socket: SocketId,
    /// The opcode of the request, which selects the lane. A charge has none.
    opcode: Option<Opcode>,
    /// The log entry or Raft batch that has the latest change as of this reply.
    index: u64,
    /// The length of the encoded line.
    len: usize,
    kind: ReplyKind,
}

impl GatedReply {
    /// Returns the bytes that count towards backpressure.
    fn size(&self) -> usize {
        match self.kind {
            ReplyKind::Other | ReplyKind::Result | ReplyKind::Lease(_) => self.len,
            ReplyKind::Charge(bytes) => bytes,
        }
    }

    fn starts_lease(&self) -> bool {
        matches!(self.kind, ReplyKind::Lease(_))
    }

    /// Returns whether the reply depends on the state of the lock table. That includes lease
    /// replies and charges.
    fn reveals_table(&self) -> bool {
        !matches!(self.kind, ReplyKind::Other)
    }

    /// Returns whether the wait for the watermarks is over. That is also the case for a lease reply
    /// that is certain to fail, which [`Self::settle_lease_reply`] then replaces with an error.
    fn is_ready(&self, watermarks: &Watermarks) -> bool {
        match self.kind {
            ReplyKind::Other => self.index <= watermarks.others,
            ReplyKind::Result => self.index <= watermarks.results,
            ReplyKind::Lease(_) | ReplyKind::Charge(_) => {
                self.index <= watermarks.leases || self.index > watermarks.failed_after
            }
        }
    }

    fn unsent_grant(&self) -> Option<UnsentGrant> {
        match self.kind {
            ReplyKind::Lease(unsent) => unsent,
            _ => None,
        }
    }

    /// Returns the lane in which the reply waits if it cannot leave, or `None` if it never waits.
    fn lane(&self, watermarks: &Watermarks) -> Option<LaneKind> {
        if watermarks.is_final {
            return Some(LaneKind::Main);
        }

        match self.opcode {
            Some(Opcode::Hello | Opcode::Ping | Opcode::Status) => None,
            Some(Opcode::Acquire | Opcode::Renew | Opcode::Attach) => Some(LaneKind::Slow),
            None if matches!(self.kind, ReplyKind::Charge(_)) => Some(LaneKind::Slow),
            _ => Some(LaneKind::Main),
        }
    }

    /// Settles a lease reply that is about to leave. Returns the error or redirect that replaces
    /// `line` if the lease can no longer be confirmed. Returns `None` to send `line` unchanged.
    ///
    /// It also changes the table: it schedules the revocation of a grant that the journal has
    /// failed to store, and restarts the lease of a delayed grant.
    fn settle_lease_reply<'a>(
        &self,
        line: &'a [u8],
        now: Time,
        store: &'a mut Store,
        origin: Origin,
    ) -> Option<Reply<'a>> {
        let ReplyKind::Lease(unsent) = self.kind else {
            return None;
        };

        // Failures are rare, so the line is parsed again instead of storing every reply's key.
        let subject = || Subject::of_lease(line);
        let grant = unsent.map(|unsent| unsent.grant);
        let delayed_grant = grant.filter(|_| origin == Origin::Lane);
        if let Some(grant) = delayed_grant {
            store.engine.stop_withholding(now, grant);
        }

        // The next active node may lack this change, so the client must repeat its request there.
        if !store.engine.is_active() {
            return Some(subject().redirect(store.cluster.redirect_address()));
        }

        if store.journal.rejects_grants() && self.index > store.journal.synced_index() {
            // The client never receives this token and so cannot release the grant. Revoke the
            // grant instead (Durability 6).
            if let Some(grant) = grant
                && let Some(owner) = store.engine.table().owner_of(grant).cloned()
            {
                store.engine.revoke_undelivered(now, &owner, grant);
            }
            return Some(subject().journal_failure());
        }

        // Time at the gate does not count against a grant, so its lease starts again. A renewal or
        // an attach has no `grant`, and is sent unchanged.
        if let Some(grant) = delayed_grant {
            let still_held = store.engine.restart_lease(now, grant);
            if !still_held {
                let text = "the grant ended before it was replicated";
                return Some(subject().error(ErrorCode::Unavailable, text));
            }
        }

        None
    }
}

/// The replies of the current step. Their lines are encoded one after the other.
#[derive(Default)]
struct ReplyStage {
    replies: Vec<GatedReply>,
    lines: Vec<u8>,
    /// The total size of the replies, including charges.
    bytes: usize,
}

impl ReplyStage {
    /// Removes all replies, and passes each to `visit` with its line.
    fn drain(&mut self, mut visit: impl FnMut(GatedReply, &[u8])) {
        let mut lines = &self.lines[..];
        for reply in self.replies.drain(..) {
            let (line, rest) = lines.split_at(reply.len);
            lines = rest;
            visit(reply, line);
        }

        self.bytes = 0;
        self.lines.clear();
        self.lines.shrink_to(RETAINED_BYTES);
        self.replies.shrink_to(RETAINED_CAPACITY);
    }
}

struct DelayedReply {
    /// When the reply entered its lane.
    since: Time,
    reply: GatedReply,
    line: BytesMut,
}

/// A queue of delayed replies.
#[derive(Default)]
struct Lane {
    replies: VecDeque<DelayedReply>,
    /// The allocation from which the next lines are split off.
    arena: BytesMut,
    /// The total size of each connection's replies. No reply has size 0, so this also shows whether
    /// a connection has any.
    bytes: BTreeMap<SocketId, usize>,
    /// The number of replies that have left since the last timeout; see [`POPS_PER_TIMEOUT`].
    popped: usize,
}

impl Lane {
    fn bytes(&self, socket: SocketId) -> usize {
        self.bytes.get(&socket).copied().unwrap_or(0)
    }

    fn push(&mut self, now: Time, reply: GatedReply, line: &[u8]) {
        if self.arena.capacity() < line.len() {
            self.arena = BytesMut::with_capacity(ARENA_BYTES);
        }
        self.arena.extend_from_slice(line);
        let line = self.arena.split();

        *self.bytes.entry(reply.socket).or_default() += reply.size();
        self.replies.push_back(DelayedReply {
            since: now,
            reply,
            line,
        });
    }

    fn is_throttled(&self) -> bool {
        self.popped >= POPS_PER_TIMEOUT && !self.replies.is_empty()
    }

    /// Removes the first reply if it is ready and the lane is not throttled.
    ///
    /// The replies of a leadership that has ended are exempt from throttling. They must all leave
    /// now, because the watermarks of the next leadership would not describe their indexes.
    fn pop(&mut self, watermarks: &Watermarks) -> Option<(GatedReply, BytesMut)> {
        let reply = &self.replies.front()?.reply;
        let throttled = self.is_throttled() && reply.index >= watermarks.ended_before;
        if throttled || !reply.is_ready(watermarks) {
            return None;
        }

        self.popped += 1;
        let DelayedReply { reply, line, .. } = self.replies.pop_front()?;

        match self.bytes(reply.socket) - reply.size() {
            0 => self.bytes.remove(&reply.socket),
            bytes => self.bytes.insert(reply.socket, bytes),
        };
        if self.replies.is_empty() {
            self.replies.shrink_to(RETAINED_CAPACITY);
        }

        Some((reply, line))
    }
}

/// The last checks on the replies that leave the gate in one [`CommitGate::flush`].
struct GateExit<'a, F> {
    now: Time,
    store: &'a mut Store,
    counters: &'a mut Counters,
    watermarks: &'a Watermarks,
    protection: &'a mut ProtectionLog,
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

            // Other replies are counted when they are staged, but this one could fail until now.
            self.counters
                .record_outcome(reply.opcode, RequestOutcome::Ok);
        }

        (self.send)(reply.socket, line, reply.unsent_grant());
    }
}

/// The replies that have been decided but not yet passed to their connections.
///
/// Invariants:
///
/// - Every reply is either staged or in one lane. A flush empties the stage.
/// - Replies leave a lane only from its front, and a staged reply never overtakes one of its own
///   connection in its lane.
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
    /// Delayed replies to acquires, renewals and attaches, with the charges and the notifications
    /// of ended grants. They have their own lane, so that a slow fsync or standby does not delay
    /// the replies to other requests, such as releases.
    slow_lane: Lane,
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
        self.encode(socket, store.latest_index(), reply, kind);
    }

    /// Stages a grant, or a successful renewal or attach, and requests the fsync that it may need.
    /// `unsent_grant` must be set for a grant, and only for a grant.
    pub(crate) fn push_lease(
        &mut self,
        store: &mut Store,
        socket: SocketId,
        reply: &Reply<'_>,
        unsent_grant: Option<UnsentGrant>,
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
        self.encode(socket, index, reply, ReplyKind::Lease(unsent_grant));
    }

    #[inline(always)]
    fn encode(&mut self, socket: SocketId, index: u64, reply: &Reply<'_>, kind: ReplyKind) {
        let start = self.staged.lines.len();
        reply.encode(&mut self.staged.lines);

        self.stage(GatedReply {
            socket,
            opcode: request_opcode(reply),
            index,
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
        self.slow_lane.bytes(socket) + self.main_lane.bytes(socket)
    }

    /// Describes the staged and the delayed replies.
    pub(crate) fn waiting_replies(&self, now: Time) -> WaitingReplies {
        let is_delayed = self.delay_limit().is_some_and(|limit| now < limit);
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
        debug_assert!(!watermarks.is_final || self.slow_lane.replies.is_empty());
        let blocked = Blocked::in_state(store.state());

        let mut exit = GateExit {
            now,
            store,
            counters,
            watermarks: &watermarks,
            protection: &mut self.protection,
            send,
            to_close: BTreeSet::new(),
        };

        // Delayed replies go first, so that staged ones need not queue behind those that can leave.
        if !blocked.slow_lane {
            while let Some((reply, line)) = self.slow_lane.pop(&watermarks) {
                exit.emit(reply, &line, Origin::Lane);
            }
        }
        while let Some((reply, line)) = self.main_lane.pop(&watermarks) {
            exit.emit(reply, &line, Origin::Lane);
        }

        // A staged reply joins its lane if it is not ready, or if it would otherwise overtake a
        // reply of the same connection there.
        self.staged.drain(|reply, line| {
            let lane = match reply.lane(&watermarks) {
                Some(LaneKind::Slow) => Some(&mut self.slow_lane),
                Some(LaneKind::Main) => Some(&mut self.main_lane),
                None => None,
            };

            let ready = reply.is_ready(&watermarks)
                && !(blocked.staged_lease_replies && reply.starts_lease());
            match lane {
                Some(lane) if !ready || lane.bytes(reply.socket) > 0 => {
                    // A final commit cannot restart the lease, which therefore keeps running.
                    if let Some(unsent) = reply.unsent_grant()
                        && !watermarks.is_final
                    {
                        exit.store.engine.withhold(unsent.grant);
                    }
                    lane.push(now, reply, line);
                }
                _ => exit.emit(reply, line, Origin::Stage),
            }
        });

        exit.to_close
    }

    /// Returns when [`Self::flush`] must run even if nothing else happens.
    pub(crate) fn poll_timeout(&self, store: &Store) -> Option<Time> {
        if self.slow_lane.is_throttled() || self.main_lane.is_throttled() {
            // The remaining replies may be ready already, in which case no other event would send
            // them.
            return Some(Time::IMMEDIATELY);
        }
        if store.cluster.is_freezing() {
            return self.delay_limit();
        }
        self.standby_deadline(store).map(|(deadline, _)| deadline)
    }

    /// Lets the next batch of delayed replies leave.
    pub(crate) fn handle_timeout(&mut self) {
        self.slow_lane.popped = 0;
        self.main_lane.popped = 0;
    }

    /// Returns when the oldest reply stops waiting for standbys (Clustering 5), and its index.
    fn standby_deadline(&self, store: &Store) -> Option<(Time, u64)> {
        let index = self.slow_lane.replies.front()?.reply.index;
        let waiting = store.state().is_serving() && store.cluster.awaits_standbys(index);
        self.delay_limit().zip(waiting.then_some(index))
    }

    /// Returns when the oldest reply of the slow lane will have waited for `standby_timeout`.
    fn delay_limit(&self) -> Option<Time> {
        let oldest = self.slow_lane.replies.front()?;
        Some(oldest.since.after(self.standby_timeout))
    }
}
