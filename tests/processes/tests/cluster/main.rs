//! Clusters of server processes under faults, checked against the history of their clients.

mod discovery;
mod disks;
mod failover;
mod handoff;
mod identity;
mod journals;
mod membership;
mod modes;
mod partitions;
mod resync;
