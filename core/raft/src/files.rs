//! The format of a replica's files, and the order of writes that makes them safe from crashes.
//!
//! ```text
//! log        the member ID, the vote and the entries; appended to, and replaced when it is purged
//! snapshot   the last snapshot; replaced
//! synced     the number of the log's last fsynced frame (u64 LE); overwritten
//! refused    why a node from `fairlock recover` must never start; only present then
//!
//! file = "fairlock raft, version 1\n", frames as in the journal
//! body = `FramePosition` (postcard), list of records (postcard)
//! ```
//!
//! A file is replaced by writing and fsyncing `NAME.tmp`, and renaming it. `log`, `snapshot` and
//! `synced` are created at the first start, so that a missing one is detected as damage.
//!
//! # Damage or a torn write
//!
//! A file is read up to its first invalid frame. If that frame is known to have been fsynced, the
//! file is damaged, and the node must not start: it would forget a vote or an entry that it has
//! acknowledged. Otherwise a crash interrupted the write, which was never acknowledged.
//!
//! The file `synced` records which frames have been fsynced. It is written after each fsync of the
//! log and before the acknowledgement, but is fsynced only while the log is idle, so it costs
//! neither a second fsync nor a second page per write. Power loss can leave it out of date, so each
//! frame also records the last frame that was fsynced before it.

use crate::disk::{File, RaftDisk};
use crate::types::{decode, encode, lock};
use fairlock_engine::journal::FrameScan;
use fairlock_engine::journal::format::{decode_frame, encode_frame};
use fairlock_engine::locks::Histogram;
use fairlock_engine::version;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::sync::{Arc, Mutex, OnceLock};
use std::{io, slice};
use tokio::time::Instant;

pub(crate) const LOG: &str = "log";
pub(crate) const SNAPSHOT: &str = "snapshot";
pub(crate) const SYNCED: &str = "synced";
const REFUSED: &str = "refused";

/// The kind of file that the header names.
const KIND: &str = "raft";
/// A file that is being replaced is written in pieces of about this size.
const BUFFER_BYTES: usize = 256 << 10;

/// The start of each frame's body.
#[derive(Serialize, Deserialize)]
struct FramePosition {
    /// Frames are numbered consecutively. The log's numbers continue when it is replaced.
    number: u64,
    /// The last frame that was fsynced before this one became part of the file.
    synced: u64,
}

/// A frame with a valid checksum, whose records are still encoded.
struct Frame<'a> {
    position: FramePosition,
    records: &'a [u8],
}

/// The files in a replica's directory. All methods that access them block.
pub(crate) struct Files {
    pub(crate) disk: Arc<dyn RaftDisk>,
    /// The first write error.
    failure: OnceLock<String>,
    fsync_times: Mutex<Histogram>,
}

impl Files {
    pub(crate) fn new(disk: Arc<dyn RaftDisk>) -> Self {
        Self {
            disk,
            failure: OnceLock::new(),
            fsync_times: Mutex::default(),
        }
    }

    /// Returns the durations of the appends to the log, including their fsyncs.
    pub(crate) fn fsync_times(&self) -> Histogram {
        lock(&self.fsync_times).clone()
    }

    /// Returns the write error that stopped the replica, if any, and otherwise `error`. Openraft
    /// reports a write error as debug text, or only by its consequences.
    pub(crate) fn root_cause(&self, error: io::Error) -> io::Error {
        match self.failure.get() {
            Some(text) => io::Error::other(text.clone()),
            None => error,
        }
    }

    /// Passes the log's records to `visit`, and writes nothing.
    pub(crate) fn read_log<T: DeserializeOwned>(&self, visit: impl FnMut(T)) -> io::Result<()> {
        let log = self.read(LOG)?;
        let synced_file = self.read(SYNCED)?;

        let log = log.ok_or_else(|| missing(LOG))?;
        let (_, torn_bytes) = parse_log(&log, synced_file.as_deref(), visit)?;
        if synced_file.is_none() {
            return Err(missing(SYNCED));
        }

        warn_if_torn(torn_bytes);
        Ok(())
    }

