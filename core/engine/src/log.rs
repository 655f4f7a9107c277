//! The log: the sequence of entries that the journal stores and the standbys replicate.

use crate::time::Time;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// The number of earlier terms whose positions a log recognizes. The active node can start a new
/// term every 30 s, so this covers a standby that is absent for more than a day.
const MAX_TERM_ENDS: usize = 4096;
/// The number of earlier terms in [`Log::history`]. It is small, because the receiver of a merge
/// request searches them for each entry.
const RECENT_TERM_ENDS: usize = 64;

/// Identifies an entry and, as in Raft, the whole history that precedes it.
///
/// A greater position is a more recent state. The default is the position of an empty log.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct Position {
    /// The term in which the entry was created.
    pub term: u32,
    /// The index in `peers` of the node that created it.
    pub node: u8,
    /// The entry's sequence number. It starts at 1 and continues across terms.
    pub index: u64,
}

impl Position {
    /// Returns whether this position is part of a history whose terms end at `term_ends`.
    pub(crate) fn is_within(self, mut term_ends: impl Iterator<Item = Position>) -> bool {
        self.index == 0
            || term_ends.any(|end| {
                end.term == self.term && end.node == self.node && end.index >= self.index
            })
    }
}

/// The records of one step of the active node. They are written and applied atomically.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogEntry {
    /// The position of this entry.
    pub position: Position,
    /// The encoded records.
    pub payload: Bytes,
}

impl LogEntry {
    /// Returns the bytes that the entry uses in the backlog.
    pub(crate) fn memory_size(&self) -> usize {
        size_of::<(Time, LogEntry)>() + self.payload.len()
    }
}

/// The end of the log, with a bounded backlog from which standbys catch up.
///
/// The backlog has consecutive indexes, starting after `base`. Eviction moves `base`, so the last
/// position is known even if the backlog is empty, as it is on a node without peers.
#[derive(Debug)]
pub struct Log {
    /// The position that precedes the first entry of the backlog.
    base: Position,
    /// The retained entries, each with its creation time.
    backlog: VecDeque<(Time, LogEntry)>,
    /// The last position of each earlier term, newest first.
    term_ends: VecDeque<Position>,
    /// The total memory size of the backlog's entries.
    bytes: usize,
    max_bytes: usize,
}

impl Log {
    /// Creates a log that ends at `last` and retains up to `max_bytes` of later entries.
    pub fn new(last: Position, max_bytes: usize) -> Self {
        Self {
            base: last,
            backlog: VecDeque::new(),
            term_ends: VecDeque::new(),
            bytes: 0,
            max_bytes,
        }
    }

    /// Returns the oldest position from which a standby can catch up.
    pub fn base(&self) -> Position {
        self.base
    }

    /// Returns the position of the last entry.
    pub fn last(&self) -> Position {
        self.backlog
            .back()
            .map_or(self.base, |(_, entry)| entry.position)
    }

    /// Appends the next entry, which the active node created at local time `created`. Evicts the
    /// oldest entries if the backlog is then too large.
    pub fn append(&mut self, created: Time, entry: LogEntry) {
        debug_assert_eq!(entry.position.index, self.last().index + 1);

        if entry.position.term != self.last().term {
            self.term_ends.push_front(self.last());
            self.term_ends.truncate(MAX_TERM_ENDS);
        }

        self.bytes += entry.memory_size();
        self.backlog.push_back((created, entry));

        while self.bytes > self.max_bytes
            && let Some((_, evicted)) = self.backlog.pop_front()
        {
            self.bytes -= evicted.memory_size();
            self.base = evicted.position;
        }
    }

    /// Discards the backlog after a snapshot that ends at `last` was installed.
    pub fn reset(&mut self, last: Position) {
        *self = Self::new(last, self.max_bytes);
    }

    /// Returns whether `position` is known to be in this log's history, even if it was evicted.
    ///
    /// Earlier terms are forgotten after a restart, a snapshot or `MAX_TERM_ENDS` later terms. That
    /// is safe: the standby is taken to have diverged, and merges its table (Clustering 13).
    pub fn contains(&self, position: Position) -> bool {
        position.is_within(self.term_ends.iter().copied().chain([self.last()]))
    }

    /// Returns the last position of each recent term.
    pub(crate) fn history(&self) -> impl Iterator<Item = Position> {
        let earlier = self.term_ends.iter().copied().take(RECENT_TERM_ENDS);
        std::iter::once(self.last()).chain(earlier)
    }

    /// Returns the entry at `index` if it is in the backlog.
    pub(crate) fn entry(&self, index: u64) -> Option<&LogEntry> {
        let offset = index.checked_sub(self.base.index + 1)?;
        let (_, entry) = self.backlog.get(usize::try_from(offset).ok()?)?;
        Some(entry)
    }

    /// Returns the entries after `position` with their creation times, or `None` if `position` was
    /// evicted or belongs to a different history.
    pub fn entries_after(
        &self,
        position: Position,
    ) -> Option<impl Iterator<Item = &(Time, LogEntry)>> {
        let skip = usize::try_from(position.index.checked_sub(self.base.index)?).ok()?;
        // Compare the whole position, because another history can have the same index.
        let own = if skip == 0 {
            self.base
        } else {
            self.entry(position.index)?.position
        };
        (own == position).then(|| self.backlog.range(skip..))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn position(term: u32, index: u64) -> Position {
        Position {
            term,
            node: 0,
            index,
        }
    }

    #[test]
    fn contains_evicted_history() {
        // The log retains no entries. Term 1 ends at index 5, and term 3 follows.
        let mut log = Log::new(position(1, 5), 0);
        let entry = LogEntry {
            position: position(3, 6),
            payload: Bytes::new(),
        };
        log.append(Time(0), entry);

        let contains = |(term, index)| log.contains(position(term, index));
        assert_eq!([(0, 0), (1, 2), (3, 6)].map(contains), [true; 3]);
        assert_eq!([(1, 6), (2, 6), (3, 7)].map(contains), [false; 3]);
    }

    #[test]
    fn contains_a_day_of_renewed_terms() {
        // A new term starts every 30 s, which is 120 times per hour.
        let mut log = Log::new(position(1, 1), 0);
        for term in 2..=24 * 120 {
            let entry = LogEntry {
                position: position(term, term.into()),
                payload: Bytes::new(),
            };
            log.append(Time(0), entry);
        }

        assert!(log.contains(position(1, 1)));
    }

    #[test]
    fn resumes_only_from_retained_history() {
        // Only two entries fit, so entries 1 and 2 are evicted.
        let mut log = Log::new(Position::default(), 2500);
        for index in 1..=4 {
            let entry = LogEntry {
                position: position(1, index),
                payload: vec![0; 1000].into(),
            };
            log.append(Time(0), entry);
        }

        // Counts the entries that a standby at this position lacks, if it can resume.
        let missing = |term, index| {
            log.entries_after(position(term, index))
                .map(Iterator::count)
        };

        // The next entry was evicted.
        assert_eq!(missing(1, 1), None);
        // The position itself was evicted, but all later entries are retained.
        assert_eq!(missing(1, 2), Some(2));
        // The position belongs to another history.
        assert_eq!(missing(2, 3), None);
        // The standby is up to date.
        assert_eq!(missing(1, 4), Some(0));
        // The standby is ahead of the log.
        assert_eq!(missing(1, 5), None);
    }
}
