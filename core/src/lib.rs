#![doc = include_str!("../README.md")]

mod client;
mod error;
mod fence;
mod net;
mod option_name;
mod reload;
mod secret_file;
#[cfg(feature = "server")]
pub mod server;
mod sys;
mod text;
mod worker;

use fairlock_protocol as protocol;

pub use client::{
    Acquire, Attach, Call, CallFuture, CancelHandle, Client, ClientBuilder,
    DEFAULT_CONNECT_TIMEOUT, DEFAULT_LEASE, DEFAULT_RETRY_FOR, Election, FollowRedirects, HeldLock,
    Holders, IntoServers, KeyState, Leader, Lock, LockPage, LogLevel, LogRecord, Member, Observer,
    Status, TryAcquire, Waiter, Waiters, blocking,
};
pub use error::{Error, ErrorKind, LockEnd, LostReason};
pub use fence::Fence;
pub use protocol::{ErrorCode, GrantState, MemberHealth, MemberRole, Mode, Permits, Role, Token};
#[cfg(feature = "server")]
pub use server::{Server, ServerBuilder, ServerError};

/// Internals for the bindings, the `fairlock` command and the tests. Not covered by semver.
#[doc(hidden)]
pub mod __internal {
    pub use crate::client::DeadlockWait;
    pub use crate::client::call::Block;
    pub use crate::client::cork::{cork, uncork};
    pub use crate::client::registry::LockRegistry;
    pub use crate::client::runtime::join_background_thread;
    pub use crate::client::session;
    pub use crate::client::url::{ServerList, parse_servers};
    pub use crate::error::InvalidDuration;
    pub use crate::option_name::spell_options_with;
    pub use crate::secret_file::secret_lines;
    pub use crate::sys::clock::now as lease_clock;
    pub use crate::sys::fork::{PerProcess, generation as fork_generation};
    pub use crate::sys::thread::{at_exit, without_cancellation};
    pub use crate::text::{escape_json, escape_line, format_duration, is_printable};
    #[cfg(feature = "server")]
    pub use fairlock_engine as engine;
    pub use fairlock_protocol as protocol;

    pub mod net {
        pub use crate::net::*;
    }

    #[cfg(feature = "server")]
    pub mod server {
        pub use crate::reload::ReloadStatus;
        pub use crate::server::credentials::warn_if_world_accessible;
        pub use crate::server::handle::view;
        pub use crate::server::password::hash_secret;
        #[cfg(feature = "raft")]
        pub use crate::server::raft::recover::{Findings, inspect_data_dir, recover_data_dir};
        pub use crate::server::settings::{SETTINGS, Setting, SettingKind};
        pub use crate::server::view::{
            HoldersView, IncidentView, LocksView, QueueView, ServerView, TopKeys,
        };
        pub use crate::sys::server::{open_files, raise_open_file_limit};
    }

    /// The default `limit` of `waiters` and `locks` in the bindings.
    pub const DEFAULT_ROWS: u32 = 1000;
}
