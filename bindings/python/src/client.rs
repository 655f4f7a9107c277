//! The client handle behind `fairlock.Client` and `fairlock.AsyncClient`.

use crate::call::Call;
use crate::convert::{self, duration};
use crate::lock::Lock;
use crate::{error, log};
use fairlock::{Acquire, ClientBuilder, FollowRedirects};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use std::convert::identity;
use std::path::PathBuf;
use std::time::Instant;

#[pyclass(frozen, module = "fairlock._native")]
pub(crate) struct Client(fairlock::Client);

#[pymethods]
impl Client {
    #[new]
    fn new(py: Python<'_>, options: ClientOptions) -> PyResult<Self> {
        let builder = options.into_builder()?;
        error::catch_panic(py, || builder.build())?
            .map(Self)
            .map_err(|error| error::from_client(py, &error))
    }

    #[getter]
    fn servers(&self) -> Vec<String> {
        self.0.servers()
    }

    #[getter]
    fn namespace(&self) -> &[u8] {
        self.0.namespace()
    }

    fn connect(&self) -> Call {
        Call::new(self.0.connected(), identity)
    }

    fn acquire(
        &self,
        keys: KeysArgument<'_>,
        options: AcquireArguments,
        time_left: Option<f64>,
        log: bool,
    ) -> PyResult<Call> {
        let mut acquire = options.apply(match (keys, &options.value) {
            (KeysArgument::One(key), None) => self.0.acquire(key.as_bytes()),
            (KeysArgument::One(key), Some(value)) => {
                self.0.election(key.as_bytes()).campaign(value)
            }
            (KeysArgument::Set(keys), _) => self.0.acquire_all(keys),
        })?;
        if let Some(seconds) = time_left {
            let deadline = Instant::now().checked_add(duration(seconds)?);
            let out_of_range = || PyValueError::new_err("deadline is out of range");
            acquire = acquire.deadline(deadline.ok_or_else(out_of_range)?);
        } else if let Some(wait) = options.wait {
            acquire = acquire.wait(duration(wait)?);
        }
        Ok(Call::new(acquire.log_locks(log).into(), Lock::new))
    }

    fn try_acquire(
        &self,
        keys: KeysArgument<'_>,
        options: AcquireArguments,
        log: bool,
    ) -> PyResult<Call> {
        let acquire = options.apply(match keys {
            KeysArgument::One(key) => self.0.try_acquire(key.as_bytes()),
            KeysArgument::Set(keys) => self.0.try_acquire_all(keys),
        })?;
        Ok(Call::new(
            acquire.log_locks(log).into(),
            |lock: Option<_>| lock.map(Lock::new),
        ))
    }

    fn attach(
        &self,
        key: &[u8],
        token: u64,
        options: AcquireArguments,
        log: bool,
    ) -> PyResult<Call> {
        let attach = options.apply(self.0.attach(key, convert::token(token)?).into_acquire())?;
        Ok(Call::new(attach.log_locks(log).into(), Lock::new))
    }

    fn locked(&self, key: &[u8]) -> Call {
        Call::new(self.0.locked(key), identity)
    }

    fn force_release(&self, key: &[u8]) -> Call {
        Call::new(self.0.force_release(key), identity)
    }

    fn release(&self, key: &[u8], token: u64) -> PyResult<Call> {
        let call = self.0.release(key, convert::token(token)?);
        Ok(Call::new(call, identity))
    }

    fn renew(&self, key: &[u8], token: u64, lease: f64) -> PyResult<Call> {
        let call = self.0.renew(key, convert::token(token)?, duration(lease)?);
        Ok(Call::new(call, identity))
    }

    fn inspect(&self, key: &[u8]) -> Call {
        Call::new(self.0.inspect(key), convert::key_state)
    }

    fn holders(&self, key: &[u8], limit: u32) -> Call {
        Call::new(self.0.holders(key, limit), convert::holders)
    }

    fn leader(&self, key: &[u8]) -> Call {
        Call::new(self.0.election(key).leader(), convert::leader)
    }

    fn leader_changed(&self, key: &[u8], known: Option<u64>) -> PyResult<Call> {
        let known = known.map(convert::token).transpose()?;
        let call = self.0.election(key).changed(known);
        Ok(Call::new(call, convert::leader))
    }

    fn waiters(&self, key: &[u8], limit: u32) -> Call {
        Call::new(self.0.waiters(key, limit), convert::waiters)
    }

