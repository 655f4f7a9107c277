//! Recovery either rejects its input or yields a consistent table, and never panics.
//!
//! The input is a segment, optionally followed by a snapshot.

use fairlock_engine::journal::{FileContents, FileId, JournalConfig, recover};
use fairlock_engine::locks::{Engine, EngineConfig};
use fairlock_engine::time::{Now, Time};

const FILE_MAGIC: &[u8] = b"fairlock journal";
const FRAME_MARKER: &[u8] = &[0xFA, 0x1C, 0x10, 0xC5];

/// A frame's header consists of the marker, the length and the checksum, with four bytes each.
const LENGTH_OFFSET: usize = 4;
const CHECKSUM_OFFSET: usize = 8;
const HEADER_BYTES: usize = 12;

/// The number in the names of both the segment and the snapshot.
const FILE_NUMBER: u64 = 1;

/// Any seed will do. It is fixed so that a failure can be reproduced.
const ENGINE_SEED: u64 = 1;

/// The time of the recovery. It is arbitrary, but far from zero, as on a machine that has been up
/// for days.
const NOW: Now = Now {
    time: Time(1 << 40),
    wall: 0,
};

/// Recovers `data` with repaired checksums, and as it is. Returns the number of locks from the
/// latter, or `None` if its files were rejected.
pub(crate) fn check(data: &[u8]) -> Option<usize> {
    check_recovery(&with_repaired_checksums(data));
    check_recovery(data)
}

/// Corrects the checksum of each complete frame. This lets mutated frames reach the decoders.
fn with_repaired_checksums(data: &[u8]) -> Vec<u8> {
    let mut repaired = data.to_vec();
    for offset in 0..data.len() {
        let frame = &mut repaired[offset..];
        if let Some(checksum) = payload(frame).map(crc32fast::hash) {
            frame[CHECKSUM_OFFSET..HEADER_BYTES].copy_from_slice(&checksum.to_le_bytes());
        }
    }
    repaired
}

/// Returns the payload of the frame at the start of `data`, if there is a complete one.
fn payload(data: &[u8]) -> Option<&[u8]> {
    let (header, rest) = data.split_at_checked(HEADER_BYTES)?;
    if !header.starts_with(FRAME_MARKER) {
        return None;
    }

    let length = u32::from_le_bytes(*header[LENGTH_OFFSET..].first_chunk()?);
    rest.get(..length as usize)
}

/// Splits `data` into a segment and a snapshot, which starts at the next file magic.
fn split_files(data: &[u8]) -> FileContents {
    let split = (1..data.len()).find(|&offset| data[offset..].starts_with(FILE_MAGIC));
    let (segment, snapshot) = data.split_at(split.unwrap_or(data.len()));

    let mut files = FileContents::from([(FileId::Segment(FILE_NUMBER), segment.to_vec())]);
    if !snapshot.is_empty() {
        files.insert(FileId::Snapshot(FILE_NUMBER), snapshot.to_vec());
    }
    files
}

/// Checks the recovered table and returns its number of locks, unless the files are rejected.
fn check_recovery(data: &[u8]) -> Option<usize> {
    let files = split_files(data);
    let recovered = recover(JournalConfig::default(), NOW, &files).ok()?;

    let mut engine = Engine::new(EngineConfig::default(), ENGINE_SEED);
    engine.install(recovered.table);
    engine.check_invariants();
    Some(engine.table().held())
}
