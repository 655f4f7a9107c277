//! Scripted tests of whole nodes, in virtual time.

mod acl;
mod connections;
mod contention;
mod deferred;
mod disconnects;
mod discovery;
mod gate;
mod handoff;
mod harness;
mod identity;
mod incidents;
mod merge;
mod modes;
mod network;
mod notifications;
mod observers;
mod one_way;
mod pauses;
mod peers;
mod raft;
mod rivals;
mod silent_links;
mod steps;
mod terms;
mod waits;
