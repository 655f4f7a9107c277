//! The records that cross between Rust and Python, with their fields passed by name.
//!
//! Each record except [`Options`] becomes a `dict`, which `_native.pyi` describes. Durations are in
//! seconds. `fairlock._convert` turns the results of queries into public classes. The package reads
//! the fields of [`FenceSql`] and [`LogRecord`] where it uses them.
//!
//! **Add each new record to [`intern_names`].** PyO3's derives keep the name of each field in a
//! lazy cell, which can hang a forked child unless it is initialized at import; see
//! [`crate::globals`].

#![allow(clippy::disallowed_macros)]

use fairlock::{LogLevel, Token};
use pyo3::prelude::*;
use std::num::NonZeroU32;

/// Converts one value of each record type, so that no later conversion initializes a cell.
pub(crate) fn intern_names(py: Python<'_>) -> PyResult<()> {
    let options = py.import("fairlock._options")?.call_method0("Options")?;
    options.extract::<Options>()?;

    FenceSql::default().into_pyobject(py)?;
    HeldLock::default().into_pyobject(py)?;
    Holders::default().into_pyobject(py)?;
    KeyState::default().into_pyobject(py)?;
    Leader::default().into_pyobject(py)?;
    LockPage::default().into_pyobject(py)?;
    LogRecord::default().into_pyobject(py)?;
    Status::default().into_pyobject(py)?;
    Waiter::default().into_pyobject(py)?;
    Waiters::default().into_pyobject(py)?;
    Ok(())
}

/// The attributes of `fairlock._options.Options` that the Rust client needs.
///
/// None of them may be a property, because this crate must not run Python code.
#[derive(FromPyObject)]
pub(crate) struct Options {
    pub(crate) shared: bool,
    pub(crate) limit: Option<u32>,
    pub(crate) weight: Option<u32>,
    pub(crate) value: Option<Vec<u8>>,
    pub(crate) lease: Option<f64>,
    pub(crate) wait: Option<f64>,
    pub(crate) keep_alive: Option<bool>,
    pub(crate) min_hold: Option<f64>,
    pub(crate) max_hold: Option<f64>,
    pub(crate) release_after_disconnect: Option<f64>,
}

#[derive(Default, IntoPyObject)]
pub(crate) struct FenceSql {
    table: String,
    claim: String,
    check: String,
    reset: Option<String>,
    mark: Option<String>,
    verify: String,
}

impl From<fairlock::FenceSql> for FenceSql {
    fn from(sql: fairlock::FenceSql) -> Self {
        Self {
            table: sql.table,
            claim: sql.claim,
            check: sql.check,
            reset: sql.reset,
            mark: sql.mark,
            verify: sql.verify,
        }
    }
}

#[derive(Default, IntoPyObject)]
pub(crate) struct HeldLock {
    key: Vec<u8>,
    token: u64,
    state: &'static str,
    age: f64,
    remaining: f64,
    waiters: u64,
    user: Option<String>,
    name: Option<String>,
    address: String,
    mode: &'static str,
    limit: Option<NonZeroU32>,
    weight: u32,
    holders: u64,
    held_weight: u64,
    value: Option<Vec<u8>>,
}

impl From<fairlock::HeldLock> for HeldLock {
    fn from(lock: fairlock::HeldLock) -> Self {
        Self {
            key: lock.key_bytes,
            token: lock.token.get(),
            state: lock.state.as_str(),
            age: lock.age.as_secs_f64(),
            remaining: lock.remaining.as_secs_f64(),
            waiters: lock.waiters,
            user: lock.user,
            name: client_name(lock.name),
            address: lock.address,
            mode: lock.mode.as_str(),
            limit: lock.mode.limit(),
            weight: lock.mode.weight(),
            holders: lock.holders,
            held_weight: lock.held_weight,
            value: lock.value_bytes,
        }
    }
}

#[derive(Default, IntoPyObject)]
pub(crate) struct Holders {
    count: u64,
    first: Vec<HeldLock>,
}

impl From<fairlock::Holders> for Holders {
    fn from(holders: fairlock::Holders) -> Self {
        Self {
            count: holders.count,
            first: holders.first.into_iter().map(HeldLock::from).collect(),
        }
    }
}

#[derive(Default, IntoPyObject)]
pub(crate) struct KeyState {
    waiters: u64,
    /// `None` if the key is free.
    holder: Option<HeldLock>,
}

