//! Acquiring locks, blocking or with a callback.

use crate::args::{self, Output, bytes, output, required};
use crate::callback::{LossListener, UserData, WaitGroup, block_on, split, submit};
use crate::client::fairlock_client;
use crate::error::{Result, catch};
use crate::lock::fairlock_lock;
use crate::options::{fairlock_options, read_versioned};
use crate::types::fairlock_status;
use fairlock::__internal::AcquireOptions;
use fairlock::{Acquire, Call, Client, Lock};
use std::ffi::c_void;
use std::ptr;

/// Receives the result of an asynchronous acquire, and takes ownership of `lock`.
///
/// `lock` is NULL unless `status` is FAIRLOCK_OK.
pub type fairlock_acquire_callback = Option<
    unsafe extern "C" fn(data: *mut c_void, status: fairlock_status, lock: *mut fairlock_lock),
>;

/// Acquires the lock on `key`, blocking in FIFO order if it is held. `options` may be NULL. Free
/// the lock with fairlock_release(). See "Locks" in docs/semantics.md.
///
/// If it is cancelled, the request leaves the queue, and a grant that is in flight is released
/// without its `min_hold_ms`.
///
/// Errors: FAIRLOCK_WAIT_TIMEOUT and the "Request errors" at the top of this header.
#[must_use]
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
        let key = bytes(key, key_length, "key");
        let request = LockRequest::new(client, key, options, Client::acquire);
        acquire_blocking(request, output(lock))
    })
}

/// Like fairlock_acquire(), but does not queue. `wait_ms` and `deadline_ms` must be 0.
///
/// Errors: FAIRLOCK_WOULD_BLOCK if the key is held, and the "Request errors" at the top of this
/// header.
#[must_use]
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
        let key = bytes(key, key_length, "key");
        let request = LockRequest::new(client, key, options, Client::acquire)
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
#[must_use]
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
        // Wrap the output before validating the token, so that `*lock` is NULL after that error
        // too.
        let lock = output(lock);
        let token = args::token(token)?;
        let key = bytes(key, key_length, "key");

        let attach = |client: &Client, key| client.attach(key, token).into_acquire();
        let request = LockRequest::new(client, key, options, attach);
        acquire_blocking(request, lock)
    })
}

/// The asynchronous form of fairlock_acquire().
#[must_use]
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
        let key = bytes(key, key_length, "key");
        let request = LockRequest::new(client, key, options, Client::acquire);
        acquire_async(request, callback, UserData(data))
    })
}

/// The asynchronous form of fairlock_try_acquire().
#[must_use]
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
        let key = bytes(key, key_length, "key");
        let request = LockRequest::new(client, key, options, Client::acquire)
            .map(LockRequest::without_waiting);
        acquire_async(request, callback, UserData(data))
    })
}

/// An acquire that has not started yet.
pub(crate) struct LockRequest {
    acquire: Acquire,
    options: AcquireOptions,
    listener: LossListener,
    /// The client's pending callbacks, which closing it waits for.
    callbacks: WaitGroup,
}

impl LockRequest {
    /// Validates the arguments, calls `build` with the key, and applies the options.
    ///
    /// # Safety
    ///
    /// Unless NULL, `client` must be a live handle and `options` initialized.
    pub(crate) unsafe fn new<K>(
        client: *const fairlock_client,
        key: Result<K>,
        options: *const fairlock_options,
        build: impl FnOnce(&Client, K) -> Acquire,
    ) -> Result<Self> {
        // SAFETY: guaranteed by the caller.
        let options = unsafe { read_versioned(options) }?;
        // SAFETY: guaranteed by the caller.
        let client = required(unsafe { client.as_ref() }, "client")?;
        let mut acquire = build(&client.inner, key?);

        let listener = LossListener::default();
        if options.on_lost.is_some() {
            listener.set(options.on_lost, options.on_lost_data);
            acquire = acquire.on_lost(listener.notifier());
        }

        Ok(Self {
            acquire,
            // SAFETY: guaranteed by the caller.
            options: unsafe { options.to_acquire_options() }?,
            listener,
            callbacks: client.callbacks.clone(),
        })
    }

    /// Makes the acquire fail instead of queueing if the key is held. `Client::try_acquire` is not
    /// used for this, because C needs the error, which names the holder.
    pub(crate) fn without_waiting(mut self) -> Self {
        self.options.is_try = true;
        self
    }

    /// Replaces the value in the options.
    pub(crate) fn with_value(mut self, value: &[u8]) -> Self {
        self.options.value = value.to_vec();
        self
    }

    /// Returns the call, and a function that converts its result for C. That function wraps a lock
    /// in a new handle, and turns the timeout of a try into `FAIRLOCK_WOULD_BLOCK`.
    fn into_call(
        self,
    ) -> (
        Call<Lock>,
        impl FnOnce(Result<Lock>) -> Result<*mut fairlock_lock>,
    ) {
        let is_try = self.options.is_try;
        let convert = move |result: Result<Lock>| match result {
            Ok(lock) => Ok(fairlock_lock::new(lock, self.listener)),
            Err(error) if is_try => Err(error.timeout_as_would_block()),
            Err(error) => Err(error),
        };

        let call = self.acquire.options(self.options).into();
        (call, convert)
    }
}

/// Waits for the lock and stores it in `out`. If `request` is an error, `out` receives NULL.
pub(crate) fn acquire_blocking(
    request: Result<LockRequest>,
    out: Option<Output<*mut fairlock_lock>>,
) -> Result<()> {
    let request = request?;
    let mut out = required(out, "lock")?;

    let (call, convert) = request.into_call();
    let lock = convert(block_on(call))?;
    out.set(lock);
    Ok(())
}

/// Starts the acquire, and passes its result to `callback`.
///
/// # Safety
///
/// `callback` must be safe to call with `data` on any thread.
pub(crate) unsafe fn acquire_async(
    request: Result<LockRequest>,
    callback: fairlock_acquire_callback,
    data: UserData,
) -> Result<()> {
    let request = request?;
    let callback = required(callback, "callback")?;

    let pending = request.callbacks.add();
    let (call, convert) = request.into_call();
    submit(call, move |result| {
        let (status, lock) = split(convert(result));
        // SAFETY: guaranteed by the caller.
        unsafe { callback(data.get(), status, lock.unwrap_or(ptr::null_mut())) };
        drop(pending);
    })
}
