//! The client.
//!
//! ```text
//! caller -> Handle -> Mutex<ClientState { Session, sockets }> <- driver task (background runtime)
//! ```
//!
//! The `Session` of `fairlock-session` is the client's state machine, and performs no I/O. These
//! modules connect it to sockets, timers and callers. The *driver* is the client's background task,
//! and the *I/O thread* is the one thread that runs the drivers of all clients in the process.
//!
//! Each group of modules below imports only from the groups above it.

mod delivery;
mod log;
mod span;

mod config;

pub(crate) mod runtime;

mod callback;

mod state;

pub(crate) mod cork;
mod driver;
mod group;

mod handle;

pub(crate) mod call;

mod lock;

mod acquire;
pub(crate) mod queue;

mod election;

mod api;

pub mod blocking;

pub use acquire::{Acquire, Attach, TryAcquire};
pub use api::{Client, ClientBuilder};
pub use call::{Call, CallFuture, CancelHandle};
pub use config::IntoServers;
pub use election::{Election, Observer};
pub use lock::Lock;