impl From<fairlock::KeyState> for KeyState {
    fn from(state: fairlock::KeyState) -> Self {
        match state {
            fairlock::KeyState::Held(lock) => Self {
                waiters: lock.waiters,
                holder: Some(lock.into()),
            },
            fairlock::KeyState::Free { waiters, .. } => Self {
                waiters,
                holder: None,
            },
            _ => unreachable!("unhandled key state {state:?}"),
        }
    }
}

#[derive(Default, IntoPyObject)]
pub(crate) struct Leader {
    value: Vec<u8>,
    token: u64,
    name: Option<String>,
}

impl From<fairlock::Leader> for Leader {
    fn from(leader: fairlock::Leader) -> Self {
        Self {
            value: leader.value_bytes,
            token: leader.token.get(),
            name: client_name(leader.name),
        }
    }
}

#[derive(Default, IntoPyObject)]
pub(crate) struct LockPage {
    locks: Vec<HeldLock>,
    next: Option<Vec<u8>>,
}

impl From<fairlock::LockPage> for LockPage {
    fn from(page: fairlock::LockPage) -> Self {
        Self {
            locks: page.locks.into_iter().map(HeldLock::from).collect(),
            next: page.next,
        }
    }
}

// The levels of Python's `logging`.
const DEBUG: u8 = 10;
const INFO: u8 = 20;
const WARNING: u8 = 30;

#[derive(Default, IntoPyObject)]
pub(crate) struct LogRecord {
    level: u8,
    message: String,
    event: &'static str,
    key: Option<Vec<u8>>,
    server: Option<String>,
    token: Option<u64>,
    duration: Option<f64>,
    outcome: Option<&'static str>,
}

impl From<fairlock::LogRecord> for LogRecord {
    fn from(record: fairlock::LogRecord) -> Self {
        Self {
            level: match record.level {
                LogLevel::Debug => DEBUG,
                LogLevel::Info => INFO,
                LogLevel::Warn => WARNING,
            },
            message: record.message,
            event: record.event,
            key: record.key,
            server: record.server,
            token: record.token.map(Token::get),
            duration: record.duration.map(|duration| duration.as_secs_f64()),
            outcome: record.outcome,
        }
    }
}

#[derive(Default, IntoPyObject)]
pub(crate) struct Status {
    role: &'static str,
    node: String,
    active: Option<String>,
    term: u32,
    held: u64,
    waiting: u64,
    connections: u64,
    standbys: Vec<String>,
    peers: Vec<String>,
    voters: Option<u64>,
    preemption_suspended: bool,
    problem: Option<String>,
    cluster_id: Option<String>,
    version: String,
}

impl From<fairlock::Status> for Status {
    fn from(status: fairlock::Status) -> Self {
        Self {
            role: status.role.as_str(),
            node: status.node,
            active: status.active,
            term: status.term,
            held: status.held,
            waiting: status.waiting,
            connections: status.connections,
            standbys: status.standbys,
            peers: status.peers,
            voters: status.voters,
            preemption_suspended: status.preemption_suspended,
            problem: status.problem,
            cluster_id: status.cluster_id,
            version: status.version,
        }
    }
}

#[derive(Default, IntoPyObject)]
pub(crate) struct Waiter {
    position: u64,
    waited: f64,
    user: Option<String>,
    name: Option<String>,
    address: String,
    mode: &'static str,
    limit: Option<NonZeroU32>,
    weight: u32,
}

impl From<fairlock::Waiter> for Waiter {
    fn from(waiter: fairlock::Waiter) -> Self {
        Self {
            position: waiter.position,
            waited: waiter.waited.as_secs_f64(),
            user: waiter.user,
            name: client_name(waiter.name),
            address: waiter.address,
            mode: waiter.mode.as_str(),
            limit: waiter.mode.limit(),
            weight: waiter.mode.weight(),
        }
    }
}

#[derive(Default, IntoPyObject)]
pub(crate) struct Waiters {
    count: u64,
    first: Vec<Waiter>,
}

impl From<fairlock::Waiters> for Waiters {
    fn from(waiters: fairlock::Waiters) -> Self {
        Self {
            count: waiters.count,
            first: waiters.first.into_iter().map(Waiter::from).collect(),
        }
    }
}

fn client_name(name: Option<Vec<u8>>) -> Option<String> {
    name.map(|name| String::from_utf8_lossy(&name).into_owned())
}
