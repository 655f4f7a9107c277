//! Skipping of checks that this machine cannot run.

use std::io::Write;

/// Records a skipped check, which `tests/run` lists and `tests/run --strict` counts as a failure.
pub fn skip(reason: &str) {
    // The test harness would capture the output of `eprintln!`.
    writeln!(std::io::stderr(), "SKIPPED: {reason}").expect("write to stderr");

    if let Some(path) = std::env::var_os("FAIRLOCK_SKIPPED") {
        let file = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(path);
        file.and_then(|mut file| file.write_all(format!("{reason}\n").as_bytes()))
            .expect("record the skipped test");
    }
}

/// Returns whether `program` is missing from `PATH`, and then records the test as skipped.
pub fn skip_without(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_missing = !std::env::split_paths(&path).any(|dir| dir.join(program).is_file());
    if is_missing {
        let thread = std::thread::current();
        let test = thread.name().unwrap_or("a test");
        skip(&format!("{test} needs the program `{program}`"));
    }

    is_missing
}
