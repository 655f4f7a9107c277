//! Fuzzes the lock engine against a model. Run from `tests/fuzz`:
//! `mkdir -p corpus/engine`, then
//! `cargo +nightly fuzz run --fuzz-dir . engine corpus/engine seeds/engine`
#![no_main]

#[path = "../bodies/engine.rs"]
mod body;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    body::check(data);
});
