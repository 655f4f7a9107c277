//! The engine's side of the log: an active engine produces records, and an inactive one applies
//! them.

use super::collections::Hash32;
use super::{Engine, LockTable};
use crate::record::{self, Record, RecordError};
use crate::time::Time;
use bytes::Bytes;
use std::sync::Arc;

/// The capacity that the record buffer keeps once it is drained.
const RETAINED_RECORD_BYTES: usize = 256 << 10;

impl Engine {
    /// Logs the time that has passed since the last record. Only Raft mode calls this.
    ///
    /// The first call gives the table a clock. From then on, the engine logs any elapsed time
    /// before each record, so the deadlines on a replica no longer depend on when an entry arrives.
    pub(crate) fn record_time(&mut self, now: Time) {
        let last = self.table.clock().map_or(now, |clock| clock.arrived);
        let micros = now.0.saturating_sub(last.0);
        self.append(now, Hash32::default(), Record::Elapsed { micros });
    }

    /// Returns whether there are records to take.
    pub fn has_records(&self) -> bool {
        !self.records.is_empty()
    }

    /// Returns the size of the records to take.
    pub fn record_bytes(&self) -> usize {
        self.records.len()
    }

    /// Takes the records created since the last call, as the payload of a log entry.
    pub fn take_records(&mut self) -> Option<Bytes> {
        // Copy the records instead of giving away the buffer. The log retains payloads and accounts
        // only for their length, so a payload must have no spare capacity.
        let payload = self
            .has_records()
            .then(|| Bytes::copy_from_slice(&self.records));

        self.records.clear();
        self.records.shrink_to(RETAINED_RECORD_BYTES);
        payload
    }

    /// Applies the payload of a log entry that was created at local time `created`.
    ///
    /// # Errors
    /// The engine is active, or a record is invalid. The records before it stay applied, so the
    /// table is usable but matches no log position.
    pub fn apply(&mut self, created: Time, payload: &[u8]) -> Result<(), RecordError> {
        if self.is_active() {
            return Err(RecordError::Inconsistent);
        }

        for record in record::decode(payload) {
            let record = record?;
            self.redirect_changed_waiter(&record);
            self.table.apply(created, record)?;
            self.note_long_start();
        }
        Ok(())
    }

    /// Demotes the engine and replaces its table. Connections and counters are kept.
    pub fn install(&mut self, table: LockTable) {
        self.demote();
        self.records.clear();

        let old = Arc::new(std::mem::replace(&mut self.table, table));
        self.redirects.table_replaced(&old);
        // A table that needs a seed has no keys, so it is cheap to drop here.
        if !old.needs_seed() {
            self.discard(old);
        }
    }
}
