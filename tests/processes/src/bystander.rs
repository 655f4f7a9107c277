//! Measures the latency of a well-behaved client while others abuse the server.

use fairlock_test_support::{Node, RawClient, token};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// A thread that acquires and releases an uncontended key every millisecond.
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
            let mut latencies = Vec::new();
            while !stopped.load(Ordering::Relaxed) || latencies.is_empty() {
                let started = Instant::now();
                let held = token(&client.request("A bystander 600 5"));
                assert_eq!(
                    client.request(&format!("R bystander {held}")),
                    "R bystander ok"
                );
                latencies.push(started.elapsed());
                std::thread::sleep(Duration::from_millis(1));
            }
            latencies
        });
        Bystander { stop, thread }
    }

    /// Stops measuring, and prints the result with `label`.
    #[must_use]
    pub fn finish(self, label: &str) -> Latencies {
        self.stop.store(true, Ordering::Relaxed);
        let mut latencies = self.thread.join().expect("bystander thread");
        latencies.sort_unstable();

        let percentile = |percent: usize| latencies[(latencies.len() - 1) * percent / 100];
        let latencies = Latencies {
            pairs: latencies.len(),
            median: percentile(50),
            p99: percentile(99),
            max: percentile(100),
        };

        println!("{label}: bystander {latencies:?}");
        latencies
    }
}
