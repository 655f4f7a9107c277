//! Acquiring locks, blocking or with a callback.

use crate::args::{self, bytes, output, required};
use crate::callback::{LossListener, UserData, WaitGroup, block_on, split, submit};
use crate::client::fairlock_client;
use crate::error::{Error, Result, catch};
use crate::lock::fairlock_lock;
use crate::options::{fairlock_now_ms, fairlock_options, nonzero_millis, read_versioned};
use crate::types::fairlock_status;
use fairlock::{Acquire, Client};
use std::ffi::c_void;
use std::ptr;
use std::time::{Duration, Instant};

/// Receives the result of an asynchronous acquire, and takes ownership of `lock`.
///
/// `lock` is NULL unless `status` is FAIRLOCK_OK.
pub type fairlock_acquire_callback = Option<
    unsafe extern "C" fn(data: *mut c_void, status: fairlock_status, lock: *mut fairlock_lock),
>;

/// Acquires the lock on `key`, blocking in FIFO order if it is held. `options` may be NULL. Free
/// the lock with fairlock_release(). See "Locks" in docs/semantics.md.
///
/// If it is cancelled, the request leaves the queue, and a grant that is in flight is released.
///
/// Errors: FAIRLOCK_WAIT_TIMEOUT and the "Request errors" at the top of this header.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_acquire(
    client: *const fairlock_client,
    key: *const c_void,
    key_length: usize,
    options: *const fairlock_options,
    lock: *mut *mut fairlock_lock,
) -> fairlock_status {
    // SAFETY: `client` is NULL or a live handle, `key` is NULL or readable for `key_length` bytes,
    // `options` is NULL or initialized, and `lock` is NULL or writable.
    catch(|| unsafe {
        let request = LockRequest::new(client, bytes(key, key_length, "key"), options, waiting);
        acquire_blocking(request, output(lock))
    })
}

/// Like fairlock_acquire(), but does not queue and ignores `wait_ms` and `deadline_ms`.
///
/// Errors: FAIRLOCK_WOULD_BLOCK if the key is held, and the "Request errors" at the top of this
/// header.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_try_acquire(
    client: *const fairlock_client,
    key: *const c_void,
    key_length: usize,
    options: *const fairlock_options,
    lock: *mut *mut fairlock_lock,
) -> fairlock_status {
    // SAFETY: as in `fairlock_acquire`.
    catch(|| unsafe {
        let request = LockRequest::new(client, bytes(key, key_length, "key"), options, unlimited)
            .map(LockRequest::without_waiting);
        acquire_blocking(request, output(lock))
    })
}

/// Takes over a lock that was detached with fairlock_lock_detach(), usually by another process, and
/// gives it a lease of `lease_ms`. The lock gets a new, higher token, so only one attach of `token`
/// succeeds. If the call is cancelled, the grant is left to expire.
///
/// `options` may be NULL. Only `lease_ms`, `keep_alive`, `max_hold_ms` and `on_lost` apply; the
/// others must be 0.
///
/// Errors: FAIRLOCK_LOCK_LOST if `token` no longer holds `key`, and the "Request errors" at the top
/// of this header.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_attach(
    client: *const fairlock_client,
    key: *const c_void,
    key_length: usize,
    token: u64,
    options: *const fairlock_options,
    lock: *mut *mut fairlock_lock,
) -> fairlock_status {
    // SAFETY: as in `fairlock_acquire`.
    catch(|| unsafe {
        let (lock, token) = (output(lock), args::token(token)?);
        let attach = |client: &Client, key, options: &_| {
            limit_wait(client.attach(key, token).into_acquire(), options)
        };
        let request = LockRequest::new(client, bytes(key, key_length, "key"), options, attach);
        acquire_blocking(request, lock)
    })
}

/// The asynchronous form of fairlock_acquire().
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_acquire_async(
    client: *const fairlock_client,
    key: *const c_void,
    key_length: usize,
    options: *const fairlock_options,
    callback: fairlock_acquire_callback,
    data: *mut c_void,
) -> fairlock_status {
    // SAFETY: as in `fairlock_acquire`; `data` outlives the callback.
    catch(|| unsafe {
        let request = LockRequest::new(client, bytes(key, key_length, "key"), options, waiting);
        acquire_async(request, callback, UserData(data))
    })
}

/// The asynchronous form of fairlock_try_acquire().
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_try_acquire_async(
    client: *const fairlock_client,
    key: *const c_void,
    key_length: usize,
    options: *const fairlock_options,
    callback: fairlock_acquire_callback,
    data: *mut c_void,
) -> fairlock_status {
    // SAFETY: as in `fairlock_acquire`; `data` outlives the callback.
    catch(|| unsafe {
        let request = LockRequest::new(client, bytes(key, key_length, "key"), options, unlimited)
            .map(LockRequest::without_waiting);
        acquire_async(request, callback, UserData(data))
    })
}

