//! Plain result objects, documented under the same names in `index.d.ts`.

use fairlock::LogLevel;
use napi::bindgen_prelude::{BigInt, Uint8Array};
use napi_derive::napi;
use std::time::Duration;

/// Decodes a key, value or name, replacing invalid UTF-8.
fn to_text(bytes: impl AsRef<[u8]>) -> String {
    String::from_utf8_lossy(bytes.as_ref()).into_owned()
}

pub(crate) fn to_bytes(bytes: impl Into<Vec<u8>>) -> Uint8Array {
    Uint8Array::new(bytes.into())
}

pub(crate) fn to_millis(duration: Duration) -> f64 {
    duration.as_nanos() as f64 / 1e6
}

#[napi(object, object_from_js = false, use_nullable = true)]
pub(crate) struct HeldLock {
    pub key: String,
    pub key_bytes: Uint8Array,
    pub token: BigInt,
    pub state: &'static str,
    pub age_ms: f64,
    pub remaining_ms: f64,
    pub user: Option<String>,
    pub mode: &'static str,
    pub limit: Option<u32>,
    pub weight: u32,
    pub holders: f64,
    pub held_weight: f64,
    pub value: Option<String>,
    pub value_bytes: Option<Uint8Array>,
    pub waiters: f64,
    pub name: Option<String>,
    pub address: String,
}

#[napi(object, object_from_js = false, use_nullable = true)]
pub(crate) struct Holders {
    pub count: f64,
    pub first: Vec<HeldLock>,
}

#[napi(object, object_from_js = false, use_nullable = true)]
pub(crate) struct Leader {
    pub value: String,
    pub value_bytes: Uint8Array,
    pub token: BigInt,
    pub name: Option<String>,
}

#[napi(object, object_from_js = false, use_nullable = true)]
pub(crate) struct LockPage {
    pub locks: Vec<HeldLock>,
    pub next: Option<Uint8Array>,
}

#[napi(object, object_from_js = false, use_nullable = true)]
pub(crate) struct Waiter {
    pub position: f64,
    pub waited_ms: f64,
    pub user: Option<String>,
    pub mode: &'static str,
    pub limit: Option<u32>,
    pub weight: u32,
    pub name: Option<String>,
    pub address: String,
}

#[napi(object, object_from_js = false, use_nullable = true)]
pub(crate) struct Waiters {
    pub count: f64,
    pub first: Vec<Waiter>,
}

#[napi(object, object_from_js = false, use_nullable = true)]
pub(crate) struct Status {
    pub role: String,
    pub node: String,
    pub active: Option<String>,
    pub term: u32,
    pub held: f64,
    pub waiting: f64,
    pub connections: f64,
    pub standbys: Vec<String>,
    pub peers: Vec<String>,
    pub voters: Option<f64>,
    pub preemption_suspended: bool,
    pub problem: Option<String>,
    pub cluster_id: Option<String>,
    pub version: String,
}

// Without `use_nullable`, a `None` field is omitted instead of `null`, as `index.d.ts` declares.
#[napi(object, object_from_js = false)]
pub(crate) struct LogRecord {
    pub level: &'static str,
    pub event: &'static str,
    pub key: Option<String>,
    pub key_bytes: Option<Uint8Array>,
    pub server: Option<String>,
    pub message: String,
    pub token: Option<BigInt>,
    pub duration_ms: Option<f64>,
    pub outcome: Option<&'static str>,
}

impl From<fairlock::HeldLock> for HeldLock {
    fn from(lock: fairlock::HeldLock) -> Self {
        Self {
            key: to_text(&lock.key_bytes),
            key_bytes: to_bytes(lock.key_bytes),
            token: BigInt::from(lock.token.get()),
            state: lock.state.as_str(),
            age_ms: to_millis(lock.age),
            remaining_ms: to_millis(lock.remaining),
            user: lock.user,
            mode: lock.mode.as_str(),
            limit: lock.mode.limit().map(u32::from),
            weight: lock.mode.weight(),
            holders: lock.holders as f64,
            held_weight: lock.held_weight as f64,
            value: lock.value_bytes.as_ref().map(to_text),
            value_bytes: lock.value_bytes.map(to_bytes),
            waiters: lock.waiters as f64,
            name: lock.name.map(to_text),
            address: lock.address,
        }
    }
}

impl From<fairlock::Holders> for Holders {
    fn from(holders: fairlock::Holders) -> Self {
        Self {
            count: holders.count as f64,
            first: holders.first.into_iter().map(HeldLock::from).collect(),
        }
    }
}

impl From<fairlock::Leader> for Leader {
    fn from(leader: fairlock::Leader) -> Self {
        Self {
            value: to_text(&leader.value_bytes),
            value_bytes: to_bytes(leader.value_bytes),
            token: leader.token.get().into(),
            name: leader.name.map(to_text),
        }
    }
}

impl From<fairlock::LockPage> for LockPage {
    fn from(page: fairlock::LockPage) -> Self {
        Self {
            locks: page.locks.into_iter().map(HeldLock::from).collect(),
            next: page.next.map(to_bytes),
        }
    }
}

impl From<fairlock::Waiter> for Waiter {
    fn from(waiter: fairlock::Waiter) -> Self {
        Self {
            position: waiter.position as f64,
            waited_ms: to_millis(waiter.waited),
            user: waiter.user,
            mode: waiter.mode.as_str(),
            limit: waiter.mode.limit().map(u32::from),
            weight: waiter.mode.weight(),
            name: waiter.name.map(to_text),
            address: waiter.address,
        }
    }
}

impl From<fairlock::Waiters> for Waiters {
    fn from(waiters: fairlock::Waiters) -> Self {
        Self {
            count: waiters.count as f64,
            first: waiters.first.into_iter().map(Waiter::from).collect(),
        }
    }
}

impl From<fairlock::Status> for Status {
    fn from(status: fairlock::Status) -> Self {
        Self {
            role: status.role.to_string(),
            node: status.node,
            active: status.active,
            term: status.term,
            held: status.held as f64,
            waiting: status.waiting as f64,
            connections: status.connections as f64,
            standbys: status.standbys,
            peers: status.peers,
            voters: status.voters.map(|voters| voters as f64),
            preemption_suspended: status.preemption_suspended,
            problem: status.problem,
            cluster_id: status.cluster_id,
            version: status.version,
        }
    }
}

impl From<fairlock::LogRecord> for LogRecord {
    fn from(record: fairlock::LogRecord) -> Self {
        Self {
            level: match record.level {
                LogLevel::Debug => "debug",
                LogLevel::Info => "info",
                LogLevel::Warn => "warn",
            },
            event: record.event,
            key: record.key.as_ref().map(to_text),
            key_bytes: record.key.map(to_bytes),
            server: record.server,
            message: record.message,
            token: record.token.map(|token| token.get().into()),
            duration_ms: record.duration.map(|time| time.as_secs_f64() * 1e3),
            outcome: record.outcome,
        }
    }
}
