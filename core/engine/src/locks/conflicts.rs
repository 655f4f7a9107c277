//! Decides between the incompatible holders that a merge leaves on a key (Clustering 19).
//!
//! The holders are visited from the highest token down. Each one keeps its lock if it is compatible
//! with the winners so far, and is *outranked* otherwise. An outranked grant has a stale token, but
//! stays in the table until it is released or expires, because its client may still be working.
//!
//! A node that was cut off can also have grants that no application uses, for example because the
//! client has retried on the other node. These *abandoned* grants are visited last, so that they
//! cannot outrank a holder that is in use. They are not simply removed, because a node cannot be
//! sure that they are unused.
//!
//! The decision is logged as a record, so a grant stays outranked after a failover, and after the
//! winner's grant has ended.
//!
//! The work is incremental: `check_for_conflict` queues a key, and `resolve_conflicts` later scans
//! the queued keys, one holder at a time.

use super::collections::{KeyQueue, RequestSlot};
use super::table::ModeUsage;
use super::{EndCause, Engine, GrantId};
use crate::record::{Owner, Record, RequestId};
use crate::time::Time;
use fairlock_protocol::{Key, Token};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

/// The keys whose holders may be incompatible.
#[derive(Default)]
pub(super) struct Conflicts {
    /// The keys whose scans have yet to start.
    keys: KeyQueue,
    /// The scan in progress.
    scan: Option<HolderScan>,
    /// The grants that had expired here, and that a merge restored although nobody had renewed
    /// them. They count as abandoned. The set is cleared when no key is left to scan.
    revived: BTreeSet<Token>,
}

impl Conflicts {
    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.scan.is_none()
    }
}

/// The progress through one key, which can have too many holders for one step.
struct HolderScan {
    key: Key,
    /// The token of the last holder that was visited.
    last: Option<Token>,
    /// The abandoned holders, highest token first. They are ranked after all others.
    abandoned: VecDeque<GrantId>,
    /// The modes of the holders that keep their locks.
    winners: ModeUsage,
    /// The request IDs of the holders that keep their locks.
    winning_requests: BTreeSet<RequestId>,
    /// The owner of the first holder that kept its lock. [`EndCause::Outranked`] names it.
    first_winner: Option<Arc<Owner>>,
}

/// How a holder compares with the winners so far.
enum Ranking {
    /// It is compatible with them, and has become one of them.
    Wins,
    /// It is incompatible with them, so it must be outranked.
    Loses { first_winner: Arc<Owner> },
    /// It has ended, or its request has already won. It is neither a winner nor outranked.
    Skipped,
}

impl Engine {
    /// Schedules a check of a grant's key, if it has other holders.
    pub(super) fn check_for_conflict(&mut self, slot: RequestSlot) {
        if self.table.holder_set(self.table.request(slot).lock).len() > 1 {
            self.conflicts.keys.push(self.table.key(slot));
        }
    }

    /// Makes a grant that has just been merged count as abandoned, if its key has other holders.
    pub(super) fn mark_revived(&mut self, key: &Key, token: Token) {
        if self.table.holder_count(key.as_ref()) > 1 {
            self.conflicts.revived.insert(token);
        }
    }

    /// Examines up to `limit` keys and holders, and returns their number.
    pub(super) fn resolve_conflicts(&mut self, now: Time, limit: usize) -> usize {
        for count in 0..limit {
            if let Some(scan) = self.conflicts.scan.take() {
                self.conflicts.scan = self.visit_next_holder(now, scan);
            } else if let Some(key) = self.conflicts.keys.pop() {
                self.conflicts.scan = self.start_scan(key);
            } else {
                self.conflicts.revived.clear();
                return count;
            }
        }
        limit
    }

    /// Starts a scan of a key, unless its holders are compatible.
    fn start_scan(&self, key: Key) -> Option<HolderScan> {
        let lock = self.table.find_lock(key.as_ref())?;
        if self.table.holder_set(lock).are_compatible() {
            return None;
        }

        Some(HolderScan {
            key,
            last: None,
            abandoned: VecDeque::new(),
            winners: ModeUsage::default(),
            winning_requests: BTreeSet::new(),
            first_winner: None,
        })
    }

    /// Visits one holder, and outranks it if it is incompatible with the winners so far. Returns
    /// the scan to continue with, or `None` if the key has no holder left to visit.
    fn visit_next_holder(&mut self, now: Time, mut scan: HolderScan) -> Option<HolderScan> {
        let lock = self.table.find_lock(scan.key.as_ref())?;

        if let Some(grant) = self.table.grant_before(lock, scan.last) {
            scan.last = Some(grant.token);
            if self.is_abandoned(now, grant) {
                scan.abandoned.push_back(grant);
            } else if let Ranking::Loses { first_winner } = self.rank(now, grant, &mut scan) {
                self.outrank(now, grant, EndCause::Outranked { by: first_winner });
            }
        } else {
            // Only the abandoned grants are left. They may have ended since they were passed over.
            let grant = scan.abandoned.pop_front()?;
            if self.table.holds(grant)
                && let Ranking::Loses { .. } = self.rank(now, grant, &mut scan)
            {
                self.outrank(now, grant, EndCause::Superseded);
            }
        }

        Some(scan)
    }

    /// Compares a grant with the winners so far, and adds it to them if it wins.
    fn rank(&self, now: Time, grant: GrantId, scan: &mut HolderScan) -> Ranking {
        // If both sides granted one request, its client uses only one of the tokens. The two grants
        // therefore count as one.
        let request = self.table.request_id(grant.slot);
        let is_duplicate = request.is_some_and(|id| scan.winning_requests.contains(&id));
        if is_duplicate || self.has_ended(now, grant) {
            return Ranking::Skipped;
        }

        // Add the mode on trial, and take it out again if it does not fit. A single mode always
        // fits, so the first grant that gets here wins and can be recorded before the check.
        let mode = self.table.mode(grant.slot);
        scan.winners.add(mode);
        let owner = self.table.owner(grant.slot);
        let first = scan.first_winner.get_or_insert_with(|| owner.clone());
        if !scan.winners.is_compatible() {
            scan.winners.remove(mode);
            return Ranking::Loses {
                first_winner: first.clone(),
            };
        }

        if let Some(id) = request {
            scan.winning_requests.insert(id);
        }
        Ranking::Wins
    }

    /// Returns whether a grant is probably unused, for one of these reasons:
    ///
    /// - Its client has moved on to a later attempt.
    /// - It would have expired, but a restart of all leases has extended it.
    /// - It had expired here, and a merge has restored it.
    fn is_abandoned(&self, now: Time, GrantId { token, slot }: GrantId) -> bool {
        self.has_later_attempt(slot)
            || self.table.deadline_without_restart(slot) <= now
            || self.conflicts.revived.contains(&token)
    }

    /// Returns whether a grant is no longer valid. That includes one that an overdue timer or an
    /// unfinished merge has yet to remove.
    fn has_ended(&self, now: Time, GrantId { token, slot }: GrantId) -> bool {
        let key = self.table.key(slot).as_ref();
        let owner = self.table.owner(slot);
        !self.table.is_valid(slot)
            || self.table.deadline(slot) <= now
            || self.table.tombstones().find(key, token, owner).is_some()
    }

    /// Makes the token of a valid grant stale, and notifies its client.
    pub(super) fn outrank(&mut self, now: Time, GrantId { token, slot }: GrantId, cause: EndCause) {
        self.report_end(slot, cause);
        let key = self.table.key(slot).clone();
        self.commit(now, Record::Outranked { key, token });
    }
}
