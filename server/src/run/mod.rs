//! `fairlock run`: runs a command while holding a lock.
//!
//! - [`state`] is the sans-I/O state machine that makes all decisions.
//! - [`supervisor`] feeds it events and performs its actions.
//! - [`sys`] controls the command and its descendants as a group. The lock is held until the group
//!   is empty, because any member may still use the resource.

mod state;
mod supervisor;
pub(crate) mod sys;

use crate::arguments::Run;
use crate::exit::{self, Failure};
use crate::inbox::Inbox;
use crate::values::format_seconds;
use std::io;
use std::time::Duration;
use supervisor::Supervisor;

/// Bounds the delay after a system suspend, which timeouts do not count.
const MAX_POLL_TIMEOUT: Duration = Duration::from_secs(1);

const MIN_RENEWABLE_LEASE: Duration = Duration::from_secs(1);

/// Runs the command under the lock and returns the exit code.
pub(crate) fn run(arguments: Run) -> Result<u8, Failure> {
    if arguments.keep_alive() && arguments.acquire.lease < MIN_RENEWABLE_LEASE {
        return Err(Failure::usage(format_args!(
            "--lease {} is too short to renew; use at least 1 second, or --no-keep-alive",
            format_seconds(arguments.acquire.lease)
        )));
    }
    let client = arguments.connection.acquire_client(&arguments.acquire)?;
    for key in &arguments.keys {
        arguments
            .acquire
            .check_self_deadlock(&client, key.bytes(), &arguments.mode)?;
    }
    let inbox = Inbox::new();
    let group = sys::Group::new(inbox.signal_sender())?;
    let mut supervisor = Supervisor::new(arguments, inbox, client, group);
    let code = supervisor.supervise();
    supervisor.finish();
    Ok(code)
}

fn io_failure(operation: &str, error: &io::Error) -> Failure {
    Failure::new(exit::FAILED, format_args!("cannot {operation}: {error}"))
}

/// Reads the lease clock, which includes time spent in suspend. On Unix, it is system-wide.
fn now() -> state::Time {
    state::Time(fairlock::__internal::lease_clock())
}
