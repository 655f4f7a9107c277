//! The times at which a fixed-rate workload starts its acquire-release pairs. These planned starts
//! form a Poisson process that all connections share.
//!
//! Only the next start is stored, so a backlog takes no memory.

use std::cell::{Cell, LazyCell};
use std::thread;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;
use tokio::task::{spawn_blocking, yield_now};

/// How long before a start [`Schedule::wait`] stops sleeping and spins, because a sleeping thread
/// wakes up late.
const SPIN_TIME: Duration = Duration::from_micros(200);

pub(super) struct Schedule {
    /// Starts per second.
    rate: f64,
    /// The next planned start. It is initialized lazily, so the schedule begins when it is first
    /// used.
    next: LazyCell<Cell<Instant>>,
    /// Makes the connections take turns, so that only one of them spins.
    turn: Mutex<()>,
}

impl Schedule {
    pub(super) fn new(rate: u32) -> Schedule {
        Schedule {
            rate: rate.into(),
            next: LazyCell::new(|| Cell::new(Instant::now())),
            turn: Mutex::new(()),
        }
    }

    /// How long the next start has been due.
    pub(super) fn lag(&self) -> Duration {
        self.next.get().elapsed()
    }

    /// Claims the next start if it is due, and returns its planned time.
    pub(super) fn take_due(&self) -> Option<Instant> {
        let planned = self.next.get();
        if planned > Instant::now() {
            return None;
        }

        // The gaps of a Poisson process are exponentially distributed. `uniform` is in (0, 1], so
        // its logarithm is finite.
        let random = getrandom::u32().expect("a random number");
        let uniform = (f64::from(random) + 1.0) / 2_f64.powi(32);
        let gap = Duration::from_secs_f64(uniform.ln().abs() / self.rate);
        self.next.set(planned + gap);
        Some(planned)
    }

    /// Waits until a start is due. Tokio's timers would add up to 1 ms to every latency, so this
    /// sleeps on a thread, and spins for the last part.
    pub(super) async fn wait(&self) {
        let _turn = self.turn.lock().await;
        while let Some(left) = self.next.get().checked_duration_since(Instant::now()) {
            if left > 2 * SPIN_TIME {
                let _ = spawn_blocking(move || thread::sleep(left - SPIN_TIME)).await;
            } else {
                yield_now().await;
            }
        }
    }
}
