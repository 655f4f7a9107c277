//! Snapshots that are taken in chunks while the table keeps changing.
//!
//! A chunk is a header followed by the records that rebuild a range of shards. Each chunk reflects
//! a different log index, so the loader applies a log entry only to the shards captured before it.

use super::collections::SHARDS;
use super::table::{LockTable, Metadata};
use crate::record::{self, RecordError};
use crate::time::Time;
use bytes::Bytes;
use fairlock_protocol::ClusterId;
use serde::{Deserialize, Serialize};
use std::ops::Range;

#[derive(Serialize, Deserialize)]
struct ChunkHeader {
    metadata: Metadata,
    shards: Range<usize>,
}

/// The progress of taking a snapshot of one table.
#[derive(Clone, Copy, Debug, Default)]
pub struct SnapshotCursor {
    next_shard: usize,
}

impl SnapshotCursor {
    /// Returns whether the last chunk has been taken.
    pub fn is_done(&self) -> bool {
        self.next_shard == SHARDS
    }

    /// Encodes whole shards until they reach `target_bytes`. Returns `None` after the last chunk.
    ///
    /// The engine must have no unsealed records, so that the chunk corresponds to a log index.
    pub fn next_chunk(
        &mut self,
        table: &LockTable,
        now: Time,
        target_bytes: usize,
    ) -> Option<Bytes> {
        if self.is_done() {
            return None;
        }
        let start = self.next_shard;
        let mut records = Vec::new();
        while !self.is_done() && records.len() < target_bytes.max(1) {
            for record in table.shard_records(now, self.next_shard) {
                record.encode(&mut records);
            }
            self.next_shard += 1;
        }
        let header = ChunkHeader {
            metadata: table.metadata(),
            shards: start..self.next_shard,
        };
        let mut chunk = postcard::to_allocvec(&header).expect("headers are serializable");
        chunk.append(&mut records);
        Some(chunk.into())
    }
}

/// Builds a new table from snapshot chunks and the log entries created since the first chunk.
///
/// Entries can be interleaved with the chunks or follow them. Discard the loader after an error.
#[derive(Debug, Default)]
pub struct SnapshotLoader {
    table: LockTable,
    /// The log index at which each loaded shard was captured.
    captured: Vec<u64>,
    /// Every loaded shard reflects the log at least up to this index.
    applied: u64,
}

impl SnapshotLoader {
    /// Loads the next chunk, which was taken when the log ended at `index`.
    ///
    /// # Errors
    /// The chunk is invalid, out of order, or older than an entry that was already applied.
    pub fn load_chunk(&mut self, now: Time, index: u64, chunk: &[u8]) -> Result<(), RecordError> {
        let (ChunkHeader { metadata, shards }, records) =
            postcard::take_from_bytes(chunk).map_err(|_| RecordError::Malformed)?;
        if shards.is_empty() || shards.end > SHARDS {
            return Err(RecordError::Malformed);
        }
        if shards.start != self.captured.len()
            || index < self.applied
            || Some(&index) < self.captured.last()
        {
            return Err(RecordError::IncompleteSnapshot);
        }
        self.table.merge_metadata(metadata)?;
        for record in record::decode(records) {
            let record = record?;
            let shard = self.table.shard_of_record(&record);
            if !shard.is_some_and(|shard| shards.contains(&shard)) {
                return Err(RecordError::Inconsistent);
            }
            self.table.apply(now, record)?;
        }
        if self.captured.is_empty() {
            self.applied = index;
        }
        self.captured.resize(shards.end, index);
        Ok(())
    }

    /// Applies the log entry at `index`. Entries that precede the snapshot are ignored.
    ///
    /// # Errors
    /// The payload is invalid, or the previous entry is missing.
    pub fn apply(&mut self, created: Time, index: u64, payload: &[u8]) -> Result<(), RecordError> {
        if self.captured.is_empty() || index <= self.applied {
            self.applied = self.applied.max(index);
            return Ok(());
        }
        if index != self.applied + 1 {
            return Err(RecordError::IncompleteSnapshot);
        }
        let lacks_entry = |shard: usize| self.captured.get(shard).is_some_and(|&at| at < index);
        for record in record::decode(payload) {
            self.table.apply_to_shards(created, record?, lacks_entry)?;
        }
        self.applied = index;
        Ok(())
    }

    /// Returns the cluster ID of the snapshot, which its first chunk determines.
    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        self.table.cluster_id()
    }

    /// Returns whether all shards are loaded and reflect the same log index.
    pub fn is_complete(&self) -> bool {
        self.captured
            .get(SHARDS - 1)
            .is_some_and(|&at| at <= self.applied)
    }

    /// Returns the loaded table.
    ///
    /// # Errors
    /// The snapshot is not [complete](Self::is_complete).
    pub fn finish(self) -> Result<LockTable, RecordError> {
        self.is_complete()
            .then_some(self.table)
            .ok_or(RecordError::IncompleteSnapshot)
    }
}
