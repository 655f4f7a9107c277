//! Data directories that are torn, damaged, from a newer release or from another node.

use crate::{Setup, assert_held, assert_reply};
use fairlock_test_support::{Cluster, RawClient};
use std::fs;

#[test]
fn torn_write_is_discarded() {
    /// Less than a record, so that only the last one is incomplete.
    const LOST_BYTES: usize = 5;

    let setup = Setup::new("restart-torn", &[]);
    let mut node = setup.start();
    let segment = setup.wait_for_compaction();
    let mut client = node.connect();
    let held = client.acquire("A k 600 5");
    client.acquire("A torn 600 5");
    node.kill();

    // Cut off the end of the last record.
    let bytes = fs::read(&segment).expect("read segment");
    fs::write(&segment, &bytes[..bytes.len() - LOST_BYTES]).expect("write segment");

    // The node starts, and has lost only that record's grant.
    let node = setup.start_logged(&[]);
    let mut client = node.connect();
    assert_held(&mut client, "k", held);
    assert_reply(&mut client, "I torn", "I torn free ");
    setup.wait_logged("truncated incomplete journal write");
}

#[test]
fn corrupt_journal_is_rejected() {
    /// Enough records that valid ones follow the middle of the segment.
    const KEYS: usize = 20;

    let setup = Setup::new("restart-corrupt", &[]);
    let mut node = setup.start();
    let segment = setup.wait_for_compaction();
    let mut client = node.connect();
    for number in 0..KEYS {
        client.acquire(&format!("A k{number} 600 5"));
    }
    node.kill();

    // Unlike a torn write, a flipped bit in the middle cannot result from a crash.
    let valid = fs::read(&segment).expect("read segment");
    let mut damaged = valid.clone();
    damaged[valid.len() / 2] ^= 1;

    for (bytes, reason) in [
        (&damaged[..], "followed by valid records"),
        (b"", "invalid journal header"),
        (b"unrelated text\n", "invalid journal header"),
    ] {
        fs::write(&segment, bytes).expect("write segment");
        let error = setup.expect_journal_refusal();
        assert!(error.contains(reason), "{error}");
    }

    // The refusals left the other files usable.
    fs::write(&segment, valid).expect("write segment");
    let node = setup.start();
    let last = KEYS - 1;
    assert_reply(
        &mut node.connect(),
        &format!("I k{last}"),
        &format!("I k{last} held "),
    );
}

#[test]
fn newer_data_is_rejected_and_left_unchanged() {
    let setup = Setup::new("restart-newer", &[]);
    let mut node = setup.start();
    node.connect().acquire("A k 600 5");
    let term = setup.dir.join("term");
    let segment = setup.wait_for_compaction();
    node.kill();

    // Give each file in turn the header of a future format.
    for (file, kind) in [(&segment, "journal"), (&term, "term file")] {
        let valid = fs::read(file).expect("read file");
        fs::write(file, format!("fairlock {kind}, version 99\n")).expect("write file");
        let error = setup.expect_refusal();
        assert!(error.contains("unsupported format version 99"), "{error}");

        // The message ends with the advice to run the release that wrote the files. It must not
        // go on to suggest moving them away, as it does for a damaged journal.
        assert!(error.trim_end().ends_with("that wrote them"), "{error}");

        fs::write(file, valid).expect("write file");
    }

    // With the original headers, the lock is still there.
    let node = setup.start();
    assert_reply(&mut node.connect(), "I k", "I k held ");
}

#[test]
fn other_nodes_journal_is_rejected() {
    let setup = Setup::new("restart-other", &[]);

    // A member of a cluster writes its address into its journal.
    let mut cluster = Cluster::start(1);
    RawClient::connect(cluster.address(0)).acquire("A k 600 5");
    cluster.kill(0);
    fs::rename(cluster.data_dir(0).join("journal"), setup.journal()).expect("move journal");

    // The error names the journal's owner.
    let error = setup.expect_journal_refusal();
    assert!(error.contains(&cluster.address(0).to_string()), "{error}");
}
