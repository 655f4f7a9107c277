//! Option structs. Each starts with its own size, so that it can grow without breaking the ABI.
//!
//! Append new fields, leave no padding, and make zero their default. The INIT macros are
//! in `cbindgen.toml`.

use crate::args;
use crate::callback::UserData;
use crate::error::{Error, Result};
use crate::log::{Logger, fairlock_log_callback};
use crate::types::fairlock_lost_callback;
use fairlock::__internal::{AcquireOptions, ClientOptions, TlsOptions, lease_clock};
use fairlock::{Client, ClientBuilder, FollowRedirects};
use std::ffi::{c_char, c_int, c_void};
use std::path::PathBuf;
use std::time::Duration;
use std::{ptr, slice};

/// The `retry_for_ms` that makes a call fail after one attempt per connection.
pub const FAIRLOCK_NO_RETRY: i64 = -1;

/// Follow redirects to any address.
pub const FAIRLOCK_FOLLOW_ANY: c_int = 0;
/// Follow redirects only to the configured servers. Addresses are compared as text.
pub const FAIRLOCK_FOLLOW_LISTED: c_int = 1;

/// Use TLS if $FAIRLOCK_TLS is "true", or if any other TLS option or its variable is set.
pub const FAIRLOCK_TLS_AUTO: c_int = 0;
/// Always use TLS.
pub const FAIRLOCK_TLS_ON: c_int = 1;
/// Never use TLS.
pub const FAIRLOCK_TLS_OFF: c_int = 2;

/// A larger `size` is assumed to be uninitialized.
const MAX_SIZE: usize = 4096;

/// Where the clock of [`fairlock_now_ms`] starts.
const CLOCK_ORIGIN_MS: u64 = 1 << 48;

/// Options for fairlock_client_open(). Initialize them with FAIRLOCK_CLIENT_OPTIONS_INIT, or set
/// `size` and zero the rest. Zero or NULL selects the default in every field.
///
/// Changed TLS files are read again for new connections.
#[repr(C)]
#[derive(Clone, Copy, Default)]
pub struct fairlock_client_options {
    /// The size of this struct.
    pub size: usize,
    /// The name shown for this client's locks, 1 to 128 bytes. Default: "hostname:pid".
    pub name: *const c_char,
    /// The shared secret, or "user:password", for authentication. Default: $FAIRLOCK_SECRET.
    pub secret: *const c_char,
    /// A file to read the secret from, for each connection. Default: $FAIRLOCK_SECRET_FILE.
    pub secret_file: *const c_char,
    /// The limit for each connection attempt, including TLS and authentication. Default: 3000.
    pub connect_timeout_ms: u64,
    /// How long a call keeps retrying without reaching an active node before it fails with
    /// FAIRLOCK_CONNECTION_FAILED, or FAIRLOCK_NO_RETRY. It always makes one attempt per
    /// connection. Default: 3000.
    pub retry_for_ms: i64,
    /// FAIRLOCK_FOLLOW_ANY (the default) or FAIRLOCK_FOLLOW_LISTED.
    pub follow_redirects: c_int,
    /// FAIRLOCK_TLS_AUTO (the default), FAIRLOCK_TLS_ON or FAIRLOCK_TLS_OFF.
    pub tls: c_int,
    /// The PEM file with the CAs that sign the servers' certificates.
    /// Default: $FAIRLOCK_CA_FILE, or else the system's trust store.
    pub ca_file: *const c_char,
    /// The PEM file with the client's certificate chain. Default: $FAIRLOCK_CERT_FILE.
    pub cert_file: *const c_char,
    /// The PEM file with the client's unencrypted key. Default: $FAIRLOCK_KEY_FILE.
    pub key_file: *const c_char,
    /// The name that server certificates must match.
    /// Default: $FAIRLOCK_SERVER_NAME, or else the host of each address.
    pub server_name: *const c_char,
    /// A literal prefix for all keys. Returned keys omit it. Default: $FAIRLOCK_NAMESPACE.
    pub key_namespace: *const c_char,
    /// Receives reconnects, failovers, lost locks and failed releases, until
    /// fairlock_client_close() returns. It also runs in forked children. Default: NULL, with which
    /// the library logs nothing, not even a long wait, an outage or a rejected connection.
    pub on_log: fairlock_log_callback,
    /// The `data` argument of `on_log`. If the client is closed from a callback, `on_log` may still
    /// be running on another thread, and this must stay valid until it returns.
    pub on_log_data: *mut c_void,
    /// If nonzero, `on_log` also receives a debug record for every acquire and release, with the
    /// wait or the hold time. They are dropped once 512 records are waiting.
    pub log_locks: u64,
}

