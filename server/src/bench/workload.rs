//! Workload definitions.

use clap::ValueEnum;

/// A value of `--workload`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum WorkloadName {
    /// One connection, one request at a time
    Single,
    /// 64 connections, one request at a time on each
    Connections,
    /// 4 connections, 64 requests in flight on each
    Pipelined,
    /// 16 connections contending for one key
    HotKey,
    /// 100,000 held keys; measures memory per key
    Held,
    /// 10,000 waiters for one key; measures memory per waiter and release-to-grant latency
    Queue,
    /// 10,000 leases expiring together; measures the delay until the next grant
    Expiry,
}

/// The parameters of one benchmark run.
#[derive(Clone, Copy)]
pub(crate) struct Workload {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) connections: u32,
    /// Requests in flight per connection.
    pub(super) depth: u32,
    /// The number of keys or waiters in a fixed-size workload.
    pub(super) count: u32,
    /// The length of each key. It is at least 20, which fits `bench:`, six digits of the pid and
    /// the eight digits of the key's number.
    pub(super) key_bytes: u16,
    /// Pairs per second in an uncontended workload. `None` runs it as fast as possible.
    pub(super) rate: Option<u32>,
}

impl Workload {
    /// Whether the workload runs for a fixed time rather than to a fixed count.
    pub(super) fn is_timed(&self) -> bool {
        matches!(self.kind, Kind::Uncontended | Kind::HotKey)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Each pair uses a new key.
    Uncontended,
    /// All workers contend for one key.
    HotKey,
    /// Holds many keys at once.
    Held,
    /// Builds a long queue for one key, then drains it.
    Queue,
    /// Lets many leases expire together, each with one waiter.
    Expiry,
}

impl From<WorkloadName> for Workload {
    fn from(name: WorkloadName) -> Workload {
        let single = Workload {
            name: "single",
            kind: Kind::Uncontended,
            connections: 1,
            depth: 1,
            count: 0,
            key_bytes: 20,
            rate: None,
        };
        let pipelined = Workload {
            name: "pipelined",
            connections: 4,
            depth: 64,
            ..single
        };

        match name {
            WorkloadName::Single => single,
            WorkloadName::Connections => Workload {
                name: "connections",
                connections: 64,
                ..single
            },
            WorkloadName::Pipelined => pipelined,
            WorkloadName::HotKey => Workload {
                name: "hot-key",
                kind: Kind::HotKey,
                connections: 16,
                ..single
            },
            WorkloadName::Held => Workload {
                name: "held",
                kind: Kind::Held,
                count: 100_000,
                ..pipelined
            },
            WorkloadName::Queue => Workload {
                name: "queue",
                kind: Kind::Queue,
                count: 10_000,
                ..pipelined
            },
            WorkloadName::Expiry => Workload {
                name: "expiry",
                kind: Kind::Expiry,
                count: 10_000,
                ..pipelined
            },
        }
    }
}
