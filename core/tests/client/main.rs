//! The client with its real driver, sockets and threads.
#![cfg(feature = "server")]
#![allow(clippy::unwrap_used)]

mod api;
mod batching;
mod callbacks;
mod ownership;
mod reconnect;
mod scripted;
mod support;
