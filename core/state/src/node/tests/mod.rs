//! Scripted tests of whole nodes, in virtual time.

mod acl;
mod gate;
mod harness;
mod merge;
mod peers;
mod raft;
mod sessions;
