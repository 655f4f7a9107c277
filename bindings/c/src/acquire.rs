//! Acquiring locks, blocking or with a callback, and cancellation.

use crate::args::{self, bytes, output, required};
use crate::callback::{CallbackGuard, LossListener, UserData, WaitGroup, block_on};
use crate::client::fairlock_client;
use crate::error::{Error, Result, catch};
use crate::lock::fairlock_lock;
use crate::options::{
    FAIRLOCK_EXCLUSIVE, FAIRLOCK_PERMIT, FAIRLOCK_SHARED, acquire_options, fairlock_options,
};
use crate::types::fairlock_status;
use fairlock::{Acquire, CancelHandle, Client, Lock, TryAcquire};
use std::ffi::c_void;
use std::ptr;
use std::sync::atomic::{AtomicBool, Ordering::AcqRel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Receives the result of an asynchronous acquire, and takes ownership of `lock`.
///
/// `lock` is NULL unless `status` is FAIRLOCK_OK.
pub type fairlock_acquire_callback = Option<
    unsafe extern "C" fn(data: *mut c_void, status: fairlock_status, lock: *mut fairlock_lock),
>;

/// Cancels an asynchronous call. It stays valid after the call completes or the client closes.
pub struct fairlock_cancel_handle(Arc<Cancellation>);

/// Acquires the lock on `key`, blocking in FIFO order if it is held. `options` may be NULL. Free
/// the lock with fairlock_release(). See "Locks" in docs/semantics.md.
///
/// Signals do not interrupt the wait. For a wait that can be cancelled, use
/// fairlock_acquire_async().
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
        let request = Request::new(client, bytes(key, key_length, "key"), options, waiting);
        acquire_blocking(request, output(lock))
    })
}

/// Like fairlock_acquire(), but does not queue and ignores `wait_ms`.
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
    // SAFETY: `client` is NULL or a live handle, `key` is NULL or readable for `key_length` bytes,
    // `options` is NULL or initialized, and `lock` is NULL or writable.
    catch(|| unsafe {
        let request = Request::new(client, bytes(key, key_length, "key"), options, immediate);
        acquire_blocking(request, output(lock))
    })
}

/// Takes over a lock that was detached with fairlock_lock_detach(), usually by another process, and
/// renews it for `lease_ms`. `options` may be NULL; `wait_ms` and `min_hold_ms` must be 0.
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
        let request = Request::new(
            client,
            bytes(key, key_length, "key"),
            options,
            |client, key, wait| client.attach(key, token).into_acquire().wait(wait),
        );
        acquire_blocking(request, lock)
    })
}

/// The asynchronous form of fairlock_acquire().
///
/// Unless `cancel` is NULL, it receives a handle for fairlock_cancel() before the callback can run.
/// Free that handle with fairlock_cancel_handle_free().
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_acquire_async(
    client: *const fairlock_client,
    key: *const c_void,
    key_length: usize,
    options: *const fairlock_options,
    callback: fairlock_acquire_callback,
    data: *mut c_void,
    cancel: *mut *mut fairlock_cancel_handle,
) -> fairlock_status {
    // SAFETY: `client` is NULL or a live handle, `key` is NULL or readable for `key_length` bytes,
    // `options` is NULL or initialized, and `cancel` is NULL or writable. `data` outlives the
    // callback.
    catch(|| unsafe {
        let request = Request::new(client, bytes(key, key_length, "key"), options, waiting);
        acquire_async(request, callback, UserData(data), cancel)
    })
}

/// The asynchronous form of fairlock_try_acquire(). See fairlock_acquire_async() for `cancel`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_try_acquire_async(
    client: *const fairlock_client,
    key: *const c_void,
    key_length: usize,
    options: *const fairlock_options,
    callback: fairlock_acquire_callback,
    data: *mut c_void,
    cancel: *mut *mut fairlock_cancel_handle,
) -> fairlock_status {
    // SAFETY: `client` is NULL or a live handle, `key` is NULL or readable for `key_length` bytes,
    // `options` is NULL or initialized, and `cancel` is NULL or writable. `data` outlives the
    // callback.
    catch(|| unsafe {
        let request = Request::new(client, bytes(key, key_length, "key"), options, immediate);
        acquire_async(request, callback, UserData(data), cancel)
    })
}

/// Cancels an acquire or observation, unless it has already completed. Does not block or free the
/// handle, and may be called repeatedly.
///
/// The callback receives FAIRLOCK_CANCELLED. The request leaves the server's queue, and a grant
/// that is already in flight is released.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_cancel(handle: *const fairlock_cancel_handle) -> fairlock_status {
    catch(|| {
        // SAFETY: `handle` is NULL or a live handle.
        let handle = required(unsafe { handle.as_ref() }, "handle")?;
        // Cloned because the callback may free the handle.
        handle.0.clone().cancel();
        Ok(())
    })
}

/// Frees a cancel handle without cancelling the call. NULL is ignored.
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_cancel_handle_free(handle: Option<Box<fairlock_cancel_handle>>) {
    drop(handle);
}

/// An acquire that has not started yet. `T` is `Lock` or `Option<Lock>`.
pub(crate) struct Request<T> {
    acquire: Acquire<T>,
    listener: LossListener,
    callbacks: WaitGroup,
}

