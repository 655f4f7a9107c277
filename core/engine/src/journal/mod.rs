//! The journal, which stores the log and the term in the data directory.
//!
//! [`recover`] rebuilds the lock table from the contents of the files and returns a [`Journal`].
//! The journal turns log entries into [`DiskJob`]s for the driver, and reports which entries have
//! been written and fsynced. [`format`](mod@format) describes the files. The guarantees are in the
//! Durability section of `docs/semantics.md`.

mod config;
mod file_set;
pub mod format;
mod io;
mod long_sync;
mod marker;
#[cfg(any(test, feature = "test-util"))]
mod memory;
mod recovery;
mod scan;
mod term;
#[cfg(test)]
mod tests;
mod unsynced;
mod writer;

pub use config::{Durability, JournalConfig};
pub use io::{
    DiskCompletion, DiskDirectory, DiskError, DiskJob, DiskQueue, Exposure, FileContents, FileId,
    FileOperation, JournalCondition,
};
#[cfg(any(test, feature = "test-util"))]
pub use memory::{Fault, MemoryDisk};
pub use recovery::{Recovered, RecoveryError, holds_no_state, recover};
pub use scan::FrameScan;
pub use writer::Journal;
