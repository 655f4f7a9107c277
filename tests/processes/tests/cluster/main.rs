//! Clusters of server processes under faults, checked against the history of their clients.
//!
//! A test usually runs a [`Load`], and waits for some grants before and after each fault, so that
//! the fault hits busy clients. The exact numbers of clients and grants do not matter. The argument
//! of `assert_valid` is the least number of grants, so that an empty history cannot pass.
//!
//! `A key 600 5` acquires a key with a lease of 600 s, which outlasts any test, and waits at most
//! 5 s. A wait of `-` does not wait. See `docs/protocol.md` for the other requests.

/// Defines the tests `NAME::priority` and `NAME::raft` for each function `NAME(Mode)`.
macro_rules! in_both_modes {
    ($($name:ident),* $(,)?) => {$(
        mod $name {
            #[test]
            fn priority() {
                super::$name(crate::Mode::Priority);
            }

            #[test]
            fn raft() {
                super::$name(crate::Mode::Raft);
            }
        }
    )*};
}

mod discovery;
mod disks;
mod failover;
mod fsyncs;
mod handoff;
mod identity;
mod journals;
mod logs;
mod membership;
mod modes;
mod partitions;
#[cfg(target_os = "linux")]
mod ports;
mod reads;
mod reconfigure;
mod recover;
mod relays;
mod resync;
mod rotation;
#[cfg(target_os = "linux")]
mod stalls;
#[cfg(target_os = "linux")]
mod storms;
mod strace;
mod upgrade;

use fairlock_processes::history::FaultWindow;
use fairlock_processes::load::{Load, LockQueue, RETRY_FOR};
use fairlock_test_support::{Cluster, TIMEOUT};
use std::time::Duration;

/// The `cluster_mode` of a test.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Priority,
    Raft,
}

impl Mode {
    fn argument(self) -> &'static str {
        match self {
            Mode::Priority => "--cluster-mode=priority",
            Mode::Raft => "--cluster-mode=raft",
        }
    }

    /// Starts a cluster, and waits until node 0 is active and the others are synced.
    fn start(self, size: usize, arguments: &[&str]) -> Cluster {
        Cluster::start_with(size, &[&[self.argument()], arguments].concat())
    }

    /// A Raft election has no time bound, because votes can split, so those clients retry longer.
    fn retry_for(self) -> Duration {
        match self {
            Mode::Priority => RETRY_FOR,
            Mode::Raft => TIMEOUT,
        }
    }

    /// Starts `clients` clients with `threads` threads each, which acquire and release in a loop.
    fn load(self, servers: &[String], clients: usize, threads: usize) -> Load {
        Load::start_with_retry(servers, clients, threads, self.retry_for())
    }

    /// Acquires `key`, and returns a handle that queues waiters behind that holder.
    fn hold(self, servers: &[String], key: &str, lease: Duration) -> LockQueue {
        LockQueue::hold_with_retry(servers, key, lease, self.retry_for())
    }

    /// Returns the size of the smallest cluster that still serves after losing `failures` nodes.
    fn size_to_survive(self, failures: usize) -> usize {
        match self {
            Mode::Priority => failures + 1,
            Mode::Raft => 2 * failures + 1,
        }
    }

    /// Returns the windows that excuse anomalies. No fault does in Raft mode.
    fn excuses(self, windows: &[FaultWindow]) -> &[FaultWindow] {
        match self {
            Mode::Priority => windows,
            Mode::Raft => &[],
        }
    }
}
