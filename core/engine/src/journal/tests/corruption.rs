//! Recovery from damaged and foreign files.

use super::*;
use crate::journal::format::{JournalFrame, SECTOR_BYTES};

const SEGMENT: FileId = FileId::Segment(1);
const SNAPSHOT: FileId = FileId::Snapshot(1);

/// The number of entries in a segment. It is small, because some tests damage every byte in turn.
const ENTRIES: u32 = 8;

/// Returns a node with `entries` after its snapshot, and the position at each segment length.
fn populate(durability: Durability, entries: u32) -> (Harness, BTreeMap<usize, Position>) {
    let mut node = Harness::with_keys(durability, HELD_KEYS);
    // The term is arbitrary. It adds a term file to the files that the tests damage.
    node.journal.persist_term(18_000_000);

    let mut ends = BTreeMap::from([(node.disk.files()[&SEGMENT].len(), node.position)]);
    for key in 0..entries {
        node.toggle(key);
        node.settle();
        ends.insert(node.disk.files()[&SEGMENT].len(), node.position);
    }
    (node, ends)
}

/// Recovers from a copy of the node's files after `edit`. An error must name the edited file.
fn recover_edited(
    node: &Harness,
    file: FileId,
    edit: impl FnOnce(&mut Vec<u8>),
) -> Result<Position, RecoveryError> {
    let mut files = node.disk.files();
    edit(files.get_mut(&file).unwrap());
    node.recover(&files)
        .inspect_err(|error| assert_eq!(error.file, file))
}

#[test]
fn truncation_is_tolerated_only_after_the_snapshot() {
    let (node, ends) = populate(Durability::Write, ENTRIES);
    for (file, bytes) in node.disk.files() {
        for len in 0..bytes.len() {
            // A truncated segment recovers its last complete entry. Other files must be whole.
            let last_complete = ends
                .range(..=len)
                .next_back()
                .map(|(_, position)| *position);
            let expected = last_complete.filter(|_| file == SEGMENT);

            let result = recover_edited(&node, file, |bytes| bytes.truncate(len));
            assert_eq!(result.ok(), expected, "{file} at {len}");
        }
    }
}

/// Damage to the last frame is indistinguishable from a torn write.
#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn bit_flip_is_tolerated_only_in_the_last_frame() {
    let (node, ends) = populate(Durability::Write, ENTRIES);

    // The last frame starts where the entry before it ends.
    let (last_frame, previous) = ends.into_iter().nth_back(1).unwrap();

    for (file, bytes) in node.disk.files() {
        for bit in 0..bytes.len() * 8 {
            let byte = bit / 8;
            let is_in_last_frame = file == SEGMENT && byte >= last_frame;
            let expected = is_in_last_frame.then_some(previous);

            let result = recover_edited(&node, file, |bytes| bytes[byte] ^= 1 << (bit % 8));
            assert_eq!(result.ok(), expected, "{file} at bit {bit}");
        }
    }
}

#[test]
fn error_names_file_and_offset() {
    const FRAME_HEADER_BYTES: usize = 12;

    // Damage the body of a frame in the middle of the segment.
    let (node, ends) = populate(Durability::Write, ENTRIES);
    let offset = *ends.keys().nth(ends.len() / 2).unwrap();
    let body = offset + FRAME_HEADER_BYTES;
    let error = recover_edited(&node, SEGMENT, |bytes| bytes[body] ^= 1).unwrap_err();

    let reason = "invalid data followed by valid records";
    assert_eq!(
        error.to_string(),
        format!("0000000001.log: corrupt record at byte {offset}: {reason}")
    );
}

/// After a power loss, a file can have its new length without its new data.
#[test]
fn trailing_zeros_are_ignored() {
    let (node, _) = populate(Durability::Write, ENTRIES);
    let zeros = [0; 10 * SECTOR_BYTES];
    let result = recover_edited(&node, SEGMENT, |bytes| bytes.extend(zeros));
    assert_eq!(result, Ok(node.position));
}

#[test]
fn zeroed_sector_is_tolerated_only_if_unsynced() {
    /// The frames of this many entries extend well beyond the second sector.
    const MANY_ENTRIES: u32 = 40;

    let erase_second_sector = |bytes: &mut Vec<u8>| bytes[SECTOR_BYTES..2 * SECTOR_BYTES].fill(0);

    // Without fsyncs, a power loss can leave such a hole. The log then ends before it.
    let (node, ends) = populate(Durability::Write, MANY_ENTRIES);
    let (_, &before_hole) = ends.range(..=SECTOR_BYTES).next_back().unwrap();
    let result = recover_edited(&node, SEGMENT, erase_second_sector);
    assert_eq!(result, Ok(before_hole));

    // With fsyncs, the later frames show that the missing ones were durable.
    let (node, _) = populate(Durability::Fsync, MANY_ENTRIES);
    let error = recover_edited(&node, SEGMENT, erase_second_sector).unwrap_err();
    assert!(error.to_string().ends_with("fsynced records are missing"));
}