impl<T: Send + 'static> Request<T> {
    /// # Safety
    ///
    /// Unless NULL, `client` must be a live handle and `options` initialized.
    pub(crate) unsafe fn new<K>(
        client: *const fairlock_client,
        key: Result<K>,
        options: *const fairlock_options,
        build: impl FnOnce(&Client, K, Duration) -> Acquire<T>,
    ) -> Result<Self> {
        // SAFETY: guaranteed by the caller.
        let (client, key, options) = unsafe {
            (
                required(client.as_ref(), "client")?,
                key?,
                acquire_options(options)?,
            )
        };
        let listener = LossListener::default();
        listener.set(options.on_lost, UserData(options.on_lost_data), None);
        let notifier = listener.clone();

        let mut acquire = build(&client.inner, key, Duration::from_millis(options.wait_ms))
            .lease(Duration::from_millis(options.lease_ms))
            .min_hold(Duration::from_millis(options.min_hold_ms))
            .on_lost(move |reason| notifier.notify(reason));
        acquire = match (options.mode, options.limit) {
            (FAIRLOCK_EXCLUSIVE, 0) => acquire,
            (FAIRLOCK_SHARED, 0) => acquire.shared(),
            (FAIRLOCK_PERMIT, limit) => acquire.limit(limit),
            (mode, 0) => {
                return Err(Error::invalid_argument(format!(
                    "invalid mode value {mode}"
                )));
            }
            (mode, limit) => {
                let message = format!("limit {limit} requires mode FAIRLOCK_PERMIT, got {mode}");
                return Err(Error::invalid_argument(message));
            }
        };
        if options.keep_alive != 0 {
            acquire = acquire.keep_alive();
        }
        if options.max_hold_ms != 0 {
            acquire = acquire.max_hold(Duration::from_millis(options.max_hold_ms));
        }
        Ok(Self {
            acquire,
            listener,
            callbacks: client.callbacks.clone(),
        })
    }
}

fn waiting(client: &Client, key: &[u8], wait: Duration) -> Acquire {
    client.acquire(key).wait(wait)
}

fn immediate(client: &Client, key: &[u8], _wait: Duration) -> TryAcquire {
    client.try_acquire(key)
}

fn granted(lock: impl Into<Option<Lock>>) -> Result<Lock> {
    let would_block = || {
        Error::new(
            fairlock_status::FAIRLOCK_WOULD_BLOCK,
            "lock is already held",
        )
    };
    lock.into().ok_or_else(would_block)
}

pub(crate) fn acquire_blocking<T: Into<Option<Lock>> + Send + 'static>(
    request: Result<Request<T>>,
    out: Option<&mut *mut fairlock_lock>,
) -> Result<()> {
    let (request, out) = (request?, required(out, "lock")?);
    let lock = granted(block_on(request.acquire)?)?;
    *out = Box::into_raw(fairlock_lock::new(
        lock,
        request.listener,
        request.callbacks,
    ));
    Ok(())
}

/// # Safety
///
/// `cancel` must be NULL or writable, and `callback` safe to call with `data` on any thread.
pub(crate) unsafe fn acquire_async<T: Into<Option<Lock>> + Send + 'static>(
    request: Result<Request<T>>,
    callback: fairlock_acquire_callback,
    data: UserData,
    cancel: *mut *mut fairlock_cancel_handle,
) -> Result<()> {
    // SAFETY: guaranteed by the caller. The borrow ends before the callback can run.
    let cancel = unsafe { output(cancel) };
    let (request, callback) = (request?, required(callback, "callback")?);
    let cancellation = Cancellation::new(cancel);
    let mut guard = CallbackGuard::new(&request.callbacks, move |status, lock: Option<_>| {
        let lock = lock.map_or(ptr::null_mut(), Box::into_raw);
        // SAFETY: guaranteed by the caller.
        unsafe { callback(data.get(), status, lock) };
    });
    cancellation.attach(request.acquire.submit(move |result| {
        let wrap = |lock| fairlock_lock::new(lock, request.listener, request.callbacks);
        guard.complete(
            result
                .map_err(Into::into)
                .and_then(granted)
                .map(wrap)
                .map(Some),
        );
    }));
    Ok(())
}

/// C receives its handle before the call is submitted, so `cancel` may precede `attach`.
#[derive(Default)]
pub(crate) struct Cancellation {
    handle: OnceLock<CancelHandle>,
    /// Both methods swap this flag, so whichever runs second sees the other's writes.
    requested: AtomicBool,
}

impl Cancellation {
    /// Stores a handle to the new cancellation in `out`, if given.
    pub(crate) fn new(out: Option<&mut *mut fairlock_cancel_handle>) -> Arc<Self> {
        let cancellation = Arc::<Self>::default();
        if let Some(out) = out {
            *out = Box::into_raw(Box::new(fairlock_cancel_handle(cancellation.clone())));
        }
        cancellation
    }

    pub(crate) fn attach(&self, handle: CancelHandle) {
        let handle = self.handle.get_or_init(|| handle);
        if self.requested.swap(false, AcqRel) {
            handle.cancel();
        }
    }

    fn cancel(&self) {
        self.requested.swap(true, AcqRel);
        if let Some(handle) = self.handle.get() {
            handle.cancel();
        }
    }
}