    /// Passes the log's records to `visit`, and returns the number of the next frame.
    ///
    /// At the first start, this creates [`LOG`], [`SNAPSHOT`] and [`SYNCED`], with `first` as the
    /// log's only record.
    pub(crate) fn read_or_create_log<T: Serialize + DeserializeOwned>(
        &self,
        first: T,
        visit: impl FnMut(T),
    ) -> io::Result<u64> {
        let mut log = self.read(LOG)?;
        let synced_file = self.read(SYNCED)?;

        // The log is created before the other files. If one of those exists, a missing log has been
        // lost, and must be reported instead of created.
        if log.is_none() && synced_file.is_none() && self.read(SNAPSHOT)?.is_none() {
            self.replace(LOG, 0, &[first])?;
            log = self.read(LOG)?;
        }

        let log = log.ok_or_else(|| missing(LOG))?;
        let (last, torn_bytes) = parse_log(&log, synced_file.as_deref(), visit)?;

        // At every start, `RaftLogWriter::new` replaces the log with higher-numbered frames. A log
        // that ends at frame 0 was therefore created just now, or by a start that was
        // interrupted, and the other files may not exist yet.
        let is_new = last == 0;
        if is_new {
            self.write_snapshot::<()>(&[])?;
            self.replace(SYNCED, 0, &[last.to_le_bytes()])?;
        } else if synced_file.is_none() {
            return Err(missing(SYNCED));
        }

        warn_if_torn(torn_bytes);
        Ok(last + 1)
    }

    pub(crate) fn read_snapshot<T: DeserializeOwned>(
        &self,
        visit: impl FnMut(T),
    ) -> io::Result<()> {
        let bytes = self.read(SNAPSHOT)?.ok_or_else(|| missing(SNAPSHOT))?;
        parse_whole(SNAPSHOT, &bytes, visit)
    }

    pub(crate) fn write_snapshot<T: Serialize>(&self, records: &[T]) -> io::Result<()> {
        self.replace(SNAPSHOT, 0, records)?;
        Ok(())
    }

    /// Returns the reason why this node must never start, if one is stored.
    pub(crate) fn read_refusal(&self) -> io::Result<Option<String>> {
        let mut reason = None;
        if let Some(bytes) = self.read(REFUSED)? {
            parse_whole(REFUSED, &bytes, |text| reason = Some(text))?;
        }
        Ok(reason)
    }

    pub(crate) fn write_refusal(&self, reason: &str) -> io::Result<()> {
        self.replace(REFUSED, 0, &[reason])?;
        Ok(())
    }

    /// Returns the contents of a file, or `None` if it does not exist.
    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        match self.disk.read(name) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => {
                let text = format!("cannot read `{name}`: {error}");
                Err(io::Error::new(error.kind(), text))
            }
        }
    }

    /// Replaces a file atomically, with one frame for each record, numbered from `first`. Returns
    /// the file and the number of its last frame.
    fn replace<T: Serialize>(
        &self,
        name: &str,
        first: u64,
        records: &[T],
    ) -> io::Result<(Box<dyn File>, u64)> {
        let mut frames: Vec<_> = records.iter().map(slice::from_ref).collect();
        if frames.is_empty() {
            // A file without frames would look truncated, so write one frame without records.
            frames.push(&[]);
        }

        // The file gets its name only after its fsync, so every frame can record the last frame as
        // fsynced. `parse` then detects a truncation at any frame.
        let synced = first + frames.len() as u64 - 1;

        self.write(name, || {
            let temporary = temporary(name);
            let mut file = self.disk.create(&temporary)?;

            let mut buffer = version::header(KIND).into_bytes();
            for (number, records) in (first..).zip(frames) {
                push_frame(FramePosition { number, synced }, records, &mut buffer);
                if buffer.len() >= BUFFER_BYTES || number == synced {
                    file.append(&buffer)?;
                    buffer.clear();
                }
            }

            file.sync()?;
            self.disk.rename(&temporary, name)?;
            // Otherwise power loss could restore the old file after appends to the new one.
            self.disk.sync_directory()?;

            Ok((file, synced))
        })
    }

    /// Runs operations that write the file `name`. If they fail, adds the name to the error, and
    /// keeps the first such error for [`Self::root_cause`].
    fn write<T>(&self, name: &str, operations: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        operations().map_err(|error| {
            let text = format!("cannot write `{name}`: {error}");
            self.failure.get_or_init(|| text.clone());
            io::Error::new(error.kind(), text)
        })
    }
}

