//! Tests of embedded servers, using the wire protocol over real sockets.
#![cfg(feature = "server")]

mod cluster;
mod nodes;
#[allow(unreachable_pub, reason = "the process tests use the same client")]
mod raw;

mod connections;
mod lifecycle;
mod lists;
mod protocol;
#[cfg(feature = "raft")]
mod raft;
mod restart;
mod security;
mod stress;
mod users;
mod waiting;
