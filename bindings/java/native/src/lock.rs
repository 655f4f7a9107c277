//! The native half of `LockHandle.java`.
//!
//! Java refers to a lock by its number in the completion queue. A confirmed release frees that
//! number, but Java's handle remains usable. Each operation therefore treats an unknown number as a
//! released lock.

use crate::error::{Failure, Result};
use crate::queue::{self, Outcome, QUEUE};
use crate::wire::{Reply, Value};
use fairlock::__internal::ErrorExt;
use fairlock::__internal::queue::CompletionId;
use fairlock::{Error, Lock};
use std::time::Duration;

pub(crate) fn call(method: &str, request: Value<'_>) -> Result<Reply> {
    let number = request.field("lock").number();
    let lock = QUEUE.get_lock(number);

    let reply = match method {
        "is_held" => Reply::of(lock.is_some_and(|lock| lock.is_held())),
        "remaining" => Reply::of(lock.map_or(Duration::ZERO, |lock| lock.remaining())),
        "check" => {
            check(lock.as_ref())?;
            Reply::of(())
        }
        "fence_sql" => {
            let lock = require_lock(lock)?;
            let dialect = request.field("dialect").text().parse()?;
            Reply::of(lock.fence_sql(dialect)?)
        }
        "explain_fence_error" => {
            let dialect = request.field("dialect").text().parse()?;
            let error = request.field("error").text();
            Reply::of(require_lock(lock)?.explain_fence_error(dialect, error)?)
        }
        "detach" => {
            if let Some(lock) = lock {
                lock.detach();
            }
            Reply::of(())
        }
        "discard" => {
            QUEUE.discard(number);
            Reply::of(())
        }
        // Frees the number for Java's cleaner. If the lock is still held, `free_collected` adds a
        // warning to the queue's log. Return that warning, so that Java logs it for the right
        // client.
        "free" => match lock {
            Some(_) => {
                QUEUE.free_collected(number);
                Reply::of(QUEUE.next_log())
            }
            None => Reply::of(None::<()>),
        },
        _ => unreachable!("unknown method {method}"),
    };
    Ok(reply)
}

/// Returns the lock, or an argument error if a release has freed its number.
fn require_lock(lock: Option<Lock>) -> Result<Lock> {
    lock.ok_or_else(|| Failure::argument("lock was released or detached".to_owned()))
}

/// Returns whether the lock was released or detached, as opposed to held or lost.
fn is_released(lock: &Lock) -> bool {
    lock.check()
        .is_err_and(|error| error.lost_reason().is_none())
}

/// Fails unless the lock is held: with the loss if it was lost, and otherwise as released.
fn check(lock: Option<&Lock>) -> Result<()> {
    match lock.map(Lock::check) {
        Some(Ok(())) => Ok(()),
        Some(Err(error)) if error.lost_reason().is_some() => Err(error.into()),
        _ => Err(Failure::released()),
    }
}

pub(crate) fn submit(id: CompletionId, method: &str, request: Value<'_>) -> Result<()> {
    let number = request.field("lock").number();
    let release_outcome = move |was_held| Outcome::Release { number, was_held };

    match (method, QUEUE.get_lock(number)) {
        ("release", Some(lock)) => queue::submit_with(id, lock.release(), release_outcome),
        ("finish", Some(lock)) => {
            queue::submit_with(id, lock.finish(), move |()| release_outcome(true))
        }
        ("release" | "finish", None) => queue::complete(id, release_outcome(true)),

        ("wait_lost", Some(lock)) => queue::submit(id, lock.wait_for_end(lost_reason)),
        ("wait_lost", None) => queue::complete(id, Outcome::of(None::<()>)),

        ("renew", Some(lock)) if !is_released(&lock) => match request.optional_field("lease") {
            Some(lease) => queue::submit(id, lock.renew_for(lease.duration())),
            None => queue::submit(id, lock.renew()),
        },
        ("renew", _) => return Err(Failure::released()),

        _ => unreachable!("unknown method {method}"),
    }
    Ok(())
}

/// Returns the name of a `LostReason`, or nothing if the lock was released or detached.
fn lost_reason(loss: Option<Error>) -> Option<&'static str> {
    let reason = loss?.lost_reason()?;
    Some(reason.as_str())
}
