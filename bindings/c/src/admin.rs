//! Queries about locks and nodes, and operations by token.

use crate::args::{self, Output, bytes, output, required};
use crate::callback::block_on;
use crate::client::{client_and_key, fairlock_client};
use crate::error::{Result, catch, catch_or_default};
use crate::result::{
    fairlock_held_lock, fairlock_leader, fairlock_node_status, fairlock_result, fairlock_waiter,
};
use crate::types::fairlock_status;
use fairlock::__internal::{DEFAULT_ROWS, ErrorExt};
use fairlock::{KeyState, LostReason};
use std::ffi::{c_int, c_void};
use std::ptr;
use std::time::Duration;

/// Runs the body of a query: `fill` fills a new result, which is stored in `out` on success.
pub(crate) fn query(
    out: Option<Output<*mut fairlock_result>>,
    fill: impl FnOnce(&mut fairlock_result) -> Result<()>,
) -> fairlock_status {
    catch(|| {
        let mut out = required(out, "result")?;

        let mut result = Box::<fairlock_result>::default();
        fill(&mut result)?;

        out.set(Box::into_raw(result));
        Ok(())
    })
}

/// Applies the default to the `limit` of a listing.
fn limit_or_default(limit: u32) -> u32 {
    if limit == 0 { DEFAULT_ROWS } else { limit }
}

/// Queries the state of a key. fairlock_result_lock() returns its oldest holder at index 0, or
/// the newest if the oldest is outranked. fairlock_result_count() returns the length of its queue.
///
/// Errors: the "Request errors" at the top of this header.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_inspect(
    client: *const fairlock_client,
    key: *const c_void,
    key_length: usize,
    result: *mut *mut fairlock_result,
) -> fairlock_status {
    // SAFETY: each pointer is NULL or valid.
    query(unsafe { output(result) }, |result| {
        let (client, key) = unsafe { client_and_key(client, key, key_length) }?;

        match block_on(client.inner.inspect(key))? {
            KeyState::Free { waiters } => result.count = waiters,
            KeyState::Held(lock) => {
                result.count = lock.waiters;
                result.push_lock(lock);
            }
            other => unreachable!("unsupported key state {other:?}"),
        }
        Ok(())
    })
}

/// Lists the first `limit` holders (at most 100,000; 0 selects 1,000) of a key.
/// fairlock_result_lock() returns them in token order.
///
/// Errors: the "Request errors" at the top of this header.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_holders(
    client: *const fairlock_client,
    key: *const c_void,
    key_length: usize,
    limit: u32,
    result: *mut *mut fairlock_result,
) -> fairlock_status {
    // SAFETY: each pointer is NULL or valid.
    query(unsafe { output(result) }, |result| {
        let (client, key) = unsafe { client_and_key(client, key, key_length) }?;

        let holders = block_on(client.inner.holders(key, limit_or_default(limit)))?;
        result.count = holders.count;
        for holder in holders.first {
            result.push_lock(holder);
        }
        Ok(())
    })
}

/// Lists the first `limit` waiters (at most 100,000; 0 selects 1,000) for a key.
/// fairlock_result_waiter() returns them in queue order, and fairlock_result_count() returns the
/// length of the whole queue.
///
/// Errors: the "Request errors" at the top of this header.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_waiters(
    client: *const fairlock_client,
    key: *const c_void,
    key_length: usize,
    limit: u32,
    result: *mut *mut fairlock_result,
) -> fairlock_status {
    // SAFETY: each pointer is NULL or valid.
    query(unsafe { output(result) }, |result| {
        let (client, key) = unsafe { client_and_key(client, key, key_length) }?;

        let waiters = block_on(client.inner.waiters(key, limit_or_default(limit)))?;
        result.count = waiters.count;
        for waiter in waiters.first {
            result.push_waiter(waiter);
        }
        Ok(())
    })
}

