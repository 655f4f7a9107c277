//! The lock handle: accessors, renewal, loss notification and release.

use crate::args::{bytes, output, required};
use crate::callback::{CallbackGuard, LossListener, UserData, WaitGroup, block_on, in_callback};
use crate::error::{Result, catch, catch_or_default};
use crate::types::{
    fairlock_done_callback, fairlock_lost_callback, fairlock_status, millis, nul_terminated,
};
use fairlock::__internal::{Block, fork_generation};
use fairlock::{Call, Lock, LostReason, Token};
use std::ffi::{c_char, c_int, c_void};
use std::time::Duration;

/// An acquired lock. It is not tied to a thread or connection.
///
/// The handle stays valid after the lock is lost or its client is closed. Free it with
/// fairlock_release(), fairlock_release_async() or fairlock_lock_detach().
pub struct fairlock_lock {
    inner: Lock,
    key: Vec<u8>,
    listener: LossListener,
    callbacks: WaitGroup,
    fork_generation: u32,
}

impl fairlock_lock {
    pub(crate) fn new(inner: Lock, listener: LossListener, callbacks: WaitGroup) -> Box<Self> {
        Box::new(Self {
            key: nul_terminated(inner.key_bytes()),
            inner,
            listener,
            callbacks,
            fork_generation: fork_generation(),
        })
    }

    /// Takes ownership of a handle once its `on_lost` callback can no longer be using it.
    ///
    /// # Safety
    ///
    /// `lock` must be NULL or a valid handle that C does not use afterwards.
    unsafe fn take(lock: *mut Self) -> Option<Box<Self>> {
        // SAFETY: guaranteed by the caller.
        unsafe {
            lock.as_ref()?.listener.clear();
            Some(Box::from_raw(lock))
        }
    }

    fn renew(&self, lease_ms: u64) -> Call<()> {
        match lease_ms {
            0 => self.inner.renew(),
            _ => self.inner.renew_for(Duration::from_millis(lease_ms)),
        }
    }

    fn check_held(&self, held: bool) -> Result<()> {
        if held {
            return Ok(());
        }
        let reason = self.inner.lost_reason().unwrap_or(LostReason::Taken);
        Err(fairlock::Error::lost(reason).into())
    }

    fn guard(&self, callback: fairlock_done_callback, data: UserData) -> Option<CallbackGuard<()>> {
        let callback = callback?;
        // SAFETY: the caller keeps `data` valid until the callback has run, on any thread.
        let callback = move |status, ()| unsafe { callback(data.get(), status) };
        Some(CallbackGuard::new(&self.callbacks, callback))
    }
}

/// Returns the key, followed by a NUL, and stores its length unless `length` is NULL. The bytes
/// are valid until the handle is freed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_lock_key(
    lock: Option<&fairlock_lock>,
    length: *mut usize,
) -> *const c_char {
    catch_or_default(|| {
        // SAFETY: `length` is NULL or writable.
        let length = unsafe { output(length) };
        let lock = required(lock, "lock")?;
        if let Some(length) = length {
            *length = lock.inner.key_bytes().len();
        }
        Ok(lock.key.as_ptr().cast())
    })
}

/// Returns the fencing token, a positive number below 2^63. See `fairlock_fence` for its use.
///
/// A later grant of a key has a higher token. The exception is a network partition, in which both
/// sides may grant: tokens are then unique (given equal peer lists), but a later grant may have a
/// lower token. See "Fencing tokens" in docs/semantics.md.
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_lock_token(lock: Option<&fairlock_lock>) -> u64 {
    catch_or_default(|| Ok(required(lock, "lock")?.inner.token().get()))
}

/// Returns the fencing token of one key of a lock set, or 0 if the lock does not cover `key`.
/// fairlock_lock_key() and fairlock_lock_token() describe only the first key of a set.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_lock_token_for(
    lock: Option<&fairlock_lock>,
    key: *const c_void,
    key_length: usize,
) -> u64 {
    catch_or_default(|| {
        // SAFETY: `key` is NULL or readable for `key_length` bytes.
        let key = unsafe { bytes(key, key_length, "key") }?;
        let token = required(lock, "lock")?.inner.token_for(key);
        Ok(token.map_or(0, Token::get))
    })
}

/// Returns the length of the lease: the one acquired, or the last one that extended the lock.
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_lock_lease_ms(lock: Option<&fairlock_lock>) -> u64 {
    catch_or_default(|| Ok(millis(required(lock, "lock")?.inner.lease())))
}

/// Returns a lower bound on the time until the lease expires, or 0 if the lock is not held.
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_lock_remaining_ms(lock: Option<&fairlock_lock>) -> u64 {
    catch_or_default(|| Ok(millis(required(lock, "lock")?.inner.remaining())))
}

/// Returns 1 if the lock is held, or 0 if it is known to be lost or was inherited through fork().
/// Does not contact the server.
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_lock_held(lock: Option<&fairlock_lock>) -> c_int {
    catch_or_default(|| Ok(required(lock, "lock")?.inner.is_held().into()))
}

