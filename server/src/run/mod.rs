//! `fairlock run`: runs a command while holding a lock.
//!
//! - [`state`] is the sans-I/O state machine that decides when the job starts and must stop.
//! - [`supervisor`] feeds it events and performs its actions.
//! - [`slots`] acquires a numbered slot, for `--slots`.
//! - [`watchdog`] runs the job and enforces its deadlines, even if the supervisor cannot.
//! - [`sys`] controls the job: the command and its descendants. Without `--close`, the lock is held
//!   until all of them have exited, because any of them may still use the resource.

mod slots;
mod state;
mod supervisor;
pub(crate) mod sys;
mod watchdog;

use crate::arguments::RunArgs;
use crate::exit::Failure;
use crate::inbox::Inbox;
use crate::sys::signal;
use std::time::Duration;
use supervisor::Supervisor;

/// The longest that the supervisor and the watchdog sleep while the lock is held. The lease runs on
/// during a system suspend, but timeouts do not. Rereading the clock this often ensures that an
/// expiry is noticed soon after the system resumes.
const MAX_POLL_TIMEOUT: Duration = Duration::from_secs(1);

const MIN_RENEWABLE_LEASE: Duration = Duration::from_secs(1);

/// Runs the command under the lock and returns the exit code.
pub(crate) fn run(mut arguments: RunArgs) -> Result<u8, Failure> {
    if arguments.keep_alive() && arguments.acquire.lease < MIN_RENEWABLE_LEASE {
        return Err(Failure::usage(format_args!(
            "--lease {} is too short to renew; use at least 1 second, or --no-keep-alive",
            arguments.acquire.lease.as_secs_f64()
        )));
    }

    // This delay caps the lock's remaining time, so the watchdog stops the job unless the
    // supervisor postpones its deadlines within the delay. That also applies with
    // `--no-keep-alive`.
    if let Some(delay) = arguments.disconnect.release_after_disconnect
        && delay < MIN_RENEWABLE_LEASE
    {
        return Err(Failure::usage(format_args!(
            "--release-after-disconnect {} is too short; use at least 1 second",
            delay.as_secs_f64()
        )));
    }

    // A job with a slot also holds one of as many permits.
    arguments.mode.limit = arguments.mode.limit.or(arguments.slots);
    let slot_keys = arguments
        .slots
        .map(|count| slots::slot_keys(&arguments.key, count));
    let slot_keys = slot_keys.transpose().map_err(Failure::usage)?;

    let client = arguments.connection.acquire_client(&arguments.acquire)?;
    let inbox = Inbox::new();
    signal::subscribe(&sys::FORWARDED_SIGNALS, inbox.signal_sender())?;
    Supervisor::new(arguments, inbox, client).supervise(slot_keys)
}

/// Reads the lease clock, which includes time spent in suspend. On Unix, it is system-wide.
fn now() -> state::BootTime {
    state::BootTime(fairlock::__internal::lease_clock())
}