/// Lists up to `limit` held locks (at most 100,000; 0 selects 1,000) whose keys start with `prefix`.
/// fairlock_result_lock() returns them in unspecified order.
///
/// An empty prefix matches all keys and may be NULL. `after` is NULL for the first page, and the
/// cursor from fairlock_result_next() for each further page.
///
/// Errors: the "Request errors" at the top of this header.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_locks(
    client: *const fairlock_client,
    prefix: *const c_void,
    prefix_length: usize,
    after: *const c_void,
    after_length: usize,
    limit: u32,
    result: *mut *mut fairlock_result,
) -> fairlock_status {
    // SAFETY: each pointer is NULL or valid.
    query(unsafe { output(result) }, |result| {
        let client = required(unsafe { client.as_ref() }, "client")?;
        let prefix = match prefix_length {
            0 => &[],
            length => unsafe { bytes(prefix, length, "prefix") }?,
        };
        let after = if after.is_null() {
            None
        } else {
            Some(unsafe { bytes(after, after_length, "after") }?)
        };

        let page = block_on(client.inner.locks(prefix, after, limit_or_default(limit)))?;
        result.next = page.next;
        for lock in page.locks {
            result.push_lock(lock);
        }
        Ok(())
    })
}

/// Queries the status of the node that serves this client. fairlock_result_node() returns it.
///
/// Errors: the "Request errors" at the top of this header.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_client_status(
    client: *const fairlock_client,
    result: *mut *mut fairlock_result,
) -> fairlock_status {
    // SAFETY: each pointer is NULL or valid.
    query(unsafe { output(result) }, |result| {
        let client = required(unsafe { client.as_ref() }, "client")?;

        let status = block_on(client.inner.status())?;
        result.set_node(status);
        Ok(())
    })
}

/// Returns the lock at the zero-based `index`, or NULL if the index is out of range.
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_result_lock(
    result: Option<&fairlock_result>,
    index: usize,
) -> Option<&fairlock_held_lock> {
    catch_or_default(|| Ok(required(result, "result")?.locks.get(index)))
}

/// Returns the waiter at the zero-based `index`, or NULL if the index is out of range.
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_result_waiter(
    result: Option<&fairlock_result>,
    index: usize,
) -> Option<&fairlock_waiter> {
    catch_or_default(|| Ok(required(result, "result")?.waiters.get(index)))
}

/// Returns the length of the queue from fairlock_inspect() or fairlock_waiters(), or the number of
/// holders from fairlock_holders(). It can exceed the number of entries in the result.
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_result_count(result: Option<&fairlock_result>) -> u64 {
    catch_or_default(|| Ok(required(result, "result")?.count))
}

/// Returns the leader from fairlock_get_leader() or fairlock_observe(), or NULL if there is none.
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_result_leader(
    result: Option<&fairlock_result>,
) -> Option<&fairlock_leader> {
    catch_or_default(|| Ok(required(result, "result")?.leader.as_ref()))
}

/// Returns the status from fairlock_client_status(), or NULL for the result of another query.
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_result_node(
    result: Option<&fairlock_result>,
) -> Option<&fairlock_node_status> {
    catch_or_default(|| Ok(required(result, "result")?.node.as_ref()))
}

/// Returns the cursor for the next page of fairlock_locks() and stores its length in `length`.
/// Returns NULL on the last page.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_result_next(
    result: Option<&fairlock_result>,
    length: *mut usize,
) -> *const c_void {
    catch_or_default(|| {
        // SAFETY: `length` is NULL or writable.
        let mut length = required(unsafe { output(length) }, "length")?;
        let Some(next) = &required(result, "result")?.next else {
            return Ok(ptr::null());
        };

        length.set(next.len());
        Ok(next.as_ptr().cast())
    })
}

/// Frees a result and everything obtained from it. NULL is ignored.
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_result_free(result: Option<Box<fairlock_result>>) {
    drop(result);
}

/// Sets `*locked` to 1 if any client holds `key`, and to 0 otherwise. The answer can be out of date
/// when it arrives.
///
/// Errors: the "Request errors" at the top of this header.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_locked(
    client: *const fairlock_client,
    key: *const c_void,
    key_length: usize,
    locked: *mut c_int,
) -> fairlock_status {
    catch(|| {
        // SAFETY: each pointer is NULL or valid.
        let mut locked = required(unsafe { output(locked) }, "locked")?;
        let (client, key) = unsafe { client_and_key(client, key, key_length) }?;

        let is_locked = block_on(client.inner.locked(key))?;
        locked.set(is_locked.into());
        Ok(())
    })
}