/// An acquire that has not started yet.
pub(crate) struct LockRequest {
    acquire: Acquire,
    convert_error: fn(Error) -> Error,
    listener: LossListener,
    callbacks: WaitGroup,
}

impl LockRequest {
    /// Makes one attempt. Unlike `try_acquire`, a deadline yields an error that names the holder.
    pub(crate) fn without_waiting(self) -> Self {
        Self {
            acquire: self.acquire.deadline(Instant::now()),
            convert_error: Error::would_block,
            ..self
        }
    }

    /// # Safety
    ///
    /// Unless NULL, `client` must be a live handle and `options` initialized.
    pub(crate) unsafe fn new<K>(
        client: *const fairlock_client,
        key: Result<K>,
        options: *const fairlock_options,
        build: impl FnOnce(&Client, K, &fairlock_options) -> Result<Acquire>,
    ) -> Result<Self> {
        // SAFETY: guaranteed by the caller.
        let (client, options) = unsafe { (client.as_ref(), read_versioned(options)?) };
        let client = required(client, "client")?;
        let mut acquire = build(&client.inner, key?, &options)?
            .min_hold(Duration::from_millis(options.min_hold_ms));
        if let Some(lease) = nonzero_millis(options.lease_ms) {
            acquire = acquire.lease(lease);
        }
        if let Some(max_hold) = nonzero_millis(options.max_hold_ms) {
            acquire = acquire.max_hold(max_hold);
        }
        if let Some(delay) = nonzero_millis(options.release_after_disconnect_ms) {
            acquire = acquire.release_after_disconnect(delay);
        }
        if options.keep_alive != 0 {
            acquire = acquire.keep_alive();
        }
        if options.shared != 0 {
            acquire = acquire.shared();
        }
        if options.limit != 0 {
            let invalid = |_| Error::invalid_argument(format!("invalid limit {}", options.limit));
            acquire = acquire.limit(options.limit.try_into().map_err(invalid)?);
        }
        if options.weight != 0 {
            let invalid = |_| Error::invalid_argument(format!("invalid weight {}", options.weight));
            acquire = acquire.weight(options.weight.try_into().map_err(invalid)?);
        }
        let listener = LossListener::default();
        if options.on_lost.is_some() {
            listener.set(options.on_lost, options.on_lost_data);
            acquire = acquire.on_lost(listener.notifier());
        }
        Ok(Self {
            acquire,
            convert_error: std::convert::identity,
            listener,
            callbacks: client.callbacks.clone(),
        })
    }
}

/// Applies `wait_ms` or `deadline_ms`.
pub(crate) fn limit_wait(acquire: Acquire, options: &fairlock_options) -> Result<Acquire> {
    match (options.wait_ms, options.deadline_ms) {
        (wait, 0) => Ok(acquire.wait(Duration::from_millis(wait))),
        (0, deadline) => {
            let remaining = Duration::from_millis(deadline.saturating_sub(fairlock_now_ms()));
            Ok(acquire.deadline(Instant::now() + remaining))
        }
        _ => Err(Error::invalid_argument(
            "wait_ms conflicts with deadline_ms",
        )),
    }
}

fn waiting(client: &Client, key: &[u8], options: &fairlock_options) -> Result<Acquire> {
    limit_wait(client.acquire(key), options)
}

fn unlimited(client: &Client, key: &[u8], _: &fairlock_options) -> Result<Acquire> {
    Ok(client.acquire(key))
}

pub(crate) fn acquire_blocking(
    request: Result<LockRequest>,
    out: Option<&mut *mut fairlock_lock>,
) -> Result<()> {
    let (request, out) = (request?, required(out, "lock")?);
    let lock = block_on(request.acquire.into()).map_err(request.convert_error)?;
    *out = fairlock_lock::new(lock, request.listener, request.callbacks);
    Ok(())
}

/// # Safety
///
/// `callback` must be safe to call with `data` on any thread.
pub(crate) unsafe fn acquire_async(
    request: Result<LockRequest>,
    callback: fairlock_acquire_callback,
    data: UserData,
) -> Result<()> {
    let (request, callback) = (request?, required(callback, "callback")?);
    let callbacks = request.callbacks.clone();
    submit(request.acquire.into(), &request.callbacks, move |result| {
        let (status, lock) = split(result.map_err(request.convert_error));
        let wrap = |lock| fairlock_lock::new(lock, request.listener, callbacks);
        // SAFETY: guaranteed by the caller.
        unsafe { callback(data.get(), status, lock.map_or(ptr::null_mut(), wrap)) };
    })
}
