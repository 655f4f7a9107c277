//! Converts values between Rust and Python. `fairlock._types` names the fields of the tuples.

use fairlock::{HeldLock, Holders, KeyState, Leader, LockPage, Status, Token, Waiters};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use std::time::Duration;

/// A Rust value that can be sent to another thread and converted to a Python object there.
pub(crate) trait SendValue: for<'py> IntoPyObject<'py> + Send + 'static {}

impl<T: for<'py> IntoPyObject<'py> + Send + 'static> SendValue for T {}

pub(crate) fn duration(seconds: f64) -> PyResult<Duration> {
    Duration::try_from_secs_f64(seconds).map_err(|error| PyValueError::new_err(error.to_string()))
}

pub(crate) fn token(number: u64) -> PyResult<Token> {
    Token::new(number).ok_or_else(|| PyValueError::new_err(format!("invalid token {number}")))
}

pub(crate) fn key_state(state: KeyState) -> impl SendValue {
    match state {
        KeyState::Held(lock) => (lock.waiters, Some(held_lock(lock))),
        KeyState::Free { waiters, .. } => (waiters, None),
        _ => unreachable!("unhandled key state {state:?}"),
    }
}

pub(crate) fn waiters(waiters: Waiters) -> impl SendValue {
    let rows = waiters.first.into_iter().map(|waiter| {
        (
            waiter.position,
            waiter.waited.as_secs_f64(),
            waiter.user,
            client_name(waiter.name),
            waiter.address,
            waiter.mode.as_str(),
            waiter.mode.limit(),
            waiter.mode.weight(),
        )
    });
    (waiters.count, rows.collect::<Vec<_>>())
}

pub(crate) fn holders(holders: Holders) -> impl SendValue {
    let rows: Vec<_> = holders.first.into_iter().map(held_lock).collect();
    (holders.count, rows)
}

pub(crate) fn leader(leader: Option<Leader>) -> impl SendValue {
    leader.map(|leader| {
        (
            leader.value_bytes,
            leader.token.get(),
            client_name(leader.name),
        )
    })
}

pub(crate) fn lock_page(page: LockPage) -> impl SendValue {
    let rows: Vec<_> = page.locks.into_iter().map(held_lock).collect();
    (rows, page.next)
}

pub(crate) fn status(status: Status) -> impl SendValue {
    (
        status.role.as_str(),
        status.node,
        status.active,
        status.term,
        status.held,
        status.waiting,
        status.connections,
        status.standbys,
        status.peers,
        status.voters,
        status.preemption_suspended,
        // PyO3 converts tuples of at most 12.
        (status.problem, status.cluster_id, status.version),
    )
}

pub(crate) fn held_lock(lock: HeldLock) -> impl SendValue {
    (
        lock.key_bytes,
        // The fields are grouped because PyO3 converts tuples of at most 12.
        (
            lock.token.get(),
            lock.state.as_str(),
            lock.age.as_secs_f64(),
            lock.remaining.as_secs_f64(),
            lock.waiters,
        ),
        (lock.user, client_name(lock.name), lock.address),
        lock.mode.as_str(),
        lock.mode.limit(),
        lock.mode.weight(),
        lock.holders,
        lock.held_weight,
        lock.value_bytes,
    )
}

fn client_name(name: Option<Vec<u8>>) -> Option<String> {
    name.map(|name| String::from_utf8_lossy(&name).into_owned())
}
