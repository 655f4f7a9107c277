//! Known and persisted terms.
//!
//! The term is the high part of a fencing token. Before a node issues tokens, it persists a term
//! above every term it knows. Unlike in Raft, a higher term does not depose the active node, which
//! advances past it instead.

use crate::journal::JournalCondition;
use crate::locks::MAX_TERM;
use crate::time::Time;
use fairlock_protocol::Millis;

/// How often a disk that has failed to persist a term is tested with another write.
const DISK_RETRY_INTERVAL: Millis = Millis(1000);

/// How many seconds an unused term may fall behind the wall clock (Fencing tokens 3).
const MAX_TERM_AGE: u32 = 30;

/// The highest terms that this node knows of, by their source.
#[derive(Clone, Hash, Debug)]
pub(super) struct Terms {
    /// The highest term in which tokens may have been issued.
    used: u32,
    /// Like `used`, but including the terms of standbys that follow another active node.
    ///
    /// The next term must exceed those terms. But they neither make this node advance nor appear in
    /// its heartbeats, because the two sides of a split brain would then outbid each other forever.
    used_anywhere: u32,
    /// The highest term that clients have reported to nodes that were not active.
    reported: u32,
    /// The highest term that this node has fsynced.
    persisted: u32,
}

impl Terms {
    pub(super) fn new(persisted: u32, log_term: u32) -> Self {
        Self {
            used: persisted.max(log_term),
            used_anywhere: persisted.max(log_term),
            reported: 0,
            persisted,
        }
    }

    pub(super) fn used(&self) -> u32 {
        self.used
    }

    pub(super) fn used_anywhere(&self) -> u32 {
        self.used_anywhere
    }

    pub(super) fn reported(&self) -> u32 {
        self.reported
    }

    pub(super) fn persisted(&self) -> u32 {
        self.persisted
    }

    /// Returns whether `term` exceeds every used or reported term, so that a promotion may use it.
    pub(super) fn is_fresh(&self, term: u32) -> bool {
        term > self.used_anywhere.max(self.reported)
    }

    /// Returns the persisted term if it is unused and recent, so that a promotion needs no write.
    ///
    /// On a slow disk, each write completes only after the candidacy or handoff that started it has
    /// timed out. The node can still become active, because its next attempt uses that term.
    pub(super) fn spare(&self, wall: u32) -> Option<u32> {
        let is_recent = self.persisted >= wall.saturating_sub(MAX_TERM_AGE);
        (is_recent && self.is_fresh(self.persisted)).then_some(self.persisted)
    }

    /// Returns the next term, or `None` if terms are exhausted. Using the wall clock as a lower
    /// bound keeps tokens increasing even if every disk is lost.
    pub(super) fn next(&self, wall: u32) -> Option<u32> {
        let highest = self.used_anywhere.max(self.reported).max(self.persisted);
        let term = highest.checked_add(1)?.max(wall);
        (term <= MAX_TERM).then_some(term)
    }

    pub(super) fn record_used(&mut self, term: u32) {
        self.used = self.used.max(term);
        self.used_anywhere = self.used_anywhere.max(term);
    }

    /// Makes this node leave `term`, in which it is active, by recording the next term as used.
    ///
    /// An active node that knows of a higher used term freezes until it has advanced past it. Its
    /// new tokens then exceed all that any node has issued in `term`.
    pub(super) fn force_advance_past(&mut self, term: u32) {
        self.record_used(term.saturating_add(1));
    }

    /// Records the term in a peer's heartbeat. If the peer follows a different active node than
    /// this node does, the term counts only for `used_anywhere`.
    pub(super) fn record_peer(&mut self, term: u32, follows_other_active: bool) {
        self.used_anywhere = self.used_anywhere.max(term);
        if !follows_other_active {
            self.record_used(term);
        }
    }

    pub(super) fn record_reported(&mut self, term: u32) {
        self.reported = self.reported.max(term);
    }

    pub(super) fn record_persisted(&mut self, term: u32) {
        self.persisted = self.persisted.max(term);
    }
}

/// A write of `term` that counts as failed if it is still in flight at `deadline`.
#[derive(Clone, Copy, Hash, Debug)]
struct PendingWrite {
    term: u32,
    deadline: Time,
}

/// Tracks whether terms can be persisted. A write that hangs counts as failed until it completes.
#[derive(Clone, Hash, Debug, Default)]
pub(super) struct DiskHealth {
    /// The oldest write in flight that has a deadline.
    writing: Option<PendingWrite>,
    /// When to test the disk with another write. It is set only while term writes fail.
    retry_at: Option<Time>,
    /// A journal that rejects all grants also makes the disk unhealthy (Durability 6).
    pub(super) journal: JournalCondition,
}

impl DiskHealth {
    pub(super) fn is_healthy(&self) -> bool {
        self.retry_at.is_none() && self.journal != JournalCondition::RejectsGrants
    }

    pub(super) fn has_journal_failed(&self) -> bool {
        self.journal != JournalCondition::Working
    }

    /// Sets the deadline for the write of `term`, unless an earlier write already has a deadline.
    pub(super) fn set_write_deadline(&mut self, term: u32, deadline: Time) {
        self.writing.get_or_insert(PendingWrite { term, deadline });
    }

    pub(super) fn finish_write(&mut self) {
        self.writing = None;
    }

    pub(super) fn mark_healthy(&mut self) {
        self.retry_at = None;
    }

    /// Marks the disk as unhealthy, and schedules the next test write.
    pub(super) fn mark_unhealthy(&mut self, now: Time) {
        self.retry_at = Some(now.after(DISK_RETRY_INTERVAL));
    }

    /// Returns the term of a write that has timed out on a disk still marked healthy.
    pub(super) fn overdue_write(&self, now: Time) -> Option<u32> {
        let PendingWrite { term, deadline } = self.writing?;
        (self.is_healthy() && now >= deadline).then_some(term)
    }

    /// Returns whether to test an unhealthy disk with a write now. If a test is due, this also
    /// schedules the next one. A test is skipped while `writing` is set, because that write's
    /// result shows the disk's health just as well.
    pub(super) fn poll_retry(&mut self, now: Time) -> bool {
        let due = self.retry_at.is_some_and(|at| at <= now);
        if due {
            self.mark_unhealthy(now);
        }
        due && self.writing.is_none()
    }

    pub(super) fn deadlines(&self) -> [Option<Time>; 2] {
        [self.retry_at, self.writing.map(|write| write.deadline)]
    }
}

#[cfg(test)]
mod normalize {
    use super::*;
    use crate::priority::election::normalize::{Normalize, Normalizer};

    impl Normalize for DiskHealth {
        fn normalize(&mut self, n: &Normalizer<'_>) {
            n.deadlines(self.writing.as_mut().map(|write| &mut write.deadline));
            n.deadlines(&mut self.retry_at);
        }
    }
}
