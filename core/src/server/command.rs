//! Messages to the event loop from other tasks and threads.

use fairlock_state::Node;
use fairlock_state::acl::User;
use tokio::sync::mpsc;

/// The senders bound the queue: a view waits for each answer, the node limits outstanding
/// password checks, and reloads run on the event loop's thread, one at a time.
pub(super) type CommandSender = mpsc::UnboundedSender<Command>;

pub(super) enum Command {
    Inspect(Box<dyn FnOnce(&Node) + Send>),
    PasswordChecked {
        id: u64,
        valid: bool,
    },
    UsersReloaded(Vec<User>),
    /// Stops gracefully.
    Shutdown,
    /// Stops at once, like a crash.
    Kill,
}
