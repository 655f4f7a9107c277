//! The embedded server.

use crate::args::{output, required, string};
use crate::error::{Error, Result, catch, catch_or_default, to_buffer};
use crate::types::fairlock_status::{self, FAIRLOCK_SERVER_ERROR};
use crate::types::nul_terminated;
use fairlock::Server;
use fairlock::server::Settings;
use std::ffi::c_char;

/// A sufficient buffer size for fairlock_server_reserve_address(), including the NUL.
pub const FAIRLOCK_ADDRESS_SIZE: usize = 32;

/// A server that runs on its own thread inside this process.
pub struct fairlock_server {
    inner: Server,
    /// The bound address, followed by a NUL.
    address: Vec<u8>,
}

/// Starts a server and blocks until it accepts connections. Free it with fairlock_server_stop().
///
/// `listen` is a "host:port". NULL selects the "listen" or "node" setting, or else a free loopback
/// port. `settings` is NULL or alternates names and values, as in {"max_lease", "60", NULL}. See
/// docs/configuration.md; durations are in seconds. The server persists nothing unless "data_dir"
/// is set. Set "peers" and "node" to join a cluster.
///
/// Errors: FAIRLOCK_INVALID_ARGUMENT if a setting is invalid, or FAIRLOCK_SERVER_ERROR if the
/// address, the data directory or a file cannot be used.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_server_start(
    listen: *const c_char,
    settings: *const *const c_char,
    server: *mut *mut fairlock_server,
) -> fairlock_status {
    catch(|| {
        // SAFETY: `server` is NULL or writable.
        let mut server = required(unsafe { output(server) }, "server")?;
        // SAFETY: `listen` is NULL or NUL-terminated.
        let listen = unsafe { string(listen, "listen") }?;
        // SAFETY: `settings` is NULL or an array that ends with a NULL name.
        let mut settings = unsafe { read_settings(settings) }?;

        if let Some(listen) = listen {
            settings.listen = Some(listen.to_owned());
        }
        settings.ephemeral = settings.data_dir.is_none();

        let inner = Server::builder().settings(settings).start_blocking()?;
        let address = nul_terminated(inner.address().to_string());
        server.set(Box::into_raw(Box::new(fairlock_server { inner, address })));
        Ok(())
    })
}

/// Returns the bound address, such as "127.0.0.1:40123". It is valid until the handle is freed.
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_server_address(server: Option<&fairlock_server>) -> *const c_char {
    catch_or_default(|| Ok(required(server, "server")?.address.as_ptr().cast()))
}

/// Shuts a server down gracefully, blocks until it has stopped, and frees the handle, even on
/// failure. NULL is ignored.
///
/// Errors: FAIRLOCK_SERVER_ERROR if the server had already failed, or FAIRLOCK_FORKED if it
/// belongs to the parent process, where it keeps running.
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_server_stop(server: Option<Box<fairlock_server>>) -> fairlock_status {
    catch(|| {
        if let Some(server) = server {
            server.inner.stop_blocking()?;
        }
        Ok(())
    })
}

/// Like fairlock_server_stop(), but simulates a crash for tests: the server stops without a
/// handoff and without notifying clients.
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_server_kill(server: Option<Box<fairlock_server>>) -> fairlock_status {
    catch(|| {
        if let Some(server) = server {
            server.inner.kill()?;
        }
        Ok(())
    })
}

/// Reserves a free loopback port until a server in this process listens on it. Use this to build
/// the "peers" list of a test cluster before starting its nodes.
///
/// Writes "ip:port" to `address`, a buffer of `size` bytes.
///
/// Errors: FAIRLOCK_INVALID_ARGUMENT if `size` is less than FAIRLOCK_ADDRESS_SIZE, or
/// FAIRLOCK_SERVER_ERROR if no socket can be bound.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_server_reserve_address(
    address: *mut c_char,
    size: usize,
) -> fairlock_status {
    catch(|| {
        if size < FAIRLOCK_ADDRESS_SIZE {
            let message = format!("size must be at least {FAIRLOCK_ADDRESS_SIZE}, got {size}");
            return Err(Error::invalid_argument(message));
        }

        let address = address.cast::<[u8; FAIRLOCK_ADDRESS_SIZE]>();
        // SAFETY: `address` is NULL or writable for `size` bytes, which is enough for the array.
        let mut buffer = required(unsafe { output(address) }, "address")?;

        let reserved =
            Server::free_address().map_err(|error| Error::new(FAIRLOCK_SERVER_ERROR, error))?;
        buffer.set(to_buffer(&reserved.to_string()));
        Ok(())
    })
}

/// Parses alternating names and values.
///
/// # Safety
///
/// `entry` must be NULL or an array of pairs of strings that ends with a NULL name.
unsafe fn read_settings(mut entry: *const *const c_char) -> Result<Settings> {
    let mut settings = Settings::default();

    // SAFETY: guaranteed by the caller.
    unsafe {
        while let Some(setting) = entry.as_ref()
            && let Some(name) = string(*setting, "setting name")?
        {
            let value = required(string(*entry.add(1), name)?, name)?;
            settings.set(name, value).map_err(Error::invalid_argument)?;
            entry = entry.add(2);
        }
    }

    Ok(settings)
}
