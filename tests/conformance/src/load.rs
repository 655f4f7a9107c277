//! Detects CPU starvation, which can explain a failure.

use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);

/// A scheduling delay longer than this can break a scenario's timing.
const STALL_THRESHOLD: Duration = Duration::from_millis(100);

/// The CPUs count as overloaded if tasks wait for one during more than this share of the time.
const HIGH_PRESSURE_PERCENT: f64 = 50.0;

/// Records when this process was last stalled.
pub(crate) struct LoadMonitor {
    last_stall: Mutex<Option<Instant>>,
}

impl LoadMonitor {
    /// Starts a sampling thread that runs until the process exits.
    pub(crate) fn watch() -> &'static LoadMonitor {
        let monitor: &LoadMonitor = Box::leak(Box::new(LoadMonitor {
            last_stall: Mutex::default(),
        }));

        thread::spawn(move || {
            loop {
                let start = Instant::now();
                thread::sleep(SAMPLE_INTERVAL);
                if start.elapsed() > SAMPLE_INTERVAL + STALL_THRESHOLD {
                    *monitor.last_stall.lock().expect("mutex poisoned") = Some(Instant::now());
                }
            }
        });

        monitor
    }

    /// Returns whether this process stalled after `start`.
    pub(crate) fn stalled_since(&self, start: Instant) -> bool {
        let last_stall = self.last_stall.lock().expect("mutex poisoned");
        last_stall.is_some_and(|at| at >= start)
    }
}

/// Returns whether the CPUs were overloaded during the last 10 s. Without Linux's pressure stall
/// information (PSI), returns false.
pub(crate) fn cpu_pressure_is_high() -> bool {
    let pressure = std::fs::read_to_string("/proc/pressure/cpu").unwrap_or_default();
    let share = pressure
        .split_whitespace()
        .find_map(|field| field.strip_prefix("avg10=")?.parse::<f64>().ok());
    share.is_some_and(|percent| percent > HIGH_PRESSURE_PERCENT)
}
