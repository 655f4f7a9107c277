//! Fuzzes journal recovery. Run from `tests/fuzz`:
//! `mkdir -p corpus/journal`, then
//! `cargo +nightly fuzz run --fuzz-dir . journal corpus/journal seeds/journal`
#![no_main]

#[path = "../bodies/journal.rs"]
mod body;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    body::check(data);
});