    fn locks(&self, prefix: &[u8], after: Option<&[u8]>, limit: u32) -> Call {
        Call::new(self.0.locks(prefix, after, limit), convert::lock_page)
    }

    fn status(&self) -> Call {
        Call::new(self.0.status(), convert::status)
    }

    fn close(&self) -> Call {
        Call::new(self.0.close(), identity)
    }
}

#[derive(FromPyObject)]
enum KeysArgument<'py> {
    One(Bound<'py, PyBytes>),
    Set(Vec<Vec<u8>>),
}

/// The attributes of `fairlock._options.Options`.
#[derive(FromPyObject)]
struct AcquireArguments {
    shared: bool,
    limit: Option<u32>,
    weight: Option<u32>,
    value: Option<Vec<u8>>,
    lease: Option<f64>,
    wait: Option<f64>,
    keep_alive: Option<bool>,
    min_hold: Option<f64>,
    max_hold: Option<f64>,
    release_after_disconnect: Option<f64>,
}

impl AcquireArguments {
    /// Applies all options except `value` and `wait`.
    fn apply<T: Send + 'static>(&self, mut acquire: Acquire<T>) -> PyResult<Acquire<T>> {
        if let Some(lease) = self.lease {
            acquire = acquire.lease(duration(lease)?);
        }
        acquire = acquire.set_keep_alive(self.keep_alive);
        if let Some(min_hold) = self.min_hold {
            acquire = acquire.min_hold(duration(min_hold)?);
        }
        if let Some(max_hold) = self.max_hold {
            acquire = acquire.max_hold(duration(max_hold)?);
        }
        if let Some(delay) = self.release_after_disconnect {
            acquire = acquire.release_after_disconnect(duration(delay)?);
        }
        if self.shared {
            acquire = acquire.shared();
        }
        if let Some(limit) = self.limit {
            acquire = acquire.limit(limit);
        }
        if let Some(weight) = self.weight {
            acquire = acquire.weight(weight);
        }
        Ok(acquire)
    }
}

/// The arguments of `fairlock.Client` as a dict. `None` selects the Rust client's default.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct ClientOptions {
    servers: Option<Vec<String>>,
    namespace: Option<Vec<u8>>,
    name: Option<String>,
    secret: Option<Vec<u8>>,
    secret_file: Option<PathBuf>,
    connect_timeout: Option<f64>,
    retry_for: Option<f64>,
    follow_redirects: Option<String>,
    tls: Option<bool>,
    ca_file: Option<PathBuf>,
    cert_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    server_name: Option<String>,
}

impl ClientOptions {
    fn into_builder(self) -> PyResult<ClientBuilder> {
        let mut builder = fairlock::Client::builder().on_log_inline(log::push);
        if let Some(servers) = self.servers {
            builder = builder.servers(servers);
        }
        if let Some(namespace) = self.namespace {
            builder = builder.namespace(namespace);
        }
        if let Some(name) = self.name {
            builder = builder.name(name);
        }
        if let Some(secret) = self.secret {
            builder = builder.secret(secret);
        }
        if let Some(path) = self.secret_file {
            builder = builder.secret_file(path);
        }
        if let Some(seconds) = self.connect_timeout {
            builder = builder.connect_timeout(duration(seconds)?);
        }
        if let Some(seconds) = self.retry_for {
            builder = builder.retry_for(duration(seconds)?);
        }
        if let Some(policy) = self.follow_redirects {
            builder = builder.follow_redirects(redirect_policy(&policy)?);
        }
        if let Some(enabled) = self.tls {
            builder = builder.tls(enabled);
        }
        if let Some(path) = self.ca_file {
            builder = builder.ca_file(path);
        }
        if let Some(path) = self.cert_file {
            builder = builder.cert_file(path);
        }
        if let Some(path) = self.key_file {
            builder = builder.key_file(path);
        }
        if let Some(name) = self.server_name {
            builder = builder.server_name(name);
        }
        Ok(builder)
    }
}

fn redirect_policy(name: &str) -> PyResult<FollowRedirects> {
    match name {
        "any" => Ok(FollowRedirects::Any),
        "listed" => Ok(FollowRedirects::Listed),
        _ => Err(PyValueError::new_err(format!(
            "follow_redirects must be 'any' or 'listed', got '{name}'"
        ))),
    }
}
