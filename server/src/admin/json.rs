//! JSON response bodies. Keys and tokens are encoded as in the CLI's `--json` output, and durations
//! are in seconds. Scripts depend on the field names.

use crate::commands::{Key, cluster_mode, seconds, text};
use fairlock::__internal::server::{HoldersView, LocksView, QueueView, TopKeys};
use fairlock::__internal::state::engine::Histogram;
use fairlock::__internal::state::metrics::Outcome;
use fairlock::__internal::state::view::{LockView, NodeView, Status, WaiterView};
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;

/// `/status.json`
#[derive(Serialize)]
pub(super) struct StatusBody {
    version: &'static str,
    role: String,
    node: String,
    active: Option<String>,
    term: u32,
    ready: bool,
    not_ready_reason: Option<String>,
    journal_healthy: bool,
    uptime: f64,
    held: u64,
    holders: u64,
    observers: u64,
    keys: u64,
    waiting: u64,
    detached: u64,
    pending: u64,
    connections: u64,
    cluster_mode: &'static str,
    raft: Option<Raft>,
    nodes: Vec<Node>,
    totals: Totals,
    histograms: Histograms,
    longest_queues: Vec<QueueLength>,
    oldest_locks: Vec<Lock>,
    /// Whether the two lists above are based on a scan of all keys.
    scan_complete: bool,
}

#[derive(Serialize)]
struct Node {
    address: String,
    local: bool,
    up: bool,
    role: String,
    active: bool,
    term: u32,
    synced: bool,
    lag: Option<u64>,
}

#[derive(Serialize)]
struct Raft {
    has_quorum: bool,
    voters: u64,
    term: u64,
    commit_index: u64,
    snapshot_index: u64,
}

/// Counters since startup.
#[derive(Serialize)]
struct Totals {
    requests: BTreeMap<&'static str, BTreeMap<&'static str, u64>>,
    errors: BTreeMap<&'static str, u64>,
    limits: BTreeMap<&'static str, u64>,
    granted: u64,
    handovers: u64,
    released: u64,
    expired: u64,
    deferred: u64,
    redirects: u64,
    accepted: u64,
}

#[derive(Serialize)]
struct Histograms {
    wait: Buckets,
    hold: Buckets,
    handover: Buckets,
}

/// A histogram with power-of-two buckets, as `(upper bound, count)`. Counts are not cumulative, and
/// empty buckets are omitted.
#[derive(Serialize)]
struct Buckets {
    count: u64,
    sum: f64,
    buckets: Vec<(f64, u64)>,
}

#[derive(Serialize)]
struct QueueLength {
    #[serde(flatten)]
    key: Key,
    waiters: u64,
}

/// The fields of `fairlock locks --json`, plus the hold time.
#[derive(Serialize)]
pub(super) struct Lock {
    #[serde(flatten)]
    key: Key,
    token: String,
    mode: &'static str,
    limit: Option<u32>,
    weight: u32,
    holders: u64,
    held_weight: u64,
    value: Option<String>,
    held: f64,
    remaining: f64,
    waiters: u64,
    name: Option<String>,
    address: String,
}

/// `/locks.json`
#[derive(Serialize)]
pub(super) struct Locks {
    locks: Vec<Lock>,
    /// The `after` or `after_hex` parameter for the next page.
    next: Option<Key>,
}

/// `/holders.json`
#[derive(Serialize)]
pub(super) struct Holders {
    count: u64,
    holders: Vec<Lock>,
    /// The `after` parameter for the next page.
    next: Option<String>,
}

/// `/waiters.json`, with the fields of `fairlock waiters --json`.
#[derive(Serialize)]
pub(super) struct Queue {
    #[serde(flatten)]
    key: Key,
    count: u64,
    waiters: Vec<Waiter>,
}

#[derive(Serialize)]
struct Waiter {
    position: u64,
    waited: f64,
    mode: &'static str,
    limit: Option<u32>,
    weight: u32,
    name: Option<String>,
    address: String,
}

#[derive(Serialize)]
pub(super) struct ErrorBody {
    pub(super) error: String,
}