/// Options for acquiring a lock. Initialize them with FAIRLOCK_OPTIONS_INIT, or set `size` and zero
/// the rest. Zero selects the default in every field.
#[repr(C)]
#[derive(Clone, Copy, Default)]
pub struct fairlock_options {
    /// The size of this struct.
    pub size: usize,
    /// How long the lock lasts, up to the server's `max_lease`. Setting it turns automatic renewal
    /// off, unless `keep_alive` is set. If this process dies, other clients wait until the lease
    /// expires. Default: 30000.
    pub lease_ms: u64,
    /// How long to wait for the lock. Default: no limit. To avoid waiting, use
    /// fairlock_try_acquire(). For a time budget that may run out, use `deadline_ms`.
    pub wait_ms: u64,
    /// When to stop waiting, on the clock of fairlock_now_ms(). If it has passed, the call makes one
    /// attempt. Conflicts with `wait_ms`. Default: none.
    pub deadline_ms: u64,
    /// Keeps the key locked for at least this long after the grant, even if the lock is released or
    /// expires sooner. Releasing does not wait. At most the server's `max_lease`. Default: none.
    pub min_hold_ms: u64,
    /// Stops renewing this long after the grant, so that a hung thread cannot hold the lock
    /// forever. With `lease_ms`, it requires `keep_alive`. Default: no limit.
    pub max_hold_ms: u64,
    /// Lets the server end the grant once this client has been disconnected for this long, so that
    /// a killed process does not block its key for a whole lease. After a connection breaks, the
    /// lock is lost unless a server confirms it within seven eighths of this time, so choose more
    /// than a failover takes. fairlock_lock_detach() turns it off. Default: off.
    pub release_after_disconnect_ms: u64,
    /// If nonzero, the lock is renewed in the background every `lease_ms / 3` even if `lease_ms` is
    /// set, which must then be at least 1000.
    pub keep_alive: c_int,
    /// If nonzero, requests a read lock, which can be held together with other shared locks. It
    /// never overtakes a waiting writer, and cannot be upgraded.
    pub shared: c_int,
    /// If nonzero, requests a permit of a semaphore with this many. The request waits until the
    /// permits in use, plus its own, fit this limit. Permits are held concurrently, so they cannot
    /// fence one resource. Mixing permits and locks on one key fails with FAIRLOCK_REFUSED and the
    /// code "conflict".
    pub limit: u64,
    /// The number of permits to take in one grant, up to `limit`. Default: 1.
    pub weight: u64,
    /// Registered as with fairlock_lock_on_lost() when the lock is granted, so it may run before
    /// the caller receives the handle.
    pub on_lost: fairlock_lost_callback,
    /// The `data` argument of `on_lost`.
    pub on_lost_data: *mut c_void,
    /// Up to 512 bytes to publish with the grant, such as its owner or a note. fairlock_inspect() and
    /// the listings show it. The call copies it. A campaign's own value replaces it. Default: none.
    pub value: *const c_void,
    /// The length of `value` in bytes, or FAIRLOCK_NUL_TERMINATED. It is 0 only if `value` is NULL.
    pub value_length: usize,
}

impl fairlock_options {
    /// Converts the options, except `on_lost`, which the caller registers.
    ///
    /// # Safety
    ///
    /// `value` must be NULL or readable for `value_length` bytes.
    pub(crate) unsafe fn to_acquire_options(self) -> Result<AcquireOptions> {
        let value = match self.value_length {
            0 if self.value.is_null() => Vec::new(),
            0 => {
                let message = "value needs a value_length, which can be FAIRLOCK_NUL_TERMINATED";
                return Err(Error::invalid_argument(message));
            }
            // SAFETY: guaranteed by the caller.
            length => unsafe { args::bytes(self.value, length, "value") }?.to_vec(),
        };

        let time_left = match self.deadline_ms {
            0 => None,
            deadline => Some(deadline.saturating_sub(fairlock_now_ms())),
        };

        Ok(AcquireOptions {
            lease: nonzero_millis(self.lease_ms),
            wait: nonzero_millis(self.wait_ms),
            deadline: time_left.map(Duration::from_millis),
            keep_alive: (self.keep_alive != 0).then_some(true),
            shared: self.shared != 0,
            limit: nonzero_count("limit", self.limit)?,
            weight: nonzero_count("weight", self.weight)?,
            min_hold: Duration::from_millis(self.min_hold_ms),
            release_after_disconnect: nonzero_millis(self.release_after_disconnect_ms),
            max_hold: nonzero_millis(self.max_hold_ms),
            value,
            ..AcquireOptions::default()
        })
    }
}

/// Returns the time in milliseconds on a monotonic clock, for `deadline_ms`.
///
/// The clock starts far above 0, so that adding a negative duration yields a deadline in the past.
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_now_ms() -> u64 {
    let now_micros = lease_clock();
    CLOCK_ORIGIN_MS + now_micros / 1000
}

