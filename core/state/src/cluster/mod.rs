//! Election, replication and failover.

pub mod election;
pub mod handshake;
pub mod membership;
pub mod message;
