//! Shutdown signals for the commands that run on tokio.

use crate::exit::{self, Failure};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// A stream of SIGINT and SIGTERM.
pub(crate) struct ShutdownSignals {
    interrupt: Signal,
    terminate: Signal,
}

impl ShutdownSignals {
    pub(crate) fn new() -> Result<ShutdownSignals, Failure> {
        Ok(ShutdownSignals {
            interrupt: register(SignalKind::interrupt())?,
            terminate: register(SignalKind::terminate())?,
        })
    }

    pub(crate) async fn next(&mut self) -> SignalKind {
        tokio::select! {
            _ = self.interrupt.recv() => SignalKind::interrupt(),
            _ = self.terminate.recv() => SignalKind::terminate(),
        }
    }
}

pub(crate) fn register(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind).map_err(|error| {
        Failure::new(
            exit::FAILED,
            format_args!("cannot set up signal handling: {error}"),
        )
    })
}
