//! Compares shared locks and permits with exclusive locks, and releases from keys with few and with
//! many holders. Uses one node with a journal, and reports the median of five rounds.
//!
//! ```sh
//! cargo build --release -p fairlock-server
//! cargo run --release -p fairlock-processes --example modes
//! ```

use fairlock_test_support::{Node, RawClient, TempDir, token};
use std::time::{Duration, Instant};

const ROUNDS: usize = 5;
const BATCHES: usize = 2000;
/// A prime, so that successive releases are scattered over all holders.
const STRIDE: usize = 7919;

fn main() {
    let dir = TempDir::new("modes");
    let node = Node::with_data_dir(dir.path());
    let client = &mut node.connect();
    client.request("H 1 id=00112233445566778899aabbccddeeff");
    for depth in [1, 64] {
        println!("{depth} in flight");
        let modes = ["", " mode=shared", " limit=4"];
        let times = medians(|| modes.map(|mode| time_pairs(client, mode, depth)));
        for (name, time) in ["exclusive", "shared", "permit"].iter().zip(times) {
            let ratio = times[0].div_duration_f64(time);
            println!("  {name} pair: {time:.2?}, {ratio:.2} times the exclusive rate");
        }
        let sizes = [100, 100_000];
        let times = medians(|| sizes.map(|holders| time_releases(client, holders, depth)));
        for (holders, time) in sizes.iter().zip(times) {
            let ratio = time.div_duration_f64(times[0]);
            println!("  release with {holders} holders: {time:.2?}, {ratio:.2} times as long");
        }
    }
}

fn medians<const N: usize>(mut round: impl FnMut() -> [Duration; N]) -> [Duration; N] {
    let rounds = [(); ROUNDS].map(|()| round());
    std::array::from_fn(|case| {
        let mut times = rounds.map(|times| times[case]);
        times.sort();
        times[ROUNDS / 2]
    })
}

/// Returns the time per uncontended acquire and release.
fn time_pairs(client: &mut RawClient, mode: &str, depth: usize) -> Duration {
    let lines: String = (0..depth)
        .map(|key| format!("A k{key} 600 -{mode}\n"))
        .collect();
    let start = Instant::now();
    for _ in 0..BATCHES {
        client.send(lines.as_bytes());
        let grants: Vec<_> = (0..depth)
            .map(|key| (key, token(&client.read_line())))
            .collect();
        release(client, grants);
    }
    start.elapsed() / (BATCHES * depth) as u32
}

/// Returns the time per release from a key that is refilled to `holders` after each batch.
fn time_releases(client: &mut RawClient, holders: usize, depth: usize) -> Duration {
    let mut tags = 0..;
    let mut acquire = |client: &mut RawClient, count| -> Vec<u64> {
        let lines = tags
            .by_ref()
            .take(count)
            .map(|tag| format!("A k0 600 - mode=shared #{tag}\n"));
        client.send(lines.collect::<String>().as_bytes());
        (0..count).map(|_| token(&client.read_line())).collect()
    };
    let mut tokens: Vec<_> = (0..holders / 100)
        .flat_map(|_| acquire(client, 100))
        .collect();
    let mut total = Duration::ZERO;
    for batch in 0..BATCHES {
        let picks = (0..depth).map(|n| (batch * depth + n) * STRIDE % holders);
        let start = Instant::now();
        release(client, picks.clone().map(|pick| (0, tokens[pick])));
        total += start.elapsed();
        for (pick, token) in picks.zip(acquire(client, depth)) {
            tokens[pick] = token;
        }
    }
    for batch in tokens.chunks(100) {
        release(client, batch.iter().map(|&token| (0, token)));
    }
    total / (BATCHES * depth) as u32
}

/// Releases grants, given as key numbers and tokens, in one batch.
fn release(client: &mut RawClient, grants: impl IntoIterator<Item = (usize, u64)>) {
    let lines: String = grants
        .into_iter()
        .map(|(key, token)| format!("R k{key} {token}\n"))
        .collect();
    client.send(lines.as_bytes());
    for _ in lines.lines() {
        let reply = client.read_line();
        assert!(reply.ends_with(" ok"), "{reply}");
    }
}
