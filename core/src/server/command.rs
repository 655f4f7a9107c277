//! Messages to the event loop from other tasks and threads.

use fairlock_engine::{Input, Node};
use tokio::sync::mpsc;

/// The channel is unbounded, but each sender limits its own commands: a view waits for each answer,
/// the node limits outstanding password checks, and reloads run one at a time.
pub(super) type CommandSender = mpsc::UnboundedSender<DriverCommand>;

pub(super) enum DriverCommand {
    /// Runs a query on the node's thread.
    Inspect(Box<dyn FnOnce(&Node) + Send>),
    /// The result of a password check or a reload.
    Input(Input<'static>),
    /// Stops gracefully.
    Shutdown,
    /// Stops at once, like a crash.
    Kill,
}
