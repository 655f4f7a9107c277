//! Fuzzes line framing and the parsers. `tests/fuzz/run` runs it.
#![no_main]

#[path = "../bodies/line.rs"]
mod body;

libfuzzer_sys::fuzz_target!(|data: &[u8]| body::check(data));
