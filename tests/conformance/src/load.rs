//! Detects CPU starvation, which can explain a failure.

use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);

/// A scheduling delay longer than this can break a scenario's timing.
const STALL_THRESHOLD: Duration = Duration::from_millis(100);

/// Records when this process was stalled.
pub(crate) struct LoadMonitor {
    stalls: Mutex<Vec<Instant>>,
}

impl LoadMonitor {
    /// Starts a sampling thread that runs until the process exits.
    pub(crate) fn watch() -> &'static LoadMonitor {
        let monitor: &LoadMonitor = Box::leak(Box::new(LoadMonitor {
            stalls: Mutex::default(),
        }));
        thread::spawn(move || {
            loop {
                let start = Instant::now();
                thread::sleep(SAMPLE_INTERVAL);
                if start.elapsed() > SAMPLE_INTERVAL + STALL_THRESHOLD {
                    let mut stalls = monitor.stalls.lock().expect("mutex poisoned");
                    stalls.push(Instant::now());
                }
            }
        });

        monitor
    }

    /// Returns whether this process stalled after `start`.
    pub(crate) fn stalled_since(&self, start: Instant) -> bool {
        let stalls = self.stalls.lock().expect("mutex poisoned");
        stalls.last().is_some_and(|last| *last >= start)
    }
}

/// Returns whether tasks waited for a CPU during more than half of the last 10 s (Linux PSI).
pub(crate) fn cpu_pressure_is_high() -> bool {
    let pressure = std::fs::read_to_string("/proc/pressure/cpu").unwrap_or_default();
    let share = pressure
        .split_whitespace()
        .find_map(|field| field.strip_prefix("avg10=")?.parse::<f64>().ok());
    share.is_some_and(|percent| percent > 50.0)
}