/// Writes the log. Each write is fsynced. The writer must not be used after an error.
pub(crate) struct RaftLogWriter {
    pub(crate) files: Arc<Files>,
    log: Box<dyn File>,
    synced_file: Box<dyn File>,
    /// The number of the log's last frame.
    last: u64,
}

impl RaftLogWriter {
    /// Replaces the log with the `records` that were read from it, in frames numbered from `next`.
    ///
    /// This drops a torn write. It also makes the records durable: they may have been read from the
    /// page cache, even after a failed fsync.
    pub(crate) fn new<T: Serialize>(
        files: Arc<Files>,
        next: u64,
        records: &[T],
    ) -> io::Result<Self> {
        // An unfinished snapshot may have filled the disk, so delete it before writing. Usually
        // there is none, so an error is ignored.
        let _ = files.disk.remove(&temporary(SNAPSHOT));

        let (log, last) = files.replace(LOG, next, records)?;
        let (synced_file, _) = files.replace(SYNCED, 0, &[last.to_le_bytes()])?;

        Ok(Self {
            files,
            log,
            synced_file,
            last,
        })
    }

    /// Appends the records as one frame, so that a crash keeps all of them or none.
    pub(crate) fn append<T: Serialize>(&mut self, records: &[T]) -> io::Result<()> {
        let number = self.last + 1;
        let position = FramePosition {
            number,
            synced: self.last,
        };
        let mut frame = Vec::new();
        push_frame(position, records, &mut frame);

        let start = Instant::now();
        self.files.write(LOG, || {
            self.log.append(&frame)?;
            self.log.sync()
        })?;
        lock(&self.files.fsync_times).record(start.elapsed().as_micros() as u64);

        self.record_synced(number)
    }

    /// Replaces the whole log with `records`.
    pub(crate) fn replace<T: Serialize>(&mut self, records: &[T]) -> io::Result<()> {
        let (log, last) = self.files.replace(LOG, self.last + 1, records)?;
        self.log = log;
        self.record_synced(last)
    }

    /// Rewrites and fsyncs the file [`SYNCED`], so that the caller can time the disk. No file
    /// changes or grows. The write is needed because an fsync of a clean file may skip the disk.
    ///
    /// The writer remains usable after an error, because that file may always be out of date.
    pub(crate) fn check_disk(&mut self) -> io::Result<()> {
        self.synced_file.overwrite(&self.synced_contents())?;
        self.synced_file.sync()
    }

    /// Makes `last` the log's last frame, and records in the file [`SYNCED`] that it is durable.
    fn record_synced(&mut self, last: u64) -> io::Result<()> {
        self.last = last;
        let bytes = self.synced_contents();
        self.files
            .write(SYNCED, || self.synced_file.overwrite(&bytes))
    }

    /// Builds the same single frame as [`Files::replace`]. The number has a fixed width, so the file
    /// [`SYNCED`] keeps its length and can be overwritten in place.
    fn synced_contents(&self) -> Vec<u8> {
        let position = FramePosition {
            number: 0,
            synced: 0,
        };
        let mut bytes = version::header(KIND).into_bytes();
        push_frame(position, &[self.last.to_le_bytes()], &mut bytes);
        bytes
    }
}

fn temporary(name: &str) -> String {
    format!("{name}.tmp")
}

fn push_frame<T: Serialize>(position: FramePosition, records: &[T], out: &mut Vec<u8>) {
    encode_frame(&encode(&position), &encode(&records), out);
}

