//! The on-disk format.
//!
//! # Files
//!
//! ```text
//! term                     the highest term that this node may have used
//! journal/N.log            segment: consecutive log entries
//! journal/N.snapshot.tmp   the lock table in chunks, taken while segment N was being written
//! journal/N.snapshot       the same, renamed once it and the entries it overlaps were fsynced
//! journal/N.discarded      marks all files up to N as invalid until they have been removed
//! ```
//!
//! Every start, compaction and table replacement opens a segment and a snapshot with the next
//! number. Older files are removed after that snapshot is renamed. Files are only appended to.
//!
//! The state is the newest complete snapshot (or an empty table), followed by its segment and by
//! each later segment that starts at the position reached so far. A complete `.tmp` file counts, so
//! surviving SIGKILL never depends on an fsync. A start that recovers such a file and finds older
//! ones fsyncs it and removes them before it writes its own, so that interrupted starts do not
//! accumulate snapshots.
//!
//! # Segments and snapshots
//!
//! ```text
//! file  = "fairlock journal, version 1\n", Header frame, Entry or Chunk frames
//! frame = FA 1C 10 C5, length of body (u32 LE), CRC-32 of body (u32 LE), body
//! body  = `JournalFrame` (postcard), payload
//! ```
//!
//! A segment ends at its first invalid frame if a crash can explain it: either no valid frame
//! follows (a torn write), or a zeroed sector precedes the next one (sectors written out of order
//! before power loss). Anything else is corruption, and so is the absence of an entry that a later
//! frame reports as fsynced. [`FrameScan`] finds the frames that follow.
//!
//! # Term file
//!
//! Three lines of text: `fairlock term file, version 1`, `term N`, and `check` with the CRC-32 of
//! the first two in hexadecimal. It is replaced by renaming `term.tmp`, or overwritten in place if
//! the disk has no room for that file. A node that has never been active stores term 0.

use super::scan::FrameScan;
use crate::log::Position;
use crate::version::{self, UnsupportedFormat};
use serde::{Deserialize, Serialize};

const JOURNAL_KIND: &str = "journal";
const TERM_KIND: &str = "term file";

const FRAME_MARKER: [u8; 4] = [0xFA, 0x1C, 0x10, 0xC5];
const FRAME_LENGTH_OFFSET: usize = 4;
const FRAME_CHECKSUM_OFFSET: usize = 8;
pub(super) const FRAME_HEADER_BYTES: usize = 12;

/// The smallest unit that a disk writes atomically.
pub(super) const SECTOR_BYTES: usize = 512;

/// Describes the payload of a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum JournalFrame {
    /// The payload is the name of the node, or empty if it has no peers.
    Header {
        /// The position that precedes the segment with this file's number.
        base: Position,
    },
    /// The payload is that of a log entry.
    Entry {
        /// The entry's position.
        position: Position,
        /// The wall clock when the frame was written, as in [`Now`](crate::time::Now).
        wall: u32,
        /// An index that was already safe from power loss at that time.
        synced: u64,
    },
    /// The payload is a snapshot chunk.
    Chunk {
        /// The log index at which the chunk was taken.
        index: u64,
        /// The wall clock at that time.
        wall: u32,
    },
}

impl JournalFrame {
    /// Appends the frame with its payload to `out`.
    pub fn encode(&self, payload: &[u8], out: &mut Vec<u8>) {
        let mut buffer = [0; 64];
        let fields = postcard::to_slice(self, &mut buffer).expect("the fields fit in 64 bytes");
        encode_frame(fields, payload, out);
    }

    /// Returns the frame at the start of `bytes`, its payload and the remaining bytes.
    fn decode(bytes: &[u8]) -> Option<(Self, &[u8], &[u8])> {
        let (body, rest) = decode_frame(bytes).ok()?;
        let (frame, payload) = postcard::take_from_bytes(body).ok()?;
        Some((frame, payload, rest))
    }

    /// Returns the index of the last entry up to this frame of a segment.
    fn index(self) -> Option<u64> {
        match self {
            Self::Header { base: position } | Self::Entry { position, .. } => Some(position.index),
            Self::Chunk { .. } => None,
        }
    }
}

/// The reason why bytes do not start with a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FrameError {
    /// At least this many more bytes are needed.
    Incomplete(usize),
    /// The marker or the checksum is wrong.
    Invalid,
}

