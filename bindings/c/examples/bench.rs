//! The Rust baseline for `bench.c`. Prints blocking acquire/release pairs per second.

use fairlock::{Error, blocking::Client};
use std::time::Instant;

fn main() -> Result<(), Error> {
    let args: Vec<String> = std::env::args().collect();
    let [_, address, seconds] = &args[..] else {
        panic!("usage: bench ADDRESS SECONDS");
    };
    let seconds: f64 = seconds.parse().expect("SECONDS must be a number");
    let client = Client::connect(address)?;
    let start = Instant::now();
    let mut pairs = 0.0;
    while start.elapsed().as_secs_f64() < seconds {
        client.acquire("bench")?.release()?;
        pairs += 1.0;
    }
    println!("{:.0}", pairs / start.elapsed().as_secs_f64());
    client.close()
}
