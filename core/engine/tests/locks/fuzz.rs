//! Runs the fuzz targets on their saved seeds and on random input.
#![allow(clippy::disallowed_methods, reason = "the test reads files")]

#[path = "../../../../tests/fuzz/bodies/engine.rs"]
mod engine;
#[path = "../../../../tests/fuzz/bodies/journal.rs"]
mod journal;
#[path = "../../../../tests/fuzz/bodies/line.rs"]
mod line;

use std::fs;

/// The number and the size of the random inputs. Both only trade coverage against running time.
const MODEL_RUNS: u64 = 70;
const MODEL_INPUT_BYTES: usize = 60_000;

/// Reads a target's saved seeds. It prints each path as it goes, so that the output of a failed
/// test ends with the seed that caused the failure.
fn saved_seeds(target: &str) -> impl Iterator<Item = Vec<u8>> {
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fuzz/seeds");
    fs::read_dir(format!("{root}/{target}"))
        .unwrap()
        .map(|entry| {
            let path = entry.unwrap().path();
            println!("{}", path.display());
            fs::read(path).unwrap()
        })
}

/// No seed may make a parser panic, and every message that parses must survive a round trip.
#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn line_seeds() {
    let mut count = 0;
    for data in saved_seeds("line") {
        line::check(&data);
        count += 1;
    }
    assert!(count > 0);
}

/// Each seed is a sequence of operations, on which the engine must agree with the reference model.
#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn engine_seeds() {
    let steps: usize = saved_seeds("engine").map(|data| engine::check(&data)).sum();
    assert!(steps > 0);
}

/// Recovery must either reject a journal or return a consistent table, whichever bit is damaged.
#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn journal_seeds_and_bit_flips() {
    let mut recovered = 0;
    for seed in saved_seeds("journal") {
        recovered += journal::check(&seed).unwrap_or(0);

        // A damaged journal may be rejected, so these runs only must not panic.
        for bit in 0..seed.len() * 8 {
            let mut damaged = seed.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            journal::check(&damaged);
        }
    }
    assert!(recovered > 0, "the seeds have an outdated format");
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn matches_reference_model() {
    for seed in fairlock_test_seeds::seeds(1..MODEL_RUNS + 1) {
        println!("FAIRLOCK_SEED={seed}");
        let mut data = vec![0; MODEL_INPUT_BYTES];
        fastrand::Rng::with_seed(seed).fill(&mut data);
        engine::check(&data);
    }
}
