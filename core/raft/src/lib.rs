//! The replicated log of fairlock's Raft mode ("Raft mode" in `docs/semantics.md`).
//!
//! Elections, replication and membership come from [`openraft`]. This crate adds storage, a peer
//! protocol and a non-generic interface: the [`ReplicaChannels`]. Payloads are opaque.
//!
//! The application keeps one copy of its state. As a follower, it applies committed payloads. As
//! the leader, it changes its state first and proposes the changes afterwards. Such a period is an
//! *epoch*, identified by the index of the entry that began it. Proposals from an earlier epoch are
//! ignored. If an epoch may have left uncommitted changes, the application rebuilds its state from
//! the committed [`History`].

#![forbid(unsafe_code)]

mod api;
mod backoff;
mod dial_check;
mod disk;
mod failovers;
mod files;
mod health;
mod invariants;
mod log;
mod machine;
mod membership;
mod network;
mod node;
mod port;
mod probe;
mod replica;
#[cfg(not(test))]
mod runtime;
mod storage;
mod survivor;
#[cfg(test)]
mod tests;
mod types;
mod watchdog;
mod wire;

#[cfg(test)]
use tests::runtime;

pub use api::{
    Barrier, Connecting, History, Host, Payload, PeerTransport, ReplicaConfig, Stream, Update,
};
pub use port::{PortFault, PortState};
pub use replica::{ReplicaChannels, spawn};
pub use storage::Storage;
pub use survivor::Survivor;
