//! The client with its real driver, sockets and threads.
#![allow(clippy::unwrap_used)]

mod api;
mod batching;
mod blocking;
mod callbacks;
mod ownership;
mod reconnect;
mod scripted;
mod support;
