//! The client with its real driver, sockets and threads.
#![cfg(feature = "server")]
#![allow(clippy::unwrap_used)]

mod api;
mod batching;
#[cfg(unix)]
mod blocked;
mod callbacks;
#[cfg(unix)]
mod fork;
mod ownership;
mod reconnect;
mod scripted;
#[cfg(unix)]
mod signals;
mod support;
