//! Client connections: the server side of `docs/protocol.md`.
//!
//! ```text
//! bytes -> connection -> handler -> engine -> commit gate -> output -> bytes
//!                         |   ^
//!                        deferred
//! ```

mod connection;
mod context;
mod deferred;
mod durability;
mod handler;
mod limits;
mod listing;
pub(crate) mod members;
mod output;
mod sweep;
mod table;

pub(crate) use context::{ConnectionContext, PendingChange};
pub(crate) use deferred::DeferredQueue;
pub(crate) use sweep::{Sweeper, redirect_handoff};
pub(crate) use table::ClientConnections;