#[test]
fn missing_file_is_rejected() {
    let mut node = Harness::with_keys(Durability::Write, HELD_KEYS);
    // The restart writes a second snapshot and segment.
    node.restart();
    node.settle();
    node.promote();
    node.settle();

    // Without its snapshot, the segment shows that earlier entries were lost.
    for (file, problem) in [
        (FileId::Segment(2), "file is missing"),
        (FileId::Snapshot(2), "fsynced records are missing"),
    ] {
        let mut files = node.disk.files();
        files.remove(&file).unwrap();
        let error = node.recover(&files).unwrap_err();
        assert_eq!(error.file, FileId::Segment(2));
        assert!(error.to_string().ends_with(problem), "{error}");
    }
}

#[test]
fn other_version_is_rejected() {
    /// Beyond `version::FORMATS`, the range that this release reads.
    const VERSION: u32 = 9;

    let node = Harness::with_keys(Durability::Write, 1);
    for file in [SEGMENT, SNAPSHOT] {
        let result = recover_edited(&node, file, |bytes| {
            *bytes = format!("fairlock journal, version {VERSION}\n").into_bytes()
        });
        assert_eq!(
            result.unwrap_err().problem,
            FormatError::Unsupported(crate::version::UnsupportedFormat(VERSION))
        );
    }
}

/// The checksum shows that the frame is complete, so dropping it would lose a written record.
#[test]
fn unknown_frame_is_not_a_torn_write() {
    let node = Harness::with_keys(Durability::Write, 1);
    let unknown_type = 99;
    let result = recover_edited(&node, SEGMENT, |bytes| {
        format::encode_frame(&[unknown_type], b"newer", bytes)
    });
    let error = result.unwrap_err().to_string();
    assert!(error.contains("unknown frame type"), "{error}");
}

#[test]
fn other_node_is_rejected() {
    let mut node = Harness::with_keys(Durability::Write, 1);

    // The restart stores the node's name in the new files.
    node.config.node = Some("a:1".to_owned());
    let recovered = node.restart();
    assert_eq!(recovered, node.position, "a single node can join a cluster");
    node.settle();

    // Neither a single node nor another member accepts them.
    let files = node.disk.files();
    for other in [None, Some("b:1".to_owned())] {
        node.config.node = other;
        let error = node.recover(&files).unwrap_err();
        assert!(matches!(error.problem, FormatError::OtherNode(owner, _) if owner == "a:1"));
    }
}

/// The payload of an entry contains the keys and values of clients, which can be any bytes.
#[test]
fn frames_inside_a_torn_entry_are_ignored() {
    let (node, _) = populate(Durability::Write, ENTRIES);
    let entry = |index, synced| JournalFrame::Entry {
        position: Position {
            index,
            ..node.position
        },
        wall: 0,
        synced,
    };

    // The inner frames are consecutive, and claim that later entries were fsynced.
    let mut value = Vec::new();
    for index in 1000..1003 {
        entry(index, index).encode(b"inner", &mut value);
    }
    let mut torn = Vec::new();
    entry(node.position.index + 1, 0).encode(&value, &mut torn);

    // The rest of the write is missing, or reads as zeros.
    for len in 0..torn.len() {
        for zeros in [0, torn.len() - len] {
            let recovered = recover_edited(&node, SEGMENT, |bytes| {
                bytes.extend(&torn[..len]);
                bytes.extend(vec![0; zeros]);
            });
            assert_eq!(recovered, Ok(node.position), "{len} bytes, {zeros} zeros");
        }
    }
}

/// A longer frame would cover the real frames after it, like a torn one.
#[test]
fn damaged_length_hides_no_later_entry() {
    /// The offset of the length's third byte in a frame.
    const LENGTH_BYTE: usize = 6;

    let (node, ends) = populate(Durability::Write, ENTRIES);
    let all_but_last_frame = ends.keys().take(ENTRIES as usize - 1);
    for &start in all_but_last_frame {
        for zeros in [0, SECTOR_BYTES] {
            let recovered = recover_edited(&node, SEGMENT, |bytes| {
                bytes[start + LENGTH_BYTE] ^= 1;
                bytes.extend(vec![0; zeros]);
            });
            assert!(recovered.is_err(), "frame at {start}, {zeros} zeros");
        }
    }
}
