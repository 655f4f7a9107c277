//! The native half of `lib/lock.js`. The functions take a [`Handle`].

use crate::convert::to_duration;
use crate::error::{ErrorInfo, Result};
use crate::queue::{CallId, CallValue, CompletionQueue, find_lock, take_lock};
use crate::table::Handle;
use crate::types::{LogRecord, to_millis};
use fairlock::{Error, LockEnd, LostReason};
use napi_derive::napi;
use std::convert::identity;

#[napi(catch_unwind)]
pub fn lock_lease_ms(handle: Handle) -> Result<f64> {
    Ok(to_millis(get(handle)?.0.lease()))
}

#[napi(catch_unwind)]
pub fn lock_remaining_ms(handle: Handle) -> Result<f64> {
    Ok(to_millis(get(handle)?.0.remaining()))
}

#[napi(catch_unwind)]
pub fn lock_is_held(handle: Handle) -> Result<bool> {
    Ok(get(handle)?.0.is_held())
}

/// Returns a `LockLost` error if the lock has been lost.
#[napi(catch_unwind)]
pub fn lock_lost_error(handle: Handle) -> Result<Option<ErrorInfo>> {
    let (lock, _) = get(handle)?;
    let reason = lock.lost_reason();
    Ok(reason.map(|reason| lost_error(reason, lock.key_bytes())))
}

/// Returns an error unless the lock is held.
#[napi(catch_unwind)]
pub fn lock_check(handle: Handle) -> Result<Option<ErrorInfo>> {
    Ok(get(handle)?.0.check().err().map(ErrorInfo::from))
}

#[napi(catch_unwind)]
pub fn lock_detach(handle: Handle) -> Result<()> {
    get(handle)?.0.detach();
    Ok(())
}

/// Completes with a `LockLost` error as its value, or with `null` once the lock is released.
#[napi(catch_unwind)]
pub fn lock_wait_lost(id: CallId, handle: Handle) -> Result<()> {
    let (lock, queue) = get(handle)?;
    let key = lock.key_bytes().to_vec();
    queue.submit(id, lock.wait_lost(), move |end| match end {
        LockEnd::Released => None,
        LockEnd::Lost(reason) => Some(lost_error(reason, &key)),
    });
    Ok(())
}

#[napi(catch_unwind)]
pub fn lock_renew(id: CallId, handle: Handle, lease_ms: Option<f64>) -> Result<()> {
    let (lock, queue) = get(handle)?;
    let call = match lease_ms {
        Some(millis) => lock.renew_for(to_duration("leaseMs", millis)?),
        None => lock.renew(),
    };
    queue.submit(id, call, identity);
    Ok(())
}

#[napi(catch_unwind)]
pub fn lock_release(id: CallId, handle: Handle) -> Result<()> {
    let (lock, queue) = get(handle)?;
    queue.submit_with(id, lock.release(), move |held| {
        CallValue::Release(handle, held)
    });
    Ok(())
}

#[napi(catch_unwind)]
pub fn lock_finish(id: CallId, handle: Handle) -> Result<()> {
    let (lock, queue) = get(handle)?;
    queue.submit_with(id, lock.finish(), move |()| {
        CallValue::Release(handle, true)
    });
    Ok(())
}

/// Undoes an acquire or attach whose result the caller never receives, and frees the handle.
#[napi(catch_unwind)]
pub fn lock_discard(handle: Handle) {
    if let Some((lock, _)) = take_lock(handle) {
        lock.discard();
    }
}

/// Frees the handle of a lock that was garbage collected. The lock stays held.
#[napi(catch_unwind)]
pub fn lock_collected(handle: Handle) {
    let Some((lock, queue)) = take_lock(handle) else {
        return;
    };
    queue.retain(&lock);
    if lock.is_held() {
        let key = lock.key();
        let message = format!(
            "lock {key:?} was garbage collected without release() or detach(); it stays held"
        );
        let key = Some(lock.key_bytes());
        queue.log(LogRecord::warning("lock_discarded", key, message));
    }
}

fn get(handle: Handle) -> Result<(fairlock::Lock, CompletionQueue)> {
    find_lock(handle).ok_or_else(|| ErrorInfo::internal(format!("unknown lock handle {handle}")))
}

fn lost_error(reason: LostReason, key: &[u8]) -> ErrorInfo {
    Error::lost(reason).with_key(key).into()
}
