//! The fairlock server as a state machine, without clocks, sockets, files, threads or randomness.
//!
//! ```text
//! bytes -> session -> engine -> log --+--> journal ---+
//!                                     +--> standbys --+--> commit gate -> replies
//! ```
//!
//! The `fairlock` crate drives it with tokio, and the simulator drives it in virtual time. Each
//! group of modules below imports only from the groups above it.

#![forbid(unsafe_code)]

pub mod secret;
pub mod time;

pub mod log;
pub mod record;

pub mod engine;

pub mod journal;
pub mod logging;

pub mod cluster;
