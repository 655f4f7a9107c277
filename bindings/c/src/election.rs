//! Leader election.

use crate::acquire::{LockRequest, acquire_async, acquire_blocking, fairlock_acquire_callback};
use crate::admin::query;
use crate::args::{self, bytes, output, required};
use crate::callback::{UserData, block_on, split, submit};
use crate::client::{client_and_key, fairlock_client};
use crate::error::{Result, catch};
use crate::lock::{fairlock_lock, fairlock_release};
use crate::options::fairlock_options;
use crate::result::{fairlock_leader, fairlock_result};
use crate::types::fairlock_status;
use fairlock::{Call, Client, Leader};
use std::ffi::c_void;

/// Receives the result of fairlock_observe_async(). `leader` is valid until the callback returns.
/// It is NULL if there is no leader or `status` is an error.
pub type fairlock_leader_callback = Option<
    unsafe extern "C" fn(
        data: *mut c_void,
        status: fairlock_status,
        leader: Option<&fairlock_leader>,
    ),
>;

/// Blocks until this client is the leader of the election on `key`, and publishes `value` (up to 512
/// bytes). End the leadership with fairlock_resign(). See "Elections" in docs/semantics.md.
///
/// The leadership is a lock that is always renewed automatically. `lease_ms` bounds how long a
/// crashed leader goes unreplaced, and `on_lost` is called if the leadership is lost. `shared` and
/// `limit` must be 0.
///
/// Errors: those of fairlock_acquire().
#[must_use]
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_campaign(
    client: *const fairlock_client,
    key: *const c_void,
    key_length: usize,
    value: *const c_void,
    value_length: usize,
    options: *const fairlock_options,
    lock: *mut *mut fairlock_lock,
) -> fairlock_status {
    // SAFETY: as in `fairlock_acquire`; `value` is read like `key`.
    catch(|| unsafe {
        let request = campaign_request(client, key, key_length, value, value_length, options);
        acquire_blocking(request, output(lock))
    })
}

/// The asynchronous form of fairlock_campaign().
#[must_use]
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_campaign_async(
    client: *const fairlock_client,
    key: *const c_void,
    key_length: usize,
    value: *const c_void,
    value_length: usize,
    options: *const fairlock_options,
    callback: fairlock_acquire_callback,
    data: *mut c_void,
) -> fairlock_status {
    // SAFETY: as in `fairlock_acquire_async`; `value` is read like `key`.
    catch(|| unsafe {
        let request = campaign_request(client, key, key_length, value, value_length, options);
        acquire_async(request, callback, UserData(data))
    })
}

/// Resigns, so that the next candidate becomes the leader. The same as fairlock_release().
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_resign(lock: *mut fairlock_lock) -> fairlock_status {
    // SAFETY: as in `fairlock_release`.
    unsafe { fairlock_release(lock) }
}

/// Queries the leader of the election on `key`. fairlock_result_leader() returns it.
///
/// Errors: the "Request errors" at the top of this header.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_get_leader(
    client: *const fairlock_client,
    key: *const c_void,
    key_length: usize,
    result: *mut *mut fairlock_result,
) -> fairlock_status {
    // SAFETY: each pointer is NULL or valid.
    query(unsafe { output(result) }, |result| {
        let (client, key) = unsafe { client_and_key(client, key, key_length) }?;

        let leader = block_on(client.inner.election(key).leader())?;
        result.set_leader(leader);
        Ok(())
    })
}

/// Blocks until the leader's token differs from `known_token` (0 for no leader).
/// fairlock_result_leader() returns the new leader; pass its token to the next call. The server
/// notifies the client, which keeps retrying through failovers and outages.
///
/// Errors: the "Request errors" at the top of this header, except FAIRLOCK_CONNECTION_FAILED.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_observe(
    client: *const fairlock_client,
    key: *const c_void,
    key_length: usize,
    known_token: u64,
    result: *mut *mut fairlock_result,
) -> fairlock_status {
    // SAFETY: each pointer is NULL or valid.
    query(unsafe { output(result) }, |result| {
        let (client, key) = unsafe { client_and_key(client, key, key_length) }?;

        let leader = block_on(leader_change(client, key, known_token)?)?;
        result.set_leader(leader);
        Ok(())
    })
}

/// The asynchronous form of fairlock_observe(). To keep observing, call it again from the callback.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_observe_async(
    client: *const fairlock_client,
    key: *const c_void,
    key_length: usize,
    known_token: u64,
    callback: fairlock_leader_callback,
    data: *mut c_void,
) -> fairlock_status {
    catch(|| {
        // SAFETY: each pointer is NULL or valid.
        let (client, key) = unsafe { client_and_key(client, key, key_length) }?;
        let callback = required(callback, "callback")?;
        let data = UserData(data);

        let call = leader_change(client, key, known_token)?;
        let pending = client.callbacks.add();
        submit(call, move |outcome| {
            let (status, leader) = split(outcome);
            let mut result = fairlock_result::default();
            result.set_leader(leader.flatten());
            // SAFETY: the caller keeps `data` valid until the callback has run, on any thread.
            unsafe { callback(data.get(), status, result.leader.as_ref()) };
            drop(pending);
        })
    })
}

/// Validates the arguments of a campaign, and builds its request.
///
/// # Safety
///
/// See [`LockRequest::new`], and [`bytes`] for the key and the value.
unsafe fn campaign_request(
    client: *const fairlock_client,
    key: *const c_void,
    key_length: usize,
    value: *const c_void,
    value_length: usize,
    options: *const fairlock_options,
) -> Result<LockRequest> {
    // The empty value is a placeholder. `with_value` below supplies the real value.
    let campaign = |client: &Client, key: &[u8]| client.election(key).campaign([]);

    // SAFETY: guaranteed by the caller.
    unsafe {
        let key = bytes(key, key_length, "key");
        let request = LockRequest::new(client, key, options, campaign)?;
        let value = bytes(value, value_length, "value")?;
        Ok(request.with_value(value))
    }
}

/// Builds the call that waits until the leader's token differs from `known` (0 for no leader).
fn leader_change(client: &fairlock_client, key: &[u8], known: u64) -> Result<Call<Option<Leader>>> {
    let known = match known {
        0 => None,
        token => Some(args::token(token)?),
    };
    Ok(client.inner.election(key).changed(known))
}
