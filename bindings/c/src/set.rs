//! Lock sets.

use crate::acquire::{LockRequest, acquire_async, acquire_blocking, fairlock_acquire_callback};
use crate::args::{NUL_TERMINATED, bytes, output, required};
use crate::callback::UserData;
use crate::client::fairlock_client;
use crate::error::{Result, catch};
use crate::lock::fairlock_lock;
use crate::options::fairlock_options;
use crate::types::fairlock_status;
use fairlock::Client;
use std::ffi::{c_char, c_void};
use std::ptr::NonNull;

/// Acquires 1 to 1,024 keys as one lock. The options apply to every key, and `wait_ms` to all
/// together. fairlock_lock_token_for() returns the token of each key.
///
/// `keys` and `key_lengths` have `count` elements. If `key_lengths` is NULL, all keys are
/// NUL-terminated.
///
/// The keys are sorted, deduplicated and acquired in that order, so sets cannot deadlock with each
/// other. Earlier keys are renewed during the wait and released on failure. Losing one key loses the
/// set. See "Lock sets" in docs/semantics.md.
///
/// Errors: those of fairlock_acquire(), and FAIRLOCK_LOCK_LOST if a key is lost during the wait.
#[must_use]
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_acquire_all(
    client: *const fairlock_client,
    keys: *const *const c_char,
    key_lengths: *const usize,
    count: usize,
    options: *const fairlock_options,
    lock: *mut *mut fairlock_lock,
) -> fairlock_status {
    // SAFETY: as in `fairlock_acquire`; the arrays are NULL or have `count` valid elements.
    catch(|| unsafe {
        let keys = read_keys(keys, key_lengths, count);
        let request = LockRequest::new(client, keys, options, Client::acquire_all);
        acquire_blocking(request, output(lock))
    })
}

/// Like fairlock_acquire_all(), but fails with FAIRLOCK_WOULD_BLOCK instead of waiting for a key.
#[must_use]
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_try_acquire_all(
    client: *const fairlock_client,
    keys: *const *const c_char,
    key_lengths: *const usize,
    count: usize,
    options: *const fairlock_options,
    lock: *mut *mut fairlock_lock,
) -> fairlock_status {
    // SAFETY: as in `fairlock_acquire`; the arrays are NULL or have `count` valid elements.
    catch(|| unsafe {
        let keys = read_keys(keys, key_lengths, count);
        let request = LockRequest::new(client, keys, options, Client::acquire_all)
            .map(LockRequest::without_waiting);
        acquire_blocking(request, output(lock))
    })
}

/// The asynchronous form of fairlock_acquire_all().
#[must_use]
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_acquire_all_async(
    client: *const fairlock_client,
    keys: *const *const c_char,
    key_lengths: *const usize,
    count: usize,
    options: *const fairlock_options,
    callback: fairlock_acquire_callback,
    data: *mut c_void,
) -> fairlock_status {
    // SAFETY: as in `fairlock_acquire_async`; the arrays are NULL or have `count` valid elements.
    catch(|| unsafe {
        let keys = read_keys(keys, key_lengths, count);
        let request = LockRequest::new(client, keys, options, Client::acquire_all);
        acquire_async(request, callback, UserData(data))
    })
}

/// Borrows the keys of a set. If `lengths` is NULL, they are NUL-terminated.
///
/// # Safety
///
/// Each array must be NULL or have `count` elements, and the keys must be readable for `'a`.
unsafe fn read_keys<'a>(
    keys: *const *const c_char,
    lengths: *const usize,
    count: usize,
) -> Result<Vec<&'a [u8]>> {
    let keys = required(NonNull::new(keys.cast_mut()), "keys")?;
    let lengths = NonNull::new(lengths.cast_mut());

    // SAFETY: guaranteed by the caller.
    let read = |index| unsafe {
        let length = lengths.map_or(NUL_TERMINATED, |lengths| lengths.add(index).read());
        bytes(keys.add(index).read().cast(), length, "key")
    };
    (0..count).map(read).collect()
}
