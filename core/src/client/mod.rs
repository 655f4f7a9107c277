//! The client.
//!
//! ```text
//! caller -> Handle -> Mutex<ClientState { Session, sockets }> <- driver task (background runtime)
//! ```
//!
//! `session` is a sans-I/O state machine that makes every decision. The other modules connect it
//! to sockets, timers and callers. Each group below imports only from the groups above it.

mod log;
mod maps;
mod namespace;
mod types;
pub(crate) mod url;
mod validate;

mod config;
pub mod session;

pub(crate) mod runtime;

mod callback;

mod state;

pub(crate) mod cork;
mod driver;

mod handle;

pub(crate) mod call;

mod lock;

mod acquire;
pub(crate) mod registry;

mod election;

mod api;

pub mod blocking;

pub use acquire::{Acquire, Attach, DEFAULT_LEASE, TryAcquire};
pub use api::{Client, ClientBuilder};
pub use call::{Call, CallFuture, CancelHandle};
pub use config::{DEFAULT_CONNECT_TIMEOUT, DEFAULT_RETRY_FOR, IntoServers};
pub use election::{Election, Observer};
pub use lock::Lock;
pub use log::{LogLevel, LogRecord};
pub use types::{
    DeadlockWait, FollowRedirects, HeldLock, Holders, KeyState, Leader, LockPage, Member, Status,
    Waiter, Waiters,
};
