//! The fairlock server as a state machine, without clocks, sockets, files, threads or randomness.
//!
//! ```text
//! bytes -> connection -> locks -> log --+--> journal ---+
//!                                       +--> standbys --+--> commit gate -> replies
//! ```
//!
//! The `fairlock` crate drives it with tokio, and the simulator drives it in virtual time. Each
//! group of modules below imports only from the groups above it.

#![forbid(unsafe_code)]

mod buffer;
pub mod secret;
mod socket;
pub mod time;
pub mod version;

pub mod log;
pub mod logging;
pub mod record;

pub mod locks;

pub mod journal;

pub mod cluster;

pub mod priority;
pub mod raft;

pub mod acl;
mod reply;

pub mod config;
pub mod incidents;
pub mod io;
pub mod metrics;

pub mod replication;

mod store;
pub mod view;

mod commit;

mod connections;

pub mod node;

// The helper is shared with `fairlock-raft`, so it names this crate.
#[cfg(test)]
extern crate self as fairlock_engine;
#[cfg(test)]
#[path = "../../../tests/golden/support.rs"]
mod golden;

pub use config::Config;
pub use io::{Input, Output, SocketId};
pub use node::Node;