/// Like fairlock_lock_held(), but returns a status and sets the last error.
///
/// Errors: FAIRLOCK_LOCK_LOST and FAIRLOCK_FORKED.
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_lock_check(lock: Option<&fairlock_lock>) -> fairlock_status {
    catch(|| Ok(required(lock, "lock")?.inner.check()?))
}

/// Renews the lock so that it expires no earlier than `lease_ms` from now. Pass 0 to use
/// fairlock_lock_lease_ms(). Blocks until the renewal is confirmed or the lock is lost. See
/// "Leases" in docs/semantics.md.
///
/// Errors: FAIRLOCK_LOCK_LOST, FAIRLOCK_FORKED and the "Request errors" at the top of this header.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_lock_renew(
    lock: *const fairlock_lock,
    lease_ms: u64,
) -> fairlock_status {
    // SAFETY: `lock` is NULL or a live handle.
    catch(|| block_on(required(unsafe { lock.as_ref() }, "lock")?.renew(lease_ms)))
}

/// The asynchronous form of fairlock_lock_renew(). The lock may be released before `callback` runs.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_lock_renew_async(
    lock: *const fairlock_lock,
    lease_ms: u64,
    callback: fairlock_done_callback,
    data: *mut c_void,
) -> fairlock_status {
    catch(|| {
        // SAFETY: `lock` is NULL or a live handle.
        let lock = required(unsafe { lock.as_ref() }, "lock")?;
        let mut guard = required(lock.guard(callback, UserData(data)), "callback")?;
        lock.renew(lease_ms)
            .submit(move |result| guard.complete(result.map_err(Into::into)));
        Ok(())
    })
}

/// Sets the callback that runs once if the lock is lost before it is released. It replaces the
/// previous callback, and NULL removes it. If the lock is already lost, `callback` runs on this
/// thread before the function returns.
///
/// Lease expiry is reported when an eighth of the lease remains, and so before the key is granted
/// again, unless this process is paused. After a forced release, lost server state or split brain,
/// another client may hold the lock before you are notified. See "Leases" and "Failures" in
/// docs/semantics.md.
///
/// This function and those that free the lock wait for the previous callback if another thread is
/// running it. Once they return, it is never called again and its data can be freed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_lock_on_lost(
    lock: *const fairlock_lock,
    callback: fairlock_lost_callback,
    data: *mut c_void,
) -> fairlock_status {
    catch(|| {
        // SAFETY: `lock` is NULL or a live handle.
        let lock = required(unsafe { lock.as_ref() }, "lock")?;
        // Cloned because the callback may free the handle.
        let listener = lock.listener.clone();
        listener.set(callback, UserData(data), lock.inner.lost_reason());
        Ok(())
    })
}

/// Releases a lock and frees the handle, even on failure. NULL is ignored.
///
/// Blocks until a server confirms the release, retrying every 200 ms for 5 s. In a callback it
/// does not block: the release continues in the background, and FAIRLOCK_OK means only that the
/// lock was not known to be lost.
///
/// Errors: FAIRLOCK_LOCK_LOST if the lock had been lost, FAIRLOCK_RELEASE_UNCONFIRMED,
/// FAIRLOCK_REFUSED, or FAIRLOCK_FORKED if the lock belongs to the parent process, which keeps it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_release(lock: *mut fairlock_lock) -> fairlock_status {
    catch(|| {
        // SAFETY: `lock` is NULL or a live handle, which the caller does not use again.
        let Some(lock) = (unsafe { fairlock_lock::take(lock) }) else {
            return Ok(());
        };
        // Releasing an inherited lock fails without blocking.
        if !in_callback() || lock.fork_generation != fork_generation() {
            return lock.check_held(lock.inner.release().block()?);
        }
        let held = lock.inner.is_held();
        lock.inner.release().submit(drop);
        lock.check_held(held)
    })
}

/// The asynchronous form of fairlock_release(). `callback` may be NULL, but `lock` may not.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_release_async(
    lock: *mut fairlock_lock,
    callback: fairlock_done_callback,
    data: *mut c_void,
) -> fairlock_status {
    catch(|| {
        // SAFETY: `lock` is NULL or a live handle, which the caller does not use again.
        let lock = required(unsafe { fairlock_lock::take(lock) }, "lock")?;
        let guard = lock.guard(callback, UserData(data));
        lock.inner.release().submit(move |result| {
            if let Some(mut guard) = guard {
                let held = result.map_err(Into::into);
                guard.complete(held.and_then(|held| lock.check_held(held)));
            }
        });
        Ok(())
    })
}

/// Stops renewing a lock, frees the handle and returns the token, without releasing the lock.
///
/// The key stays locked until the lease expires. Until then, any process can pass the token to
/// fairlock_attach() or fairlock_release_token().
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_lock_detach(lock: *mut fairlock_lock) -> u64 {
    catch_or_default(|| {
        // SAFETY: `lock` is NULL or a live handle, which the caller does not use again.
        let lock = required(unsafe { fairlock_lock::take(lock) }, "lock")?;
        Ok(lock.inner.detach().get())
    })
}
