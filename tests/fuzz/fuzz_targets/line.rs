//! Fuzzes line framing and the parsers. Run from `tests/fuzz`:
//! `mkdir -p corpus/line`, then
//! `cargo +nightly fuzz run --fuzz-dir . line corpus/line seeds/line`
#![no_main]

#[path = "../bodies/line.rs"]
mod body;

libfuzzer_sys::fuzz_target!(|data: &[u8]| body::check(data));