/// Converts the value of the option `name`, for which 0 means unset.
fn nonzero_count(name: &str, value: u64) -> Result<Option<u32>> {
    match u32::try_from(value) {
        Ok(0) => Ok(None),
        Ok(count) => Ok(Some(count)),
        Err(_) => Err(Error::invalid_argument(format!("invalid {name} {value}"))),
    }
}

/// Converts a duration for which 0 means unset.
pub(crate) fn nonzero_millis(millis: u64) -> Option<Duration> {
    (millis != 0).then(|| Duration::from_millis(millis))
}

/// Converts the arguments of `fairlock_client_open`.
///
/// # Safety
///
/// See [`read_versioned`]. All strings must be NULL or NUL-terminated.
pub(crate) unsafe fn client_builder(
    servers: *const c_char,
    options: *const fairlock_client_options,
    logger: Logger,
) -> Result<ClientBuilder> {
    // SAFETY: guaranteed by the caller.
    let options = unsafe { read_versioned(options) }?;

    let invalid =
        |name, value: i64| Error::invalid_argument(format!("invalid {name} value {value}"));
    // SAFETY: guaranteed by the caller.
    let string = |pointer, name| unsafe { args::string(pointer, name) };

    let builder = Client::builder().options(ClientOptions {
        servers: string(servers, "servers")?.map(|servers| vec![servers.to_owned()]),
        name: string(options.name, "name")?.map(Vec::from),
        namespace: string(options.key_namespace, "key_namespace")?.map(Vec::from),
        secret: string(options.secret, "secret")?.map(Vec::from),
        secret_file: string(options.secret_file, "secret_file")?.map(PathBuf::from),
        connect_timeout: nonzero_millis(options.connect_timeout_ms),
        retry_for: match options.retry_for_ms {
            FAIRLOCK_NO_RETRY => Some(Duration::ZERO),
            millis @ 0.. => nonzero_millis(millis.unsigned_abs()),
            other => return Err(invalid("retry_for_ms", other)),
        },
        follow_redirects: match options.follow_redirects {
            FAIRLOCK_FOLLOW_ANY => FollowRedirects::Any,
            FAIRLOCK_FOLLOW_LISTED => FollowRedirects::Listed,
            other => return Err(invalid("follow_redirects", other.into())),
        },
        tls: TlsOptions {
            enabled: match options.tls {
                FAIRLOCK_TLS_AUTO => None,
                FAIRLOCK_TLS_ON => Some(true),
                FAIRLOCK_TLS_OFF => Some(false),
                other => return Err(invalid("tls", other.into())),
            },
            ca_file: string(options.ca_file, "ca_file")?.map(PathBuf::from),
            cert_file: string(options.cert_file, "cert_file")?.map(PathBuf::from),
            key_file: string(options.key_file, "key_file")?.map(PathBuf::from),
            server_name: string(options.server_name, "server_name")?.map(String::from),
        },
    });

    let builder = builder.log_locks(options.log_locks != 0);
    Ok(logger.install(builder, options.on_log, UserData(options.on_log_data)))
}

/// Copies an option struct from a caller that may have been compiled with another version of the
/// header. NULL yields the defaults.
///
/// If the caller's struct is smaller than `T`, the missing fields are zero. If it is larger, the
/// additional fields must be zero, because this library would otherwise ignore an option.
///
/// # Safety
///
/// `pointer` must be NULL or point to some version of `T`. `T` must be a `repr(C)` struct without
/// padding, whose first field is a `usize` that holds its size.
pub(crate) unsafe fn read_versioned<T: Copy + Default>(pointer: *const T) -> Result<T> {
    let mut options = T::default();
    if pointer.is_null() {
        return Ok(options);
    }

    // SAFETY: guaranteed by the caller.
    let size = unsafe { pointer.cast::<usize>().read() };
    let word = size_of::<usize>();
    if size <= word || size > MAX_SIZE || !size.is_multiple_of(word) {
        return Err(Error::invalid_argument(format!(
            "invalid options.size {size}; set it to the size of the struct"
        )));
    }

    let source = pointer.cast::<u8>();
    let known = size.min(size_of::<T>());
    // SAFETY: `size` bytes are readable, and the first `known` have the same layout as `T`.
    unsafe { ptr::copy_nonoverlapping(source, (&raw mut options).cast(), known) };

    // SAFETY: these are the rest of the `size` readable bytes.
    let unknown = unsafe { slice::from_raw_parts(source.add(known), size - known) };
    if unknown.iter().any(|&byte| byte != 0) {
        return Err(Error::invalid_argument(
            "an option is set that requires a newer version of the library",
        ));
    }

    Ok(options)
}
