//! Prints the history and the logs of nodes and clients, stamped with simulated time.

use crate::network::Host;
use crate::time::{Micros, seconds};
use std::cell::Cell;
use std::fmt;
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

thread_local! {
    static CURRENT: Cell<(Micros, Host)> = const { Cell::new((0, Host::Operator)) };
}

/// Attributes the following log messages to `host`.
pub(crate) fn enter(now: Micros, host: Host) {
    CURRENT.set((now, host));
}

/// Starts each line with the simulated time and the current host.
struct Stamp;

impl FormatTime for Stamp {
    fn format_time(&self, out: &mut Writer<'_>) -> fmt::Result {
        let (now, host) = CURRENT.get();
        write!(out, "{:10.6} {:10}", seconds(now), format!("{host:?}"))
    }
}

/// Prints this thread's trace to stdout until the guard is dropped.
pub fn print_trace() -> DefaultGuard {
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::DEBUG)
        .with_timer(Stamp)
        .with_target(false)
        .with_test_writer();
    tracing::subscriber::set_default(subscriber.finish())
}
