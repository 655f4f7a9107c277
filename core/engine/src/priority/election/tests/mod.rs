//! Tests that run the election in a model of the network, disks and replication.
//!
//! `model` explores every interleaving within a fault budget. The scripted tests follow a single
//! one, and check timing and particular rules. Both check the same invariants after every step.

mod checker;
mod fingerprint;
mod invariants;
mod scenario;
mod step;
mod world;

mod failover;
mod handoff;
mod model;
mod pause;
mod preemption;
mod random;
mod split_brain;
mod startup;
mod terms;
