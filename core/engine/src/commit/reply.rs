//! A reply at the gate: what it waits for, and what can still replace it when it leaves.

use crate::locks::GrantId;
use crate::replication::Watermarks;
use crate::reply::Subject;
use crate::socket::SocketId;
use crate::store::Store;
use crate::time::Time;
use fairlock_protocol::{ErrorCode, Opcode, Reply};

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
pub(super) enum ReplyKind {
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
    /// Not a real reply. It follows the replies for one key, and precedes the later ones for another.
    /// Its line has the two keys, and is not sent.
    Barrier,
}

/// Where a reply was when it left the gate.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// It left in the step that created it.
    Stage,
    /// It was delayed.
    Lane,
}

/// Names the lane in which a reply waits for its log index.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LaneKind {
    Slow,
    Main,
}

/// A reply at the gate. The stage or its lane stores the encoded line.
pub(super) struct GatedReply {
    pub(super) socket: SocketId,
    /// The opcode of the request, which selects the lane. A charge has none.
    pub(super) opcode: Option<Opcode>,
    /// The log entry or Raft batch that has the latest change as of this reply.
    pub(super) index: u64,
    /// The log entry that must also be durable, because the reply confirms a long grant, or 0.
    pub(super) unsynced: u64,
    /// The length of the encoded line.
    pub(super) len: usize,
    pub(super) kind: ReplyKind,
}

impl GatedReply {
    /// Returns the bytes that count towards backpressure.
    pub(super) fn size(&self) -> usize {
        match self.kind {
            ReplyKind::Charge(bytes) => bytes,
            _ => self.len,
        }
    }

    pub(super) fn starts_lease(&self) -> bool {
        matches!(self.kind, ReplyKind::Lease(_))
    }

    /// Returns whether the reply depends on the state of the lock table. That includes lease
    /// replies and charges.
    pub(super) fn reveals_table(&self) -> bool {
        !matches!(self.kind, ReplyKind::Other | ReplyKind::Barrier)
    }

    /// Returns whether the wait for the watermarks is over. That is also the case for a lease reply
    /// that is certain to fail, which [`Self::settle_lease_reply`] then replaces with an error.
    pub(super) fn is_ready(&self, watermarks: &Watermarks) -> bool {
        match self.kind {
            ReplyKind::Other | ReplyKind::Barrier => self.index <= watermarks.others,
            ReplyKind::Result => self.index <= watermarks.results,
            ReplyKind::Lease(_) | ReplyKind::Charge(_) => {
                self.index <= watermarks.leases || self.index > watermarks.failed_after
            }
        }
    }

    /// Returns whether the wait for the fsync of a long grant is over, or that fsync has failed.
    pub(super) fn is_synced(&self, watermarks: &Watermarks) -> bool {
        self.unsynced <= watermarks.long_grants
    }

    pub(super) fn unsent_grant(&self) -> Option<UnsentGrant> {
        match self.kind {
            ReplyKind::Lease(unsent) => unsent,
            _ => None,
        }
    }

    /// Returns the lane in which the reply waits if it cannot leave, or `None` if it never waits.
    pub(super) fn lane(&self, watermarks: &Watermarks) -> Option<LaneKind> {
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
    pub(super) fn settle_lease_reply<'a>(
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

        let journal = &store.journal;
        let is_rejected = journal.rejects_grants() && self.index > journal.synced_index();
        if is_rejected || self.unsynced > journal.durable_index() {
            // The client never receives this token and so cannot release the grant. Revoke the
            // grant instead (Durability 6 and 8).
            if let Some(grant) = grant
                && let Some(owner) = store.engine.table().owner_of(grant).cloned()
            {
                store.engine.revoke_undelivered(now, &owner, grant);
            }

            return Some(if is_rejected {
                subject().journal_failure()
            } else {
                subject().long_grant_failure()
            });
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
