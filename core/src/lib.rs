#![doc = include_str!("../README.md")]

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
    pub use crate::sys::clock::now as lease_clock;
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