impl StatusBody {
    pub(super) fn new(node: &Status, top_keys: &TopKeys, uptime: Duration) -> StatusBody {
        let queues = top_keys.queues.iter().map(|(key, waiters)| QueueLength {
            key: key.as_slice().into(),
            waiters: *waiters,
        });
        StatusBody {
            version: env!("CARGO_PKG_VERSION"),
            role: node.role.to_string(),
            node: node.node.clone().unwrap_or_default(),
            active: node.active.clone(),
            term: node.term,
            ready: node.not_ready.is_none(),
            not_ready_reason: node.not_ready.clone(),
            journal_healthy: node.journal_healthy,
            uptime: seconds(uptime),
            held: node.stats.held,
            holders: node.stats.holders.total(),
            observers: node.stats.observers,
            keys: node.stats.keys,
            waiting: node.stats.waiting,
            detached: node.stats.detached,
            pending: node.deferred,
            connections: node.connections,
            cluster_mode: cluster_mode(node.raft.is_some()),
            raft: node.raft.as_ref().map(|raft| Raft {
                has_quorum: raft.has_quorum,
                voters: raft.voters(),
                term: raft.term,
                commit_index: raft.commit_index,
                snapshot_index: raft.snapshot_index,
            }),
            nodes: node.nodes.iter().map(Node::from).collect(),
            totals: Totals::new(node),
            histograms: Histograms {
                wait: Buckets::from(&node.wait_times),
                hold: Buckets::from(&node.hold_times),
                handover: Buckets::from(&node.counters.delivery_times),
            },
            longest_queues: queues.collect(),
            oldest_locks: top_keys.oldest.iter().map(Lock::from).collect(),
            scan_complete: top_keys.complete,
        }
    }
}

impl Totals {
    fn new(node: &Status) -> Totals {
        let mut requests: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        for (operation, outcome, count) in node.counters.requests() {
            let outcomes = requests.entry(operation).or_default();
            outcomes.insert(Outcome::as_str(outcome), count);
        }
        let errors = node.counters.errors();
        Totals {
            requests,
            errors: errors.map(|(code, count)| (code.as_str(), count)).collect(),
            limits: node
                .counters
                .limits()
                .map(|(limit, count)| (limit.as_str(), count))
                .collect(),
            granted: node.stats.granted,
            handovers: node.stats.granted_to_waiters,
            released: node.stats.released,
            expired: node.stats.expired,
            deferred: node.counters.deferred,
            redirects: node.counters.redirects,
            accepted: node.counters.accepted,
        }
    }
}

impl From<&NodeView> for Node {
    fn from(node: &NodeView) -> Node {
        Node {
            address: node.address.clone(),
            local: node.is_self,
            up: node.alive,
            role: node.role.to_string(),
            active: node.active,
            term: node.term,
            synced: node.synced,
            lag: node.lag,
        }
    }
}

impl From<&Histogram> for Buckets {
    fn from(histogram: &Histogram) -> Buckets {
        let buckets = histogram.buckets().filter(|(_, count)| *count > 0);
        Buckets {
            count: histogram.count(),
            sum: histogram.sum(),
            buckets: buckets
                .map(|(power, count)| (2_f64.powi(power.cast_signed()) / 1e6, count))
                .collect(),
        }
    }
}

impl From<&LockView> for Lock {
    fn from(lock: &LockView) -> Lock {
        Lock {
            key: lock.key.as_slice().into(),
            token: lock.token.to_string(),
            mode: lock.mode.as_str(),
            limit: lock.mode.limit().map(u32::from),
            weight: lock.mode.weight(),
            holders: lock.holders,
            held_weight: lock.held_weight,
            value: text(lock.value.as_deref()),
            held: seconds(lock.held_for),
            remaining: seconds(lock.remaining),
            waiters: lock.waiters,
            name: text(lock.name.as_deref()),
            address: lock.address.clone(),
        }
    }
}

impl From<LocksView> for Locks {
    fn from(page: LocksView) -> Locks {
        Locks {
            locks: page.locks.iter().map(Lock::from).collect(),
            next: page.next.as_deref().map(Key::from),
        }
    }
}

impl From<HoldersView> for Holders {
    fn from(page: HoldersView) -> Holders {
        Holders {
            count: page.count,
            holders: page.holders.iter().map(Lock::from).collect(),
            next: page.next.map(|token| token.to_string()),
        }
    }
}

impl Queue {
    pub(super) fn new(key: &[u8], queue: &QueueView) -> Queue {
        Queue {
            key: key.into(),
            count: queue.length,
            waiters: queue.waiters.iter().map(Waiter::from).collect(),
        }
    }
}

impl From<&WaiterView> for Waiter {
    fn from(waiter: &WaiterView) -> Waiter {
        Waiter {
            position: waiter.position,
            waited: seconds(waiter.waited),
            mode: waiter.mode.as_str(),
            limit: waiter.mode.limit().map(u32::from),
            weight: waiter.mode.weight(),
            name: text(waiter.name.as_deref()),
            address: waiter.address.clone(),
        }
    }
}
