//! Leader election.

use crate::acquire::{
    Cancellation, Request, acquire_async, acquire_blocking, fairlock_acquire_callback,
    fairlock_cancel_handle,
};
use crate::args::{self, bytes, output, required};
use crate::callback::{CallbackGuard, UserData, block_on};
use crate::client::fairlock_client;
use crate::error::{Result, catch};
use crate::lock::{fairlock_lock, fairlock_release};
use crate::options::fairlock_options;
use crate::types::fairlock_status;
use fairlock::__internal::protocol::limits;
use fairlock::{Acquire, Call, Client, Leader};
use std::ffi::{c_char, c_void};
use std::time::Duration;

/// The leader of an election.
#[repr(C)]
pub struct fairlock_leader {
    /// The fencing token of this leadership, or 0 if there is no leader.
    pub token: u64,
    /// The length of `value` in bytes, without the NUL.
    pub value_length: usize,
    /// The value that the leader campaigned with, followed by a NUL.
    pub value: [c_char; 513],
    /// The leader's client name, or "" if it sent none.
    pub name: [c_char; 129],
}

// The arrays have room for a NUL.
const _: () = assert!(limits::VALUE_BYTES < 513 && limits::NAME_BYTES < 129);

impl Default for fairlock_leader {
    fn default() -> Self {
        Self {
            token: 0,
            value_length: 0,
            value: to_array(&[]),
            name: to_array(&[]),
        }
    }
}

impl From<Option<Leader>> for fairlock_leader {
    fn from(leader: Option<Leader>) -> Self {
        leader.map_or_else(Self::default, |leader| Self {
            token: leader.token.get(),
            value_length: leader.value_bytes.len(),
            value: to_array(&leader.value_bytes),
            name: to_array(&leader.name.unwrap_or_default()),
        })
    }
}

/// Receives the result of fairlock_observe_async(). `leader` is valid until the callback returns.
pub type fairlock_leader_callback = Option<
    unsafe extern "C" fn(
        data: *mut c_void,
        status: fairlock_status,
        leader: *const fairlock_leader,
    ),
>;

/// Blocks until this client is the leader of the election on `key`, and publishes `value` (up to 512
/// bytes). End the leadership with fairlock_resign(). See "Elections" in docs/semantics.md.
///
/// The leadership is a lock that is always renewed automatically. `lease_ms` bounds how long a
/// crashed leader goes unreplaced, and `on_lost` is called if the leadership is lost. `mode` must be
/// FAIRLOCK_EXCLUSIVE.
///
/// Errors: those of fairlock_acquire().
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
        let request = Request::new(
            client,
            bytes(key, key_length, "key")
                .and_then(|key| Ok((key, bytes(value, value_length, "value")?))),
            options,
            campaign,
        );
        acquire_blocking(request, output(lock))
    })
}

/// The asynchronous form of fairlock_campaign(). See fairlock_acquire_async() for `cancel`.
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
    cancel: *mut *mut fairlock_cancel_handle,
) -> fairlock_status {
    // SAFETY: as in `fairlock_acquire_async`; `value` is read like `key`.
    catch(|| unsafe {
        let request = Request::new(
            client,
            bytes(key, key_length, "key")
                .and_then(|key| Ok((key, bytes(value, value_length, "value")?))),
            options,
            campaign,
        );
        acquire_async(request, callback, UserData(data), cancel)
    })
}

/// Resigns, so that the next candidate becomes the leader. The same as fairlock_release().
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_resign(lock: *mut fairlock_lock) -> fairlock_status {
    // SAFETY: as in `fairlock_release`.
    unsafe { fairlock_release(lock) }
}

