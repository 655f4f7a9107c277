//! `fairlock run`: runs a command while holding a lock.
//!
//! - [`state`] is the sans-I/O state machine that makes all decisions.
//! - [`supervisor`] feeds it events and performs its actions.
//! - [`group`] runs the command in its own process group, so that signals reach its descendants.
//!   The lock is held until the group is empty, because any member may still use the resource.
//! - [`terminal`] puts that group in the foreground. When it stops, `run` stops too, so that the
//!   shell's job control works. The lease is checked before the command resumes.
//! - [`watchdog`] kills the group if `run` dies, or is paused until the lease is about to expire.

mod group;
mod state;
mod supervisor;
mod terminal;
pub(crate) mod watchdog;

use crate::arguments::Run;
use crate::exit::{self, Failure};
use crate::inbox::Inbox;
use crate::values::format_seconds;
use nix::sys::signal::{SigSet, Signal};
use std::io;
use std::time::Duration;
use supervisor::Supervisor;
use watchdog::Watchdog;

/// The forwarded signals, plus SIGCHLD and the two that would stop `run` in the background.
const SIGNALS: [Signal; 12] = [
    Signal::SIGINT,
    Signal::SIGTERM,
    Signal::SIGHUP,
    Signal::SIGQUIT,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
    Signal::SIGWINCH,
    Signal::SIGTSTP,
    Signal::SIGCONT,
    Signal::SIGCHLD,
    Signal::SIGTTOU,
    Signal::SIGTTIN,
];

const MIN_RENEWABLE_LEASE: Duration = Duration::from_secs(1);

/// Runs the command under the lock and returns the exit code.
pub(crate) fn run(arguments: Run) -> Result<u8, Failure> {
    if arguments.keep_alive() && arguments.acquire.lease < MIN_RENEWABLE_LEASE {
        return Err(Failure::usage(format_args!(
            "--lease {} is too short to renew; use at least 1 second, or --no-keep-alive",
            format_seconds(arguments.acquire.lease)
        )));
    }
    group::reset_sigchld();
    let blocked = SigSet::thread_get_mask().unwrap_or_else(|_| SigSet::empty());
    // Created before any other thread, so that all threads inherit the signal mask.
    let inbox =
        Inbox::new(&SIGNALS).map_err(|error| io_failure("set up signal handling", &error))?;
    let client = arguments.connection.acquire_client(&arguments.acquire)?;
    let key = arguments.key.bytes();
    arguments.acquire.check_self_deadlock(&client, key)?;
    let watchdog = Watchdog::start().map_err(|error| io_failure("start the watchdog", &error))?;
    let mut supervisor = Supervisor::new(arguments, inbox, client, watchdog, blocked);
    let code = supervisor
        .supervise()
        .map_err(|error| io_failure("wait for events", &error));
    supervisor.finish();
    code
}

fn io_failure(operation: &str, error: &io::Error) -> Failure {
    Failure::new(exit::FAILED, format_args!("cannot {operation}: {error}"))
}

/// Reads the lease clock, which is system-wide and includes time spent in suspend.
fn now() -> state::Time {
    state::Time(fairlock::__internal::lease_clock())
}
