//! Writes the term file, which keeps fencing tokens increasing across restarts.

use super::format::encode_term;
use super::io::{DiskDirectory, DiskError, FileId, FileOperation};
use std::collections::VecDeque;

/// The number of requests that can wait for a write. Further requests fail at once, so that a
/// stalled disk cannot grow the queue.
const MAX_QUEUED: usize = 64;

/// The progress of the write that answers the requests in flight.
#[derive(Debug, Default)]
enum TermWrite {
    /// It replaces the file atomically, or there is no write.
    #[default]
    Replace,
    /// The disk had no room for the replacement, and failed with this error.
    NeedsOverwrite(String),
    /// It overwrites the file in place, after that error.
    Overwrite(String),
}

/// Serializes the writes of the term file, and reports a result for each request.
#[derive(Debug, Default)]
pub(super) struct TermWriter {
    /// The highest term that was stored or requested. Each write stores this term, so the term in
    /// the file never decreases.
    highest: u32,
    /// The requests that wait for the next write.
    queued: Vec<u32>,
    /// The requests that the current write answers.
    in_flight: Vec<u32>,
    write: TermWrite,
    results: VecDeque<(u32, Result<(), String>)>,
}

impl TermWriter {
    pub(super) fn new(stored: u32) -> Self {
        Self {
            highest: stored,
            ..Self::default()
        }
    }

    pub(super) fn request(&mut self, term: u32) {
        if self.queued.len() == MAX_QUEUED {
            self.report(term, Err("too many pending writes".to_owned()));
            return;
        }

        self.highest = self.highest.max(term);
        self.queued.push(term);
    }

    /// Returns the operations that write the term file, if a write can start.
    pub(super) fn poll_write(&mut self) -> Option<Vec<FileOperation>> {
        // The term never decreases, so the new contents cover the old ones.
        if let TermWrite::NeedsOverwrite(error) = &mut self.write {
            self.write = TermWrite::Overwrite(std::mem::take(error));
            return Some(vec![
                FileOperation::Overwrite(FileId::Term, encode_term(self.highest)),
                FileOperation::Sync(FileId::Term),
                FileOperation::SyncDirectory(DiskDirectory::Root),
            ]);
        }

        if self.queued.is_empty() || !self.in_flight.is_empty() {
            return None;
        }

        // One write of the highest term satisfies all queued requests.
        self.in_flight.append(&mut self.queued);
        Some(vec![
            FileOperation::Create(FileId::TempTerm),
            FileOperation::Append(FileId::TempTerm, encode_term(self.highest)),
            FileOperation::Sync(FileId::TempTerm),
            FileOperation::Rename(FileId::TempTerm, FileId::Term),
            FileOperation::SyncDirectory(DiskDirectory::Root),
        ])
    }

    /// Reports the result of the current write to each of its requests, unless it must be repeated
    /// in place.
    pub(super) fn complete(&mut self, result: Result<(), DiskError>) {
        let result = match (std::mem::take(&mut self.write), result) {
            (_, Ok(())) => Ok(()),
            (TermWrite::Replace, Err(error)) if error.lacks_space => {
                self.write = TermWrite::NeedsOverwrite(error.message);
                return;
            }
            // The first error names the cause. The second may only say that the file is missing.
            (TermWrite::Overwrite(first), Err(_)) => Err(first),
            (_, Err(error)) => Err(error.message),
        };

        for term in std::mem::take(&mut self.in_flight) {
            self.report(term, result.clone());
        }
    }

    pub(super) fn report(&mut self, term: u32, result: Result<(), String>) {
        self.results.push_back((term, result));
    }

    pub(super) fn poll_result(&mut self) -> Option<(u32, Result<(), String>)> {
        self.results.pop_front()
    }
}