/// Stores the current leader of the election on `key` in `leader`.
///
/// Errors: the "Request errors" at the top of this header.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_get_leader(
    client: *const fairlock_client,
    key: *const c_void,
    key_length: usize,
    leader: *mut fairlock_leader,
) -> fairlock_status {
    catch(|| {
        // SAFETY: `leader` is NULL or writable, `client` is NULL or a live handle, and `key` is NULL
        // or readable for `key_length` bytes.
        let (leader, client, key) = unsafe {
            (
                output(leader),
                client.as_ref(),
                bytes(key, key_length, "key")?,
            )
        };
        let (client, leader) = (required(client, "client")?, required(leader, "leader")?);
        *leader = block_on(client.inner.election(key).leader())?.into();
        Ok(())
    })
}

/// Blocks until the leader's token differs from `known_token` (0 for no leader), and stores the new
/// leader. The server notifies the client, which keeps retrying through failovers and outages.
///
/// ```c
/// fairlock_leader leader;
/// fairlock_status status = fairlock_get_leader(client, "scheduler", 9, &leader);
/// while (status == FAIRLOCK_OK) {
///     puts(leader.token != 0 ? leader.value : "no leader");
///     status = fairlock_observe(client, "scheduler", 9, leader.token, &leader);
/// }
/// ```
///
/// Errors: the "Request errors" at the top of this header, except FAIRLOCK_CONNECTION_FAILED.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_observe(
    client: *const fairlock_client,
    key: *const c_void,
    key_length: usize,
    known_token: u64,
    leader: *mut fairlock_leader,
) -> fairlock_status {
    catch(|| {
        // SAFETY: `leader` is NULL or writable, `client` is NULL or a live handle, and `key` is NULL
        // or readable for `key_length` bytes.
        let (leader, client, key) = unsafe {
            (
                output(leader),
                client.as_ref(),
                bytes(key, key_length, "key")?,
            )
        };
        let (client, leader) = (required(client, "client")?, required(leader, "leader")?);
        *leader = block_on(changed(client, key, known_token)?)?.into();
        Ok(())
    })
}

/// The asynchronous form of fairlock_observe(). To keep observing, call it again from the callback.
/// See fairlock_acquire_async() for `cancel`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_observe_async(
    client: *const fairlock_client,
    key: *const c_void,
    key_length: usize,
    known_token: u64,
    callback: fairlock_leader_callback,
    data: *mut c_void,
    cancel: *mut *mut fairlock_cancel_handle,
) -> fairlock_status {
    catch(|| {
        // SAFETY: `cancel` is NULL or writable, `client` is NULL or a live handle, and `key` is NULL
        // or readable for `key_length` bytes.
        let (cancel, client, key) = unsafe {
            (
                output(cancel),
                client.as_ref(),
                bytes(key, key_length, "key")?,
            )
        };
        let (client, callback) = (required(client, "client")?, required(callback, "callback")?);
        let (call, data) = (changed(client, key, known_token)?, UserData(data));
        let cancellation = Cancellation::new(cancel);
        let mut guard =
            CallbackGuard::new(&client.callbacks, move |status, leader: Option<Leader>| {
                // SAFETY: the caller keeps `data` valid until the callback has run, on any thread.
                unsafe { callback(data.get(), status, &fairlock_leader::from(leader)) };
            });
        cancellation.attach(call.submit(move |result| guard.complete(result.map_err(Into::into))));
        Ok(())
    })
}

fn campaign(client: &Client, (key, value): (&[u8], &[u8]), wait: Duration) -> Acquire {
    client.election(key).campaign(value).wait(wait)
}

fn changed(client: &fairlock_client, key: &[u8], known: u64) -> Result<Call<Option<Leader>>> {
    let known = (known != 0).then(|| args::token(known)).transpose()?;
    Ok(client.inner.election(key).changed(known))
}

/// Pads `bytes` with NULs. The protocol's limits leave room for at least one.
fn to_array<const N: usize>(bytes: &[u8]) -> [c_char; N] {
    std::array::from_fn(|index| bytes.get(index).map_or(0, |&byte| byte as c_char))
}
