//! In-process clusters in Raft mode, over real sockets and files.
//!
//! The lines are those of `docs/protocol.md`: `A key lease wait` (acquire), `R` (release),
//! `K` (renew), `I` (inspect), `G` (members), `S` (status) and `M` (redirect).

mod failover;
mod members;
mod misconfiguration;
mod restart;
