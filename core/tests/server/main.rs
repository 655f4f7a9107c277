//! Tests of embedded servers, using the wire protocol over real sockets.

mod cluster;
mod connections;
mod lifecycle;
mod lists;
mod nodes;
mod other_protocols;
mod protocol;
mod raft;
mod restart;
mod secret_files;
mod security;
mod stress;
mod users;
mod waiting;
