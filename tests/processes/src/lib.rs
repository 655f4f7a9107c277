//! Workloads, faults and checks for black-box tests of the server binary.

pub mod bystander;
pub mod history;
pub mod load;
pub mod network;

use fairlock_test_support::{RawClient, TIMEOUT};
use std::io::{Read, Write};
use std::time::Instant;

/// Records a skipped check, which `tests/run` lists and `tests/run --strict` counts as a failure.
pub fn skip(reason: &str) {
    eprintln!("SKIPPED: {reason}");
    if let Some(path) = std::env::var_os("FAIRLOCK_SKIPPED") {
        let file = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(path);
        let written = file.and_then(|mut file| file.write_all(format!("{reason}\n").as_bytes()));
        written.expect("record the skipped test");
    }
}

/// Discards input until the connection closes, which must happen within [`TIMEOUT`].
pub fn drain(client: &RawClient) {
    let mut sink = vec![0; 1 << 20];
    let started = Instant::now();
    while client.socket().read(&mut sink).is_ok_and(|count| count > 0) {
        assert!(started.elapsed() < TIMEOUT);
    }
}
