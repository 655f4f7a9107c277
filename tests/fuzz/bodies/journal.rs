//! Recovery either rejects its input or yields a consistent table, and never panics.
//!
//! The input is a segment, optionally followed by a snapshot.

use fairlock_engine::journal::{FileContents, FileId, JournalConfig, recover};
use fairlock_engine::locks::{Engine, EngineConfig};
use fairlock_engine::time::{Now, Time};

const FILE_MAGIC: &[u8] = b"fairlock journal";
const FRAME_MARKER: &[u8] = &[0xFA, 0x1C, 0x10, 0xC5];

/// A frame's header consists of the marker, the length and the checksum, with four bytes each.
const CHECKSUM_OFFSET: usize = 8;
const HEADER_BYTES: usize = 12;

/// Returns the number of recovered locks, or `None` if the files were rejected.
pub(crate) fn check(data: &[u8]) -> Option<usize> {
    let mut repaired = data.to_vec();
    for offset in 0..data.len() {
        repair_checksum(&mut repaired[offset..]);
    }

    check_files(&repaired);
    check_files(data)
}

/// If `frame` starts with a complete frame, corrects its checksum. This lets mutated frames reach
/// the decoders.
fn repair_checksum(frame: &mut [u8]) -> Option<()> {
    let len = u32::from_le_bytes(*frame.strip_prefix(FRAME_MARKER)?.first_chunk()?);
    let checksum = crc32fast::hash(frame.get(HEADER_BYTES..)?.get(..len as usize)?);
    frame[CHECKSUM_OFFSET..HEADER_BYTES].copy_from_slice(&checksum.to_le_bytes());
    Some(())
}

fn check_files(data: &[u8]) -> Option<usize> {
    let split = (1..data.len()).find(|&offset| data[offset..].starts_with(FILE_MAGIC));
    let (segment, snapshot) = data.split_at(split.unwrap_or(data.len()));
    let mut files = FileContents::from([(FileId::Segment(1), segment.to_vec())]);
    if !snapshot.is_empty() {
        files.insert(FileId::Snapshot(1), snapshot.to_vec());
    }

    let now = Now {
        time: Time(1 << 40),
        wall: 0,
    };
    let recovered = recover(JournalConfig::default(), now, &files).ok()?;

    let mut engine = Engine::new(EngineConfig::default(), 1);
    engine.install(recovered.table);
    engine.check_invariants();
    Some(engine.table().held())
}
