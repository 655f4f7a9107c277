//! The native half of `LockHandle.java`.
//!
//! A confirmed release frees the number of a lock, so an unknown number is that of a released lock.

use crate::error::{Failure, Result};
use crate::queue::{self, Outcome, QUEUE};
use crate::wire::{Decoder, Reply};
use fairlock::__internal::ErrorExt;
use fairlock::__internal::queue::CompletionId;
use fairlock::{Error, Lock};
use std::time::Duration;

pub(crate) fn call(method: &str, mut request: Decoder<'_>) -> Result<Reply> {
    let number = request.number();
    let lock = QUEUE.get_lock(number);
    Ok(match method {
        "is_held" => Reply::of(lock.is_some_and(|lock| lock.is_held())),
        "remaining" => Reply::of(lock.map_or(Duration::ZERO, |lock| lock.remaining())),
        "check" => Reply::of(check(lock.as_ref())?),
        "fence_sql" => Reply::of(unreleased(lock)?.fence_sql(request.text().parse()?)?),
        "explain_fence_error" => {
            let dialect = request.text().parse()?;
            Reply::of(unreleased(lock)?.explain_fence_error(dialect, request.text())?)
        }
        "detach" => Reply::of(lock.map(|lock| lock.detach())),
        "discard" => {
            QUEUE.discard(number);
            Reply::of(())
        }
        // Returns the warning for a lock that is still held.
        "free" => Reply::of(lock.and_then(|_| {
            QUEUE.free_collected(number);
            QUEUE.next_log()
        })),
        _ => unreachable!("unknown method {method}"),
    })
}

fn unreleased(lock: Option<Lock>) -> Result<Lock> {
    lock.ok_or_else(|| Failure::argument("lock was released or detached".to_owned()))
}

fn is_released(lock: &Lock) -> bool {
    lock.check()
        .is_err_and(|error| error.lost_reason().is_none())
}

fn check(lock: Option<&Lock>) -> Result<()> {
    match lock.map(Lock::check) {
        Some(Ok(())) => Ok(()),
        Some(Err(error)) if error.lost_reason().is_some() => Err(error.into()),
        _ => Err(Failure::released()),
    }
}

pub(crate) fn submit(id: CompletionId, method: &str, mut request: Decoder<'_>) -> Result<()> {
    let number = request.number();
    match (method, QUEUE.get_lock(number)) {
        ("release", Some(lock)) => {
            queue::submit_with(id, lock.release(), move |held| {
                Outcome::Release(number, held)
            });
        }
        ("finish", Some(lock)) => {
            queue::submit_with(id, lock.finish(), move |()| Outcome::Release(number, true));
        }
        ("release" | "finish", None) => queue::complete(id, Outcome::Release(number, true)),
        // Completes with the reason of a loss.
        ("wait_lost", Some(lock)) => {
            let reason = |loss: Option<Error>| Some(loss?.lost_reason()?.as_str());
            queue::submit(id, lock.wait_for_end(reason));
        }
        ("wait_lost", None) => queue::complete(id, Outcome::of(None::<()>)),
        ("renew", Some(lock)) if !is_released(&lock) => match request.flag() {
            true => queue::submit(id, lock.renew_for(request.duration())),
            false => queue::submit(id, lock.renew()),
        },
        ("renew", _) => return Err(Failure::released()),
        _ => unreachable!("unknown method {method}"),
    }
    Ok(())
}
