//! Opening and closing clients.

use crate::args::{bytes, output, required};
use crate::callback::{WaitGroup, block_on, in_callback};
use crate::error::{Result, catch, catch_or_default};
use crate::log::Logger;
use crate::options::{client_builder, fairlock_client_options};
use crate::types::fairlock_status;
use fairlock::__internal::{Block, join_background_thread};
use fairlock::Client;
use std::ffi::{c_char, c_void};
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// How long freeing the last handle waits for the background threads to stop.
const JOIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of client and lock handles. Includes those inherited through fork, because the child
/// can free them.
static OPEN_HANDLES: AtomicUsize = AtomicUsize::new(0);

/// Counts in [`OPEN_HANDLES`] until it is dropped.
pub(crate) struct OpenHandle(());

impl OpenHandle {
    pub(crate) fn new() -> Self {
        OPEN_HANDLES.fetch_add(1, SeqCst);
        Self(())
    }
}

impl Drop for OpenHandle {
    fn drop(&mut self) {
        OPEN_HANDLES.fetch_sub(1, SeqCst);
    }
}

/// Waits up to [`JOIN_TIMEOUT`] for the background threads to stop, if no handle is left. The
/// process may exit next, and a leak checker would report threads that are still running.
///
/// Does nothing in a callback, which may be running on one of those threads.
pub(crate) fn join_if_unused() {
    let is_unused = || OPEN_HANDLES.load(SeqCst) == 0;
    if is_unused() && !in_callback() {
        let deadline = Instant::now() + JOIN_TIMEOUT;
        join_background_thread(|| is_unused() && Instant::now() < deadline);
    }
}

/// A client for a server or cluster. It reconnects and follows failovers in the background, and
/// one client can serve all threads of a process. See "Clients" in docs/semantics.md.
pub struct fairlock_client {
    pub(crate) inner: Client,
    pub(crate) callbacks: WaitGroup,
    logger: Logger,
    _open: OpenHandle,
}

/// Validates and borrows the client and the key, which most requests start with.
///
/// # Safety
///
/// `client` must be NULL or a handle that is live for `'a`. See [`bytes`] for the key.
pub(crate) unsafe fn client_and_key<'a>(
    client: *const fairlock_client,
    key: *const c_void,
    key_length: usize,
) -> Result<(&'a fairlock_client, &'a [u8])> {
    // SAFETY: guaranteed by the caller.
    let client = required(unsafe { client.as_ref() }, "client")?;
    // SAFETY: guaranteed by the caller.
    let key = unsafe { bytes(key, key_length, "key") }?;
    Ok((client, key))
}

/// Creates a client that connects in the background. Free it with fairlock_client_close().
///
/// `servers` is a comma-separated list of "host" or "host:port", in any order. The default port is
/// 7420. It can also be a URL: "fairlock://[user:password@]a,b", or "fairlocks://" for TLS.
/// NULL selects $FAIRLOCK_SERVERS, or else "127.0.0.1:7420". `options` may be NULL.
///
/// Errors: FAIRLOCK_INVALID_ARGUMENT if an address, option or environment variable is invalid or
/// a file cannot be loaded, or FAIRLOCK_CONNECTION_FAILED if the background thread cannot start.
#[must_use]
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_client_open(
    servers: *const c_char,
    options: *const fairlock_client_options,
    client: *mut *mut fairlock_client,
) -> fairlock_status {
    catch(|| {
        let callbacks = WaitGroup::default();
        let logger = Logger::new(callbacks.clone());

        // SAFETY: `client` is NULL or writable, `servers` is NULL or NUL-terminated, and `options`
        // is NULL or initialized.
        let mut client = required(unsafe { output(client) }, "client")?;
        let builder = unsafe { client_builder(servers, options, logger.clone()) }?;

        let handle = Box::new(fairlock_client {
            inner: builder.build()?,
            callbacks,
            logger,
            _open: OpenHandle::new(),
        });
        client.set(Box::into_raw(handle));
        Ok(())
    })
}

/// Blocks until the client is connected to a server. Use it to fail early at startup; other calls
/// wait for a connection themselves.
///
/// Errors: the "Request errors" at the top of this header.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_client_wait_connected(
    client: *const fairlock_client,
) -> fairlock_status {
    catch(|| {
        // SAFETY: `client` is NULL or a live handle.
        let client = required(unsafe { client.as_ref() }, "client")?;
        block_on(client.inner.connected())
    })
}

/// Closes a client and frees the handle. NULL is ignored.
///
/// Pending calls that take the client fail with FAIRLOCK_CLOSED, including those already blocked in
/// other threads. Held locks stay held, renewed and usable. A leadership is lost with
/// FAIRLOCK_LOST_CLOSED, and must still resign. Waits 1 s for resignations, and for cancellations
/// and releases in flight, or up to 5 s while their confirmations keep arriving. See "Clients" in
/// docs/semantics.md.
///
/// Also blocks until `on_log` and the callbacks of the calls that take the client have returned. In
/// a callback it does not, and the remaining callbacks run later; they must not use the client.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_client_close(client: *mut fairlock_client) {
    catch_or_default(|| {
        // SAFETY: `client` is NULL or a live handle. The handle is only borrowed while callbacks
        // may still use it.
        let Some(borrowed) = (unsafe { client.as_ref() }) else {
            return Ok(());
        };

        let result = borrowed.inner.close().block();
        borrowed.logger.stop();

        // A callback must not wait here, because it may itself be one of the pending callbacks.
        if !in_callback() {
            borrowed.callbacks.wait();
        }

        // SAFETY: the caller has passed ownership.
        drop(unsafe { Box::from_raw(client) });
        join_if_unused();
        Ok(result?)
    });
}