/// Evicts the grant of `key` that has `token`, or all of its current grants if `token` is 0. Unless
/// `evicted` is NULL, it receives 1, or 0 if there was no such grant.
///
/// The holder loses its lock, but the key stays held until the holder releases it or its lease
/// ends. See "Eviction" in docs/semantics.md.
///
/// Errors: the "Request errors" at the top of this header.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_evict(
    client: *const fairlock_client,
    key: *const c_void,
    key_length: usize,
    token: u64,
    evicted: *mut c_int,
) -> fairlock_status {
    catch(|| {
        // SAFETY: each pointer is NULL or valid.
        let evicted = unsafe { output(evicted) };
        let (client, key) = unsafe { client_and_key(client, key, key_length) }?;

        let call = match token {
            0 => client.inner.evict(key),
            _ => client.inner.evict_token(key, args::token(token)?),
        };
        let was_held = block_on(call)?;
        if let Some(mut evicted) = evicted {
            evicted.set(was_held.into());
        }
        Ok(())
    })
}

/// Releases all current grants of `key`, ignoring `min_hold_ms`. Unless `released` is NULL, it
/// receives 1, or 0 if there was no grant. The server notifies the holder, but does not wait
/// for it to stop.
///
/// Errors: FAIRLOCK_RELEASE_UNCONFIRMED and the "Request errors" at the top of this header.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_force_release(
    client: *const fairlock_client,
    key: *const c_void,
    key_length: usize,
    released: *mut c_int,
) -> fairlock_status {
    catch(|| {
        // SAFETY: each pointer is NULL or valid.
        let released = unsafe { output(released) };
        let (client, key) = unsafe { client_and_key(client, key, key_length) }?;

        let was_held = block_on(client.inner.force_release(key))?;
        if let Some(mut released) = released {
            released.set(was_held.into());
        }
        Ok(())
    })
}

/// Releases a lock by its token, and blocks until a server confirms it. The lock may belong to
/// another client; see "Authorization" in docs/semantics.md. For an evicted token, it frees the key
/// but returns FAIRLOCK_LOCK_LOST.
///
/// Errors: FAIRLOCK_LOCK_LOST if `token` does not hold `key`, FAIRLOCK_RELEASE_UNCONFIRMED if the
/// request was sent but no server replied, and the "Request errors" at the top of this header.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_release_token(
    client: *const fairlock_client,
    key: *const c_void,
    key_length: usize,
    token: u64,
) -> fairlock_status {
    catch(|| {
        // SAFETY: each pointer is NULL or valid.
        let (client, key) = unsafe { client_and_key(client, key, key_length) }?;
        let token = args::token(token)?;

        let held = block_on(client.inner.release(key, token))?;
        check_held(key, held)
    })
}

/// Renews a lock by its token, so that it expires no earlier than `lease_ms` (at least 1) from
/// now. Blocks until a server confirms it.
///
/// Errors: FAIRLOCK_LOCK_LOST if `token` does not hold `key`, and the "Request errors" at the top
/// of this header.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_renew_token(
    client: *const fairlock_client,
    key: *const c_void,
    key_length: usize,
    token: u64,
    lease_ms: u64,
) -> fairlock_status {
    catch(|| {
        // SAFETY: each pointer is NULL or valid.
        let (client, key) = unsafe { client_and_key(client, key, key_length) }?;
        let token = args::token(token)?;
        let lease = Duration::from_millis(lease_ms);

        let held = block_on(client.inner.renew(key, token, lease))?;
        check_held(key, held)
    })
}

/// Fails with `FAIRLOCK_LOCK_LOST` unless the server has replied that the token held the key.
fn check_held(key: &[u8], held: bool) -> Result<()> {
    if held {
        return Ok(());
    }
    Err(fairlock::Error::lost(LostReason::Taken, key).into())
}
