//! Fuzzes the lock engine against a model. `tests/fuzz/run` runs it.
#![no_main]

#[path = "../bodies/engine.rs"]
mod body;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    body::check(data);
});
