//! Scripted scenarios for whole clusters. Node 0 has the highest priority, and leads at first.

mod disk_faults;
mod failover;
mod handoff;
mod membership;
mod reads;
mod replication;
