//! Fencing token checks for in-memory resources.

use crate::args::{self, bytes, required};
use crate::error::{catch, catch_or_default};
use crate::types::fairlock_status;
use fairlock::{Fence, Token};
use std::ffi::c_void;

/// Records the highest fencing token of each key and rejects lower ones.
///
/// A paused holder can resume after its lease has expired, and only the resource can stop it.
/// Fencing a read-modify-write takes two calls to fairlock_fence_check():
///
/// 1. Check the token before reading. From then on, earlier holders cannot write.
/// 2. Check it again atomically with the write, for example under the resource's mutex.
///
/// Checking only at the write loses updates. A fence is kept in memory; a persistent resource must
/// store the token itself. See docs/fencing.md and examples/c/protected_resource.c.
pub struct fairlock_fence(Fence);

/// Creates an empty fence. Free it with fairlock_fence_free().
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_fence_new() -> Option<Box<fairlock_fence>> {
    catch_or_default(|| Ok(Some(Box::new(fairlock_fence(Fence::new())))))
}

/// Accepts and records `token` unless a higher one was recorded for `key`.
///
/// Errors: FAIRLOCK_STALE_TOKEN, or FAIRLOCK_INVALID_ARGUMENT if the key or token is out of range.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_fence_check(
    fence: Option<&fairlock_fence>,
    key: *const c_void,
    key_length: usize,
    token: u64,
) -> fairlock_status {
    catch(|| {
        // SAFETY: `key` is NULL or readable for `key_length` bytes.
        let key = unsafe { bytes(key, key_length, "key") }?;
        Ok(required(fence, "fence")?
            .0
            .check(key, args::token(token)?)?)
    })
}

/// Like fairlock_fence_check(), for the holder of a shared lock. The token is compared only with
/// those of writers, so readers do not reject each other.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_fence_check_shared(
    fence: Option<&fairlock_fence>,
    key: *const c_void,
    key_length: usize,
    token: u64,
) -> fairlock_status {
    catch(|| {
        // SAFETY: `key` is NULL or readable for `key_length` bytes.
        let key = unsafe { bytes(key, key_length, "key") }?;
        let fence = required(fence, "fence")?;
        Ok(fence.0.check_shared(key, args::token(token)?)?)
    })
}

/// Returns the highest token recorded for `key`, or 0 if there is none.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_fence_highest(
    fence: Option<&fairlock_fence>,
    key: *const c_void,
    key_length: usize,
) -> u64 {
    catch_or_default(|| {
        // SAFETY: `key` is NULL or readable for `key_length` bytes.
        let key = unsafe { bytes(key, key_length, "key") }?;
        let highest = required(fence, "fence")?.0.highest(key);
        Ok(highest.map_or(0, Token::get))
    })
}

/// Removes the record for a deleted resource. The next token for `key` is always accepted.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_fence_forget(
    fence: Option<&fairlock_fence>,
    key: *const c_void,
    key_length: usize,
) -> fairlock_status {
    catch(|| {
        // SAFETY: `key` is NULL or readable for `key_length` bytes.
        let key = unsafe { bytes(key, key_length, "key") }?;
        required(fence, "fence")?.0.forget(key);
        Ok(())
    })
}

/// Frees a fence. NULL is ignored.
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_fence_free(fence: Option<Box<fairlock_fence>>) {
    drop(fence);
}
