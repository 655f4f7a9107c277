//! The newest records of a busy journal, until enough of them have come for one write. They wait in a [mapped](super::mapped)
//! file, where they outlast the process without a system call, so clients may hear of them at once.
//!
//! ```text
//! journal        │ header │ record │ … │ record │
//!                                               ↑
//! journal.tail                       │ length │ at │ record │ record │ what is left of earlier ones
//!                                                  └──── length ─────┘
//! ```
//!
//! The length is written last, and is set to nothing only when the journal has the records. So whenever the process ends,
//! the journal and what it [lacks](lacking) of the tail are all that was told. A tail is never synced: after a power cut it
//! may be any mixture of what it has been, which shows in the check sums and numbers of its records.
//!
//! It is a short cut and no more. Whatever it does not take, for whatever reason, is written to the journal.

use super::files::{self, Log, TAIL_NAME};
use super::mapped::{self, Mapped};
use super::{Journal, TRY_AGAIN};
use crate::engine::Time;
use crate::node::data_dir::DataDir;
use crate::node::log::now_and_then;
use crate::protocol::Millis;
use std::fs::File;
use std::io::{self, Read};

/// It is emptied at the end of each such time.
pub(super) const PERIOD: Millis = Millis(50);
/// So many writes of a period go straight to the journal: a node with little to do has no tail.
pub(super) const FEW_WRITES: u32 = 16;

/// Where the parts of the file begin.
const LENGTH: usize = 0;
const AT: usize = 4;
const RECORDS: usize = 12;

/// See the [module](self).
pub(super) struct Tail {
    file: Option<Mapped>,
    /// What the file has. The journal gets it from here, so it loses nothing with that.
    records: Vec<u8>,
    period_ends: Time,
    /// How many writes of this period it has left to the journal.
    writes: u32,
    few_writes: u32,
    /// When a file is tried again after a failure.
    again: Time,
}

impl Tail {
    /// One that leaves so many writes of each period to the journal.
    pub(super) fn new(few_writes: u32) -> Tail {
        Tail {
            file: None,
            records: Vec::new(),
            period_ends: Time(0),
            writes: 0,
            few_writes,
            again: Time(0),
        }
    }

    /// Keeps records that are to follow `log` and those that it has, if it can and that pays. Returns whether it has.
    #[inline]
    pub(super) fn keep(&mut self, now: Time, dir: &DataDir, log: &Log, records: &[u8]) -> bool {
        if now >= self.period_ends {
            (self.period_ends, self.writes) = (now.after(PERIOD), 0);
        }
        if self.writes < self.few_writes {
            self.writes += 1;
            return false;
        }
        let fits = RECORDS + self.records.len() + records.len() <= mapped::BYTES;
        if !fits || now < self.again || !mapped::is_allowed() {
            return false;
        }
        let written = self.write(dir, log.length, records);
        written
            .inspect_err(|error| self.give_up(now, dir, error))
            .is_ok()
    }

    #[inline]
    fn write(&mut self, dir: &DataDir, at: u64, records: &[u8]) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(create(dir)?),
        };
        let length = self.records.len();
        if length == 0 {
            file.write(AT, &at.to_le_bytes())?;
        }
        file.write(RECORDS + length, records)?;
        file.write_at_once(LENGTH, (length + records.len()) as u32)?;
        self.records.extend_from_slice(records);
        Ok(())
    }

    /// The file stays: it may have what the journal does not have yet.
    #[cold]
    fn give_up(&mut self, now: Time, dir: &DataDir, error: &io::Error) {
        self.file = None;
        self.again = now.after(TRY_AGAIN);
        let path = dir.file(TAIL_NAME);
        now_and_then!(warn, path = %path.display(), %error, "cannot map journal tail, using direct writes");
    }

    /// When it has to be [emptied](Tail::empty_into) at the latest.
    pub(super) fn due(&self) -> Option<Time> {
        (!self.records.is_empty()).then_some(self.period_ends)
    }

    /// Appends what it has to the journal. After an error the journal must not be believed.
    pub(super) fn empty_into(&mut self, now: Time, dir: &DataDir, log: &mut Log) -> io::Result<()> {
        if self.records.is_empty() {
            return Ok(());
        }
        let appended = log.append(&self.records);
        self.records.clear();
        if appended.is_err() {
            // Until the journal is taken away, the two together are still true.
            self.file = None;
        } else if let Some(file) = &mut self.file
            && let Err(error) = file.write_at_once(LENGTH, 0)
        {
            self.give_up(now, dir, &error);
        }
        appended
    }

    /// Gives the room of its file back, once it has been emptied.
    pub(super) fn remove(&mut self, dir: &DataDir) -> io::Result<()> {
        debug_assert!(self.records.is_empty());
        self.file = None;
        files::remove(dir, TAIL_NAME)
    }
}

/// Where it fails it leaves nothing: the last room on a disk is the journal's.
#[cold]
fn create(dir: &DataDir) -> io::Result<Mapped> {
    files::remove(dir, TAIL_NAME)?;
    let file = File::create_new(dir.file(TAIL_NAME))?;
    Mapped::new(&file).inspect_err(|_| drop(files::remove(dir, TAIL_NAME)))
}

/// What the tail in a data dir has behind the end of a journal of this length. Whether it is to be believed, only
/// reading the two together can tell.
pub(super) fn lacking(dir: &DataDir, journal_length: u64) -> io::Result<Vec<u8>> {
    let mut tail = Vec::new();
    if let Some(file) = Journal::open(dir, TAIL_NAME)? {
        file.take(mapped::BYTES as u64).read_to_end(&mut tail)?;
    }
    Ok(behind(&tail, journal_length).unwrap_or_default().to_vec())
}

fn behind(tail: &[u8], journal_length: u64) -> Option<&[u8]> {
    let (length, rest) = tail.split_first_chunk()?;
    let (at, records) = rest.split_first_chunk()?;
    let in_both = journal_length.checked_sub(u64::from_le_bytes(*at))?;
    records.get(usize::try_from(in_both).ok()?..u32::from_le_bytes(*length) as usize)
}