/// Appends a frame whose body is `fields` followed by `payload`. Raft mode uses the same frames in
/// its files and between peers.
///
/// # Panics
///
/// Panics if the body has 4 GiB or more.
pub fn encode_frame(fields: &[u8], payload: &[u8], out: &mut Vec<u8>) {
    let len = u32::try_from(fields.len() + payload.len()).expect("a frame is smaller than 4 GiB");
    let mut checksum = crc32fast::Hasher::new();
    checksum.update(fields);
    checksum.update(payload);

    out.reserve(FRAME_HEADER_BYTES + len as usize);
    out.extend_from_slice(&FRAME_MARKER);
    out.extend_from_slice(&len.to_le_bytes());
    out.extend_from_slice(&checksum.finalize().to_le_bytes());
    out.extend_from_slice(fields);
    out.extend_from_slice(payload);
}

/// Returns the body of the frame at the start of `bytes`, and the remaining bytes.
///
/// # Errors
///
/// The frame is incomplete or damaged.
pub fn decode_frame(bytes: &[u8]) -> Result<(&[u8], &[u8]), FrameError> {
    let (header, rest) = split_exact(bytes, FRAME_HEADER_BYTES)?;
    if !header.starts_with(&FRAME_MARKER) {
        return Err(FrameError::Invalid);
    }
    let len = read_u32(header, FRAME_LENGTH_OFFSET);
    let checksum = read_u32(header, FRAME_CHECKSUM_OFFSET);

    let (body, rest) = split_exact(rest, len as usize)?;
    if crc32fast::hash(body) != checksum {
        return Err(FrameError::Invalid);
    }
    Ok((body, rest))
}

/// Returns the size that the frame at the start of `bytes` claims to have, whether or not it is
/// valid. Returns `None` if no header starts there.
pub(super) fn declared_frame_len(bytes: &[u8]) -> Option<usize> {
    let header = bytes.get(..FRAME_HEADER_BYTES)?;
    let body_len = read_u32(header, FRAME_LENGTH_OFFSET) as usize;
    header
        .starts_with(&FRAME_MARKER)
        .then_some(body_len.saturating_add(FRAME_HEADER_BYTES))
}

/// Splits off the first `len` bytes, or reports how many are missing.
fn split_exact(bytes: &[u8], len: usize) -> Result<(&[u8], &[u8]), FrameError> {
    bytes
        .split_at_checked(len)
        .ok_or_else(|| FrameError::Incomplete(len - bytes.len()))
}

fn read_u32(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(std::array::from_fn(|i| bytes[offset + i]))
}

