//! Decides between the incompatible holders that a merge leaves on a key (Clustering 19).
//!
//! The holders are visited from the highest token down. Each one keeps its lock if it is compatible
//! with the winners so far, and is *outranked* otherwise. An outranked grant has a stale token, but
//! stays in the table until it is released or expires, because its client may still be working.
//!
//! The decision is a record, so it survives a failover, and also the end of the winner's grant.

use super::collections::{KeyQueue, Slot};
use super::table::ModeUsage;
use super::{EndCause, Engine, GrantId};
use crate::record::{Owner, Record, RequestId};
use crate::time::Time;
use fairlock_protocol::{Key, Token};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The keys whose holders may be incompatible.
#[derive(Default)]
pub(super) struct Conflicts {
    keys: KeyQueue,
    scan: Option<HolderScan>,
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
    winners: ModeUsage,
    winning_requests: BTreeSet<RequestId>,
    /// The client of the highest token, which the incidents name.
    first_winner: Option<Arc<Owner>>,
}

impl Engine {
    /// Schedules a check of a grant's key, if it has other holders.
    pub(super) fn check_for_conflict(&mut self, slot: Slot) {
        if self.table.holder_set(self.table.request(slot).lock).len() > 1 {
            self.conflicts.keys.push(self.table.key(slot));
        }
    }

    /// Examines up to `limit` keys and holders, and returns their number.
    pub(super) fn resolve_conflicts(&mut self, now: Time, limit: usize) -> usize {
        for count in 0..limit {
            self.conflicts.scan = match self.conflicts.scan.take() {
                Some(scan) => self.visit_next_holder(now, scan),
                None => match self.conflicts.keys.pop() {
                    Some(key) => self.start_scan(key),
                    None => return count,
                },
            };
        }
        limit
    }

    fn start_scan(&self, key: Key) -> Option<HolderScan> {
        let lock = self.table.find_lock(key.as_ref())?;
        let holders = self.table.holder_set(lock);
        (!holders.are_compatible()).then(|| HolderScan {
            key,
            last: None,
            winners: ModeUsage::default(),
            winning_requests: BTreeSet::new(),
            first_winner: None,
        })
    }

    /// Returns the scan, unless its key has no holder left to visit.
    fn visit_next_holder(&mut self, now: Time, mut scan: HolderScan) -> Option<HolderScan> {
        let lock = self.table.find_lock(scan.key.as_ref())?;
        let grant @ GrantId { token, slot } = self.table.grant_before(lock, scan.last)?;
        scan.last = Some(token);
        // If both sides granted one request, its client uses only one of the tokens.
        let request = self.table.request_id(slot);
        let is_duplicate = request.is_some_and(|id| scan.winning_requests.contains(&id));
        if is_duplicate || self.has_ended(now, grant) {
            return Some(scan);
        }
        let mode = self.table.mode(slot);
        scan.winners.add(mode);
        let owner = self.table.owner(slot);
        let by = scan.first_winner.get_or_insert_with(|| owner.clone());
        if scan.winners.is_compatible() {
            scan.winning_requests.extend(request);
        } else {
            scan.winners.remove(mode);
            self.outrank(now, grant, EndCause::Outranked { by: by.clone() });
        }
        Some(scan)
    }

    /// Also covers a grant that an overdue timer or an unfinished merge has yet to remove.
    fn has_ended(&self, now: Time, GrantId { token, slot }: GrantId) -> bool {
        let (key, owner) = (self.table.key(slot).as_ref(), self.table.owner(slot));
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
