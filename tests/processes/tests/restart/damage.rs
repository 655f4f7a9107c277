//! Data directories that are torn, damaged, from a newer release or from another node.

use crate::{Setup, assert_reply};
use fairlock_test_support::RawClient;
use std::fs;

#[test]
fn torn_write_is_discarded() {
    let setup = Setup::new("restart-torn", &[]);
    let mut node = setup.start();
    let segment = setup.segment();
    let mut client = node.connect();
    let held = client.acquire("A k 600 5");
    client.acquire("A torn 600 5");
    node.kill();

    // Cut off the end of the last record.
    let bytes = fs::read(&segment).expect("read segment");
    fs::write(&segment, &bytes[..bytes.len() - 5]).expect("write segment");

    let node = setup.start_logged(&[]);
    let mut client = node.connect();
    assert_reply(&mut client, "I k", &format!("I k held {held} "));
    assert_reply(&mut client, "I torn", "I torn free ");
    setup.wait_logged("truncated incomplete journal write");
}

#[test]
fn corrupt_journal_is_rejected() {
    let setup = Setup::new("restart-corrupt", &[]);
    let mut node = setup.start();
    let segment = setup.segment();
    let mut client = node.connect();
    for number in 0..20 {
        client.acquire(&format!("A k{number} 600 5"));
    }
    node.kill();

    let valid = fs::read(&segment).expect("read segment");
    let mut damaged = valid.clone();
    damaged[valid.len() / 2] ^= 1;

    for (bytes, reason) in [
        (&damaged[..], "followed by valid records"),
        (b"", "invalid journal header"),
        (b"unrelated text\n", "invalid journal header"),
    ] {
        fs::write(&segment, bytes).expect("write segment");
        let error = setup.start_error();
        assert!(error.contains(reason), "{error}");
    }

    // The refusals left the other files usable.
    fs::write(&segment, valid).expect("write segment");
    assert_reply(&mut setup.start().connect(), "I k19", "I k19 held ");
}

#[test]
fn newer_data_is_rejected_and_left_unchanged() {
    let setup = Setup::new("restart-newer", &[]);
    let mut node = setup.start();
    node.connect().acquire("A k 600 5");
    let term = setup.dir.join("term");
    let segment = setup.segment();
    node.kill();

    for (file, kind) in [(&segment, "journal"), (&term, "term file")] {
        let valid = fs::read(file).expect("read file");
        fs::write(file, format!("fairlock {kind}, version 99\n")).expect("write file");
        let error = setup.refusal();
        assert!(error.contains("unsupported format version 99"), "{error}");
        assert!(error.trim_end().ends_with("that wrote them"), "{error}");
        fs::write(file, valid).expect("write file");
    }

    assert_reply(&mut setup.start().connect(), "I k", "I k held ");
}

#[test]
fn other_nodes_journal_is_rejected() {
    let setup = Setup::new("restart-other", &[]);
    let mut cluster = fairlock_test_support::Cluster::start(1);
    RawClient::connect(cluster.address(0)).acquire("A k 600 5");
    cluster.kill(0);
    fs::rename(cluster.data_dir(0).join("journal"), setup.journal()).expect("move journal");

    let error = setup.start_error();
    assert!(error.contains(&cluster.address(0).to_string()), "{error}");
}
