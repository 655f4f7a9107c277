//! Distributed FIFO locks with leases and fencing tokens.
//!
//! ```no_run
//! # async fn example() -> Result<(), fairlock::Error> {
//! use std::time::Duration;
//!
//! let client = fairlock::Client::connect("127.0.0.1:7420").await?;
//! let lock = client.acquire("order:42").wait(Duration::from_secs(5)).await?;
//! println!("fencing token: {}", lock.token());
//! lock.release().await?;
//! # Ok(()) }
//! ```
//!
//! [`Client`] performs its I/O on a background thread, so its futures work with any executor.
//! [`blocking::Client`] needs no executor. Both log reconnects, failovers and lost locks through
//! `tracing`.
//!
//! # Guarantees
//!
//! A lock alone does not guarantee mutual exclusion. A paused holder can resume after its lease has
//! expired, a failover can lose the most recent grants, and both sides of a network partition can
//! grant the same key. Where that matters, the resource must check the fencing token as described
//! at [`Fence`]. `docs/semantics.md` lists the exact rules.
//!
//! # Features
//!
//! - `tls`: TLS 1.3 connections, using rustls.
//! - `server`: `Server`, which runs a node inside the process. Implies `tls`.

mod client;
mod error;
mod fence;
mod sys;

// Public only so that `__internal` can re-export them.
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod cluster;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod engine;
#[cfg(feature = "server")]
mod mutation;
mod net;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod node;

#[doc(hidden)]
pub use fairlock_protocol as protocol;

pub use client::{
    Acquire, Call, CallFuture, CancelHandle, Client, ClientBuilder, DEFAULT_CONNECT_TIMEOUT,
    DEFAULT_LEASE, FollowRedirects, HeldLock, IntoServers, KeyState, Lock, LockPage, Status,
    TryAcquire, Waiter, Waiters, blocking,
};
pub use error::{Error, ErrorKind, LostReason};
pub use fence::Fence;
#[cfg(feature = "server")]
pub use node::{Server, ServerBuilder, ServerError};
pub use protocol::{ErrorCode, Role, Token};

/// Internals for the bindings, the `fairlock` command and the tests. Not covered by semver.
#[doc(hidden)]
pub mod __internal {
    pub use crate::client::call::Block;
    pub use crate::client::cork::{cork, uncork};
    pub use crate::client::runtime::join_background_thread;
    pub use crate::client::session;
    pub use crate::error::InvalidDuration;
    #[cfg(feature = "simulation")]
    pub use crate::mutation::Mutation;
    pub use crate::sys::fork::{PerProcess, generation as fork_generation};
    pub use crate::sys::thread::SignalMask;
    #[cfg(feature = "server")]
    pub use crate::{cluster, engine, node};
    pub use fairlock_protocol as protocol;

    pub mod net {
        pub use crate::net::*;
    }

    /// The default `limit` of `waiters` and `locks` in the bindings.
    pub const DEFAULT_ROWS: u32 = 1000;
}
