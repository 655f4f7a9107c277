//! Lock sets.

use crate::acquire::{
    Request, acquire_async, acquire_blocking, fairlock_acquire_callback, fairlock_cancel_handle,
};
use crate::args::{bytes, output, required};
use crate::callback::UserData;
use crate::client::fairlock_client;
use crate::error::{Result, catch};
use crate::lock::fairlock_lock;
use crate::options::fairlock_options;
use crate::types::fairlock_status;
use fairlock::{Acquire, Client};
use std::ffi::c_void;
use std::ptr::NonNull;
use std::time::Duration;

/// One key of a lock set.
#[repr(C)]
pub struct fairlock_key {
    /// The bytes of the key.
    pub data: *const c_void,
    /// Their number, or FAIRLOCK_NUL_TERMINATED.
    pub length: usize,
}

/// Acquires 1 to 1,024 keys as one lock. The options apply to every key, and `wait_ms` to all
/// together. fairlock_lock_token_for() returns the token of each key.
///
/// The keys are sorted, deduplicated and acquired in that order, so sets cannot deadlock with each
/// other. Earlier keys are renewed during the wait and released on failure. Losing one key loses the
/// set. See "Lock sets" in docs/semantics.md.
///
/// Errors: those of fairlock_acquire(), and FAIRLOCK_LOCK_LOST if a key is lost during the wait.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_acquire_all(
    client: *const fairlock_client,
    keys: *const fairlock_key,
    count: usize,
    options: *const fairlock_options,
    lock: *mut *mut fairlock_lock,
) -> fairlock_status {
    // SAFETY: as in `fairlock_acquire`; `keys` is NULL or has `count` valid elements.
    catch(|| unsafe {
        let request = Request::new(client, read_keys(keys, count), options, waiting);
        acquire_blocking(request, output(lock))
    })
}

/// Like fairlock_acquire_all(), but fails with FAIRLOCK_WOULD_BLOCK instead of waiting for a key.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_try_acquire_all(
    client: *const fairlock_client,
    keys: *const fairlock_key,
    count: usize,
    options: *const fairlock_options,
    lock: *mut *mut fairlock_lock,
) -> fairlock_status {
    // SAFETY: as in `fairlock_acquire`; `keys` is NULL or has `count` valid elements.
    catch(|| unsafe {
        let request = Request::new(
            client,
            read_keys(keys, count),
            options,
            |client, keys, _| client.try_acquire_all(keys),
        );
        acquire_blocking(request, output(lock))
    })
}

/// The asynchronous form of fairlock_acquire_all(). See fairlock_acquire_async() for `cancel`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_acquire_all_async(
    client: *const fairlock_client,
    keys: *const fairlock_key,
    count: usize,
    options: *const fairlock_options,
    callback: fairlock_acquire_callback,
    data: *mut c_void,
    cancel: *mut *mut fairlock_cancel_handle,
) -> fairlock_status {
    // SAFETY: as in `fairlock_acquire_async`; `keys` is NULL or has `count` valid elements.
    catch(|| unsafe {
        let request = Request::new(client, read_keys(keys, count), options, waiting);
        acquire_async(request, callback, UserData(data), cancel)
    })
}

fn waiting(client: &Client, keys: Vec<&[u8]>, wait: Duration) -> Acquire {
    client.acquire_all(keys).wait(wait)
}

/// # Safety
///
/// `keys` must be NULL or point to `count` keys whose bytes are readable for `'a`.
unsafe fn read_keys<'a>(keys: *const fairlock_key, count: usize) -> Result<Vec<&'a [u8]>> {
    let keys = required(NonNull::new(keys.cast_mut()), "keys")?;
    // SAFETY: guaranteed by the caller.
    let read = |index| unsafe {
        let key = keys.add(index).as_ref();
        bytes(key.data, key.length, "key")
    };
    (0..count).map(read).collect()
}
