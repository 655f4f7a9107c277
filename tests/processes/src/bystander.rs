//! Measures the latency of a well-behaved client while others abuse the server.

use fairlock_test_support::{Node, RawClient, token};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The pause between two samples, so that the bystander adds little load of its own.
const PAUSE: Duration = Duration::from_millis(1);

/// A thread that repeatedly acquires and releases an uncontended key.
pub struct Bystander {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Vec<Duration>>,
}

/// The latencies of acquire-release pairs.
#[derive(Clone, Copy, Debug)]
pub struct Latencies {
    /// The number of samples.
    pub pairs: usize,
    /// The median.
    pub median: Duration,
    /// The 99th percentile.
    pub p99: Duration,
    /// The maximum.
    pub max: Duration,
}

impl Bystander {
    /// Starts measuring on a new connection.
    #[must_use]
    pub fn start(node: &Node) -> Bystander {
        Bystander::with_client(node.connect())
    }

    /// Starts measuring on an existing connection.
    #[must_use]
    pub fn with_client(mut client: RawClient) -> Bystander {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            // Take at least one sample, even if the measurement is stopped at once.
            let mut samples = Vec::new();
            while samples.is_empty() || !stopped.load(Ordering::Relaxed) {
                samples.push(time_pair(&mut client));
                std::thread::sleep(PAUSE);
            }
            samples
        });
        Bystander { stop, thread }
    }

    /// Stops measuring, and prints the result with `label`.
    #[must_use]
    pub fn finish(self, label: &str) -> Latencies {
        self.stop.store(true, Ordering::Relaxed);
        let mut samples = self.thread.join().expect("bystander thread");
        samples.sort_unstable();

        let percentile = |percent: usize| samples[(samples.len() - 1) * percent / 100];
        let latencies = Latencies {
            pairs: samples.len(),
            median: percentile(50),
            p99: percentile(99),
            max: percentile(100),
        };

        println!("{label}: bystander {latencies:?}");
        latencies
    }
}

/// Acquires and releases the bystander's key, and returns how long both requests took.
fn time_pair(client: &mut RawClient) -> Duration {
    let started = Instant::now();

    // The lease of 600 s outlasts any test. The key is free, so the wait of 5 s is never used.
    let held = token(&client.request("A bystander 600 5"));
    let reply = client.request(&format!("R bystander {held}"));
    assert_eq!(reply, "R bystander ok");

    started.elapsed()
}
