//! Passes results, errors and log records to Go.

use crate::host;
use crate::memory::{lend, lend_optional};
use crate::options::go_name;
use fairlock_protocol::{Mode, Token};
use fairlock_session::{
    CallOutcome, Error, ErrorExt, ErrorKind, HeldLock, KeyState, LogLevel, LogRecord, LostReason,
    Status, Waiter,
};
use std::time::Duration;

/// Passes the parts of a successful call's result.
pub(crate) fn outcome(outcome: &CallOutcome) {
    match outcome {
        CallOutcome::Acquired {
            lock,
            key,
            token,
            others,
        } => {
            let lock = (*lock).into();
            host::grant(lock, lend(key.bytes()), token.get());
            for (key, token) in others {
                host::grant(lock, lend(key.bytes()), token.get());
            }
        }
        CallOutcome::NotAcquired(timeout) => error_as("not_acquired", timeout),
        CallOutcome::Confirmed | CallOutcome::Evicted(Some(_)) => host::confirmed(),
        CallOutcome::Key(state) => match &**state {
            KeyState::Free { waiters } => host::count(*waiters),
            KeyState::Held(held) => {
                host::count(held.waiters);
                holder(held);
            }
            _ => {}
        },
        CallOutcome::Holders(holders) => {
            host::count(holders.count);
            holders.first.iter().for_each(holder);
        }
        CallOutcome::Waiters(waiters) => {
            host::count(waiters.count);
            waiters.first.iter().for_each(waiter);
        }
        CallOutcome::Locks(page) => {
            page.locks.iter().for_each(holder);
            if let Some(after) = &page.next {
                host::next_page(lend(after));
            }
        }
        CallOutcome::Leader(Some(leader)) => host::leader(
            leader.token.get(),
            lend(&leader.value_bytes),
            lend_optional(leader.name.as_ref()),
        ),
        CallOutcome::Status(node) => status(node),
        // The other outcomes are empty results.
        _ => {}
    }
}

pub(crate) fn error(error: &Error) {
    let kind = match error.kind() {
        ErrorKind::WaitTimeout => "wait_timeout",
        ErrorKind::ConnectionFailed => "connection_failed",
        ErrorKind::Refused { .. } => "refused",
        ErrorKind::LockLost { .. } => "lock_lost",
        ErrorKind::ReleaseUnconfirmed => "release_unconfirmed",
        ErrorKind::StaleToken => "stale_token",
        ErrorKind::Closed => "closed",
        ErrorKind::Cancelled => "cancelled",
        _ => "invalid_argument",
    };
    error_as(kind, error);
}

/// Passes an error under `kind`, which is a key of `errorKinds` in `host.go`.
fn error_as(kind: &str, error: &Error) {
    let message = match error.as_invalid_duration() {
        Some(invalid) => invalid.message(go_name(invalid.option), format!("{:?}", invalid.value)),
        None => error.to_string(),
    };

    if let Some(held) = error.holder() {
        holder(held);
    }
    host::error(
        lend(kind),
        lend(&message),
        lend_optional(error.key_bytes()),
        lend_optional(error.code()),
        lend_optional(error.lost_reason().map(LostReason::as_str)),
        error.position().unwrap_or(0),
        error.is_retryable(),
        std::error::Error::source(error).is_some(),
    );
}

pub(crate) fn log(record: &LogRecord) {
    // The values of `slog.Level`.
    let level = match record.level {
        LogLevel::Debug => -4,
        LogLevel::Info => 0,
        LogLevel::Warn => 4,
    };

    host::log(
        level,
        lend(record.event),
        lend(&record.message),
        lend_optional(record.key.as_ref()),
        lend_optional(record.server.as_ref()),
        record.token.map_or(0, Token::get),
        lend_optional(record.outcome),
        record.duration.map_or(0, nanos),
    );
}

/// Converts to a `time.Duration`, saturating at its maximum.
pub(crate) fn nanos(duration: Duration) -> u64 {
    duration.as_nanos().min(i64::MAX as u128) as u64
}

/// Returns the limit of a permit, or zero for a lock.
fn limit(mode: Mode) -> u32 {
    mode.limit().map_or(0, u32::from)
}

fn holder(held: &HeldLock) {
    host::holder(
        lend(&held.key_bytes),
        held.token.get(),
        lend(held.mode.as_str()),
        limit(held.mode),
        held.mode.weight(),
        lend_optional(held.value_bytes.as_ref()),
        lend(held.state.as_str()),
        nanos(held.age),
        nanos(held.remaining),
        held.holders,
        held.held_weight,
        held.waiters,
        lend_optional(held.user.as_ref()),
        lend_optional(held.name.as_ref()),
        lend(&held.address),
    );
}

fn waiter(waiter: &Waiter) {
    host::waiter(
        waiter.position,
        lend(waiter.mode.as_str()),
        limit(waiter.mode),
        waiter.mode.weight(),
        nanos(waiter.waited),
        lend_optional(waiter.user.as_ref()),
        lend_optional(waiter.name.as_ref()),
        lend(&waiter.address),
    );
}

fn status(status: &Status) {
    host::status(
        lend_optional(status.cluster_id.as_ref()),
        lend(&status.version),
        lend(status.role.as_str()),
        lend(&status.node),
        lend_optional(status.active.as_ref()),
        status.term,
        status.held,
        status.waiting,
        status.connections,
        lend(&status.standbys.join(",")),
        lend(&status.peers.join(",")),
        status.voters.unwrap_or(0),
        status.preemption_suspended,
        lend_optional(status.problem.as_ref()),
    );
}
