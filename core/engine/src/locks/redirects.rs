//! The waiters that a demoted engine has yet to redirect.
//!
//! A demotion can leave too many waiters to redirect in one step, so they are redirected in
//! batches. Each reply needs the waiter's key and tag, which only the table has. But the table
//! keeps changing after the demotion, in two ways:
//!
//! - A record can change or remove a waiter. That waiter is redirected just before the record is
//!   applied, ahead of its batch.
//! - A snapshot can replace the table. The old table is kept until the last of its waiters has been
//!   redirected.

use super::collections::RequestSlot;
use super::connections::FormerWaiters;
use super::{Garbage, LockTable, WaitCompletion, WaitOutcome};
use crate::record::Record;
use std::collections::VecDeque;
use std::sync::Arc;

/// The remaining waiters of one demotion.
struct PendingRedirects {
    waiters: FormerWaiters,
    /// The replaced table that has these waiters, or `None` if the engine's current table has them.
    table: Option<Arc<LockTable>>,
}

impl PendingRedirects {
    /// Removes a waiter and returns its reply, or `None` if it is not among the remaining ones.
    fn redirect(&mut self, current: &LockTable, slot: RequestSlot) -> Option<WaitCompletion> {
        let table = self.table.as_deref().unwrap_or(current);
        let connection = self.waiters.remove(slot)?;
        Some(WaitCompletion {
            connection,
            key: table.key(slot).clone(),
            tag: table.request(slot).tag(),
            outcome: WaitOutcome::Redirected,
            position: None,
        })
    }
}

/// The demotions that have waiters left, oldest first.
#[derive(Default)]
pub(super) struct Redirects {
    demotions: VecDeque<PendingRedirects>,
}

impl Redirects {
    pub(super) fn is_empty(&self) -> bool {
        self.demotions.is_empty()
    }

    pub(super) fn push(&mut self, waiters: FormerWaiters) {
        self.demotions.push_back(PendingRedirects {
            waiters,
            table: None,
        });
    }

    /// Returns the next redirect. A replaced table that is no longer needed goes to `garbage`.
    pub(super) fn pop(
        &mut self,
        current: &LockTable,
        garbage: &mut Vec<Garbage>,
    ) -> Option<WaitCompletion> {
        loop {
            let demotion = self.demotions.front_mut()?;
            if let Some(slot) = demotion.waiters.first() {
                return demotion.redirect(current, slot);
            }

            let finished = self.demotions.pop_front()?;
            if let Some(table) = finished.table {
                garbage.push(Garbage::new(table));
            }
        }
    }

    /// Redirects the waiter that `record` is about to change in the current table.
    pub(super) fn before_record(
        &mut self,
        current: &LockTable,
        record: &Record,
        completions: &mut VecDeque<WaitCompletion>,
    ) {
        for demotion in &mut self.demotions {
            if demotion.table.is_none()
                && let Some(slot) = current.waiter_changed_by(record)
                && let Some(completion) = demotion.redirect(current, slot)
            {
                completions.push_back(completion);
            }
        }
    }

    /// Keeps the table that the engine has just replaced, for the demotions whose waiters are in
    /// it.
    pub(super) fn table_replaced(&mut self, old: &Arc<LockTable>) {
        for demotion in &mut self.demotions {
            if demotion.table.is_none() {
                demotion.table = Some(old.clone());
            }
        }
    }
}
