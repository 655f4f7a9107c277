//! The sources of nondeterminism, which `tests/runtime.rs` replaces so that a seed replays exactly.
//!
//! For the same reason, every `select!` in this crate is `biased`.

use std::time::{Duration, SystemTime};

pub(crate) use openraft_rt_tokio::TokioRuntime as Runtime;
pub(crate) use tokio::task::spawn_blocking;

/// Returns the time since the Unix epoch, or `None` if the clock is earlier.
pub(crate) fn wall_clock() -> Option<Duration> {
    SystemTime::UNIX_EPOCH.elapsed().ok()
}
