//! The fairlock server as a state machine, without clocks, sockets, files, threads or randomness.
//!
//! ```text
//! bytes -> connection -> locks -> log --+--> journal ---+
//!                                       +--> standbys --+--> commit gate -> replies
//! ```
//!
//! The `fairlock` crate drives it with tokio, and the simulator drives it in virtual time. The
//! modules are declared in layers, from the lowest up. No module imports from a later layer.

#![forbid(unsafe_code)]

// Basic types.
mod buffer;
pub mod decode;
pub mod secret;
mod socket;
pub mod time;
pub mod version;

// The replicated log, its records, and diagnostic logging.
pub mod log;
pub mod logging;
pub mod record;

// The lock table and the lock rules.
pub mod locks;

// Persistence.
pub mod journal;

// What the cluster modes have in common.
pub mod cluster;

// The cluster modes.
pub mod priority;
mod protection;
pub mod raft;

// Permissions and replies.
pub mod acl;
mod reply;

// The node's configuration, inputs, outputs and reports.
pub mod config;
pub mod incidents;
pub mod io;
pub mod metrics;
pub mod problem;

// The choice of a cluster mode.
pub mod replication;

// The node's state, and views of it.
mod health;
mod store;
mod user_stats;
pub mod view;

// The commit gate.
mod commit;

// Connections and their requests.
mod connections;

// The state machine that combines all of the above.
pub mod node;

// The `golden` test module is shared with `fairlock-raft`, so it refers to this crate by name.
#[cfg(test)]
extern crate self as fairlock_engine;
#[cfg(test)]
#[path = "../../../tests/golden/support.rs"]
mod golden;

pub use config::Config;
pub use io::{Input, Output, SocketId};
pub use node::Node;