/// The reason why a file cannot be used.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FormatError {
    /// The file does not start with a valid header.
    #[error("invalid journal header")]
    InvalidHeader,
    /// The file has an older or newer format.
    #[error(transparent)]
    Unsupported(#[from] UnsupportedFormat),
    /// The file belongs to another node. The fields are the file's owner, and this node if it has
    /// peers.
    #[error("written by {}, but this node is {}", .0, .1.as_deref().unwrap_or("without `peers`"))]
    OtherNode(String, Option<String>),
    /// The file is damaged at this offset.
    #[error("corrupt record at byte {0}: {1}")]
    Corrupt(usize, &'static str),
    /// A snapshot's segment does not exist.
    #[error("file is missing")]
    Missing,
    /// The term file is damaged.
    #[error("{0}")]
    InvalidTerm(&'static str),
}

/// Returns the first bytes of a segment or snapshot.
pub fn encode_header(node: Option<&str>, base: Position) -> Vec<u8> {
    let mut out = version::header(JOURNAL_KIND).into_bytes();
    JournalFrame::Header { base }.encode(node.unwrap_or_default().as_bytes(), &mut out);
    out
}

/// Iterates over the frames of a file, with their offsets and payloads, until one is invalid.
#[derive(Clone)]
pub(super) struct Reader<'a> {
    bytes: &'a [u8],
    offset: usize,
    /// The index of the last entry that was read, or else of the header's base.
    index: Option<u64>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self {
            bytes,
            offset: 0,
            index: None,
        }
    }

    pub(super) fn offset(&self) -> usize {
        self.offset
    }

    pub(super) fn remaining(&self) -> &'a [u8] {
        &self.bytes[self.offset..]
    }

    /// Validates the header and returns the base position.
    pub(super) fn read_header(&mut self, node: Option<&str>) -> Result<Position, FormatError> {
        let Some(frames) = version::strip_header(JOURNAL_KIND, self.bytes)? else {
            return Err(FormatError::InvalidHeader);
        };
        self.offset = self.bytes.len() - frames.len();

        let Some((_, JournalFrame::Header { base }, owner)) = self.next() else {
            return Err(FormatError::InvalidHeader);
        };

        // A node without peers writes an empty owner. Any node accepts that, so that a single node
        // keeps its locks when it becomes a member of a cluster.
        if owner.is_empty() || Some(owner) == node.map(str::as_bytes) {
            return Ok(base);
        }
        Err(FormatError::OtherNode(
            String::from_utf8_lossy(owner).into_owned(),
            node.map(str::to_owned),
        ))
    }

    /// Returns the valid frames in the rest of the file, skipping invalid data.
    pub(super) fn later_frames(&self) -> impl Iterator<Item = (usize, JournalFrame)> {
        let index_of = |body: &[u8]| {
            postcard::from_bytes(body)
                .ok()
                .and_then(JournalFrame::index)
        };
        let scan = FrameScan::new(self.remaining(), self.index, index_of);
        scan.filter_map(|(offset, body)| {
            let frame = postcard::from_bytes(body).ok()?;
            Some((self.offset + offset, frame))
        })
    }

    /// Returns whether a crash can explain the invalid data at which reading stopped.
    pub(super) fn is_torn(&self) -> bool {
        // A frame of an unknown type has a valid checksum, so it was written completely. An empty
        // body does not count, because a marker followed by zeros also passes the check.
        if decode_frame(self.remaining()).is_ok_and(|(body, _)| !body.is_empty()) {
            return false;
        }

        let Some((next_valid, _)) = self.later_frames().next() else {
            return true;
        };

        // Look for a zeroed sector between the invalid data and the next valid frame. The first
        // sector may start with valid frames from an earlier write, so only the rest of it must be
        // zero.
        let first_end = (self.offset + 1).next_multiple_of(SECTOR_BYTES);
        (first_end..=next_valid).step_by(SECTOR_BYTES).any(|end| {
            let start = self.offset.max(end - SECTOR_BYTES);
            self.bytes[start..end].iter().all(|byte| *byte == 0)
        })
    }
}

impl<'a> Iterator for Reader<'a> {
    type Item = (usize, JournalFrame, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        let (frame, payload, rest) = JournalFrame::decode(self.remaining())?;
        let offset = self.offset;
        self.offset = self.bytes.len() - rest.len();
        self.index = frame.index();
        Some((offset, frame, payload))
    }
}

/// Returns the contents of a term file.
pub(super) fn encode_term(term: u32) -> Vec<u8> {
    seal_term(version::header(TERM_KIND).as_bytes(), term)
}

/// Returns `header`, the line of the term, and the line with the checksum of both.
fn seal_term(header: &[u8], term: u32) -> Vec<u8> {
    let text = [header, format!("term {term}\n").as_bytes()].concat();
    let check = format!("check {:08x}\n", crc32fast::hash(&text));
    [text, check.into_bytes()].concat()
}

/// Returns the term in a term file.
pub(super) fn decode_term(bytes: &[u8]) -> Result<u32, FormatError> {
    let invalid = FormatError::InvalidTerm;
    if bytes.is_empty() {
        return Err(invalid("file is empty"));
    }

    let body = version::strip_header(TERM_KIND, bytes)?.ok_or(invalid("invalid header"))?;
    let text = str::from_utf8(body).map_err(|_| invalid("invalid UTF-8"))?;
    let (line, _) = text.split_once('\n').ok_or(invalid("file is truncated"))?;
    let term = line
        .strip_prefix("term ")
        .and_then(|digits| digits.parse().ok())
        .ok_or(invalid("term is not a number"))?;

    // Encoding the term again verifies the checksum, and rejects any other difference.
    let header = &bytes[..bytes.len() - body.len()];
    if seal_term(header, term) != bytes {
        return Err(invalid("checksum mismatch"));
    }
    Ok(term)
}
