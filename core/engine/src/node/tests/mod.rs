//! Scripted tests of whole nodes, in virtual time.

mod acl;
mod connections;
mod contention;
mod deferred;
mod discovery;
mod gate;
mod handoff;
mod harness;
mod holders;
mod identity;
mod incidents;
mod merge;
mod modes;
mod network;
mod observers;
mod one_way;
mod peers;
mod raft;
mod steps;
mod terms;
mod waits;
