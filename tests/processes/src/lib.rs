//! Workloads, faults and checks for black-box tests of the server binary.

pub mod bystander;
pub mod history;
pub mod load;
pub mod network;

use std::io::Write;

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