/// Returns the frame at the start of `bytes`, and the rest.
fn split_frame(bytes: &[u8]) -> Option<(Frame<'_>, &[u8])> {
    let (body, rest) = decode_frame(bytes).ok()?;
    let (position, records) = postcard::take_from_bytes(body).ok()?;
    Some((Frame { position, records }, rest))
}

fn position_of(body: &[u8]) -> Option<FramePosition> {
    postcard::from_bytes(body).ok()
}

/// Passes a file's records to `visit`. Returns the number of its last valid frame, and the length
/// of the torn write that follows it.
///
/// `synced` is the last frame that the caller knows to have been fsynced. The file is damaged if it
/// lacks that frame, or a frame that its other frames record as fsynced.
fn parse<T: DeserializeOwned>(
    name: &str,
    bytes: &[u8],
    mut synced: u64,
    mut visit: impl FnMut(T),
) -> io::Result<(u64, usize)> {
    let unsupported = |error| io::Error::other(format!("`{name}` has an {error}"));
    let frames = version::strip_header(KIND, bytes).map_err(unsupported)?;
    let mut rest = frames.ok_or_else(|| damaged(name, "has an invalid header"))?;

    let mut last = None;
    while let Some((Frame { position, records }, next)) = split_frame(rest)
        && last.is_none_or(|last| position.number == last + 1)
    {
        // The checksum is valid, so records that cannot be decoded are never a torn write.
        let records: Vec<T> = decode(records).map_err(|_| damaged_at(name, bytes, rest.len()))?;
        records.into_iter().for_each(&mut visit);

        last = Some(position.number);
        synced = synced.max(position.synced);
        rest = next;
    }

    let last = match last {
        Some(last) if last >= synced => last,
        _ => return Err(damaged_at(name, bytes, rest.len())),
    };

    // If a later frame shows that the invalid one had been fsynced, this is damage and not a torn
    // write.
    let number_of = |body: &[u8]| Some(position_of(body)?.number);
    let was_synced = FrameScan::new(rest, Some(last), number_of)
        .filter_map(|(_, body)| position_of(body))
        .any(|later| later.synced > last);
    if was_synced {
        return Err(damaged_at(name, bytes, rest.len()));
    }

    Ok((last, rest.len()))
}

/// Calls [`parse`] on the log, with the frame number from the file [`SYNCED`] if that exists.
fn parse_log<T: DeserializeOwned>(
    log: &[u8],
    synced_file: Option<&[u8]>,
    visit: impl FnMut(T),
) -> io::Result<(u64, usize)> {
    let mut last_synced = 0;
    if let Some(bytes) = synced_file {
        parse_whole(SYNCED, bytes, |number| {
            last_synced = u64::from_le_bytes(number)
        })?;
    }

    parse(LOG, log, last_synced, visit)
}

fn warn_if_torn(torn_bytes: usize) {
    if torn_bytes > 0 {
        tracing::warn!(
            bytes = torn_bytes,
            "discarding a torn write at the end of the Raft log"
        );
    }
}

/// Parses a file that is never appended to, and so cannot end in a torn write.
fn parse_whole<T: DeserializeOwned>(
    name: &str,
    bytes: &[u8],
    visit: impl FnMut(T),
) -> io::Result<()> {
    let (_, remaining) = parse(name, bytes, 0, visit)?;
    if remaining > 0 {
        return Err(damaged_at(name, bytes, remaining));
    }
    Ok(())
}

fn missing(name: &str) -> io::Error {
    damaged(name, "is missing")
}

/// Returns the error for a file whose last `remaining` bytes are invalid.
fn damaged_at(name: &str, bytes: &[u8], remaining: usize) -> io::Error {
    let offset = bytes.len() - remaining;
    damaged(name, &format!("is damaged or truncated at byte {offset}"))
}

/// Returns the error for an unusable file, with advice for the operator.
pub(crate) fn damaged(name: &str, problem: &str) -> io::Error {
    let text = format!(
        "`{name}` {problem}; if the other nodes have a quorum, start this node with an empty data \
         directory and run `fairlock member add`, or else run `fairlock recover` on one of them"
    );
    io::Error::new(io::ErrorKind::InvalidData, text)
}
