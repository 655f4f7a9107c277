//! The client handle behind `fairlock.Client` and `fairlock.AsyncClient`.

use crate::call::Call;
use crate::convert::{self, duration, optional_duration};
use crate::exit::CLIENTS;
use crate::lock::Lock;
use crate::records::{Holders, KeyState, Leader, LockPage, Options, Status, Waiters};
use crate::{error, log};
use fairlock::__internal::{AcquireOptions, ClientOptions, TlsOptions};
use fairlock::FollowRedirects;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict};
use std::convert::identity;

/// The Rust client. Each operation returns a [`Call`] that has not been started.
#[pyclass(frozen, module = "fairlock._native")]
pub(crate) struct Client(fairlock::Client);

#[pymethods]
impl Client {
    #[new]
    fn new(py: Python<'_>, options: &Bound<'_, PyDict>) -> PyResult<Self> {
        let builder = fairlock::Client::builder()
            .options(client_options(options)?)
            .on_log_inline(log::push)
            .group(&CLIENTS);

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

    /// `keys` is one key, or a list of them for a lock set.
    fn acquire(
        &self,
        keys: &Bound<'_, PyAny>,
        options: Options,
        time_left: Option<f64>,
        log: bool,
    ) -> PyResult<Call> {
        let acquire = match keys.cast::<PyBytes>() {
            Ok(key) => self.0.acquire(key.as_bytes()),
            Err(_) => self.0.acquire_all(keys.extract::<Vec<Vec<u8>>>()?),
        };
        let acquire = acquire.options(acquire_options(options, time_left, log)?);
        Ok(Call::new(acquire.into(), Lock::new))
    }

    fn try_acquire(&self, keys: &Bound<'_, PyAny>, options: Options, log: bool) -> PyResult<Call> {
        let acquire = match keys.cast::<PyBytes>() {
            Ok(key) => self.0.try_acquire(key.as_bytes()),
            Err(_) => self.0.try_acquire_all(keys.extract::<Vec<Vec<u8>>>()?),
        };
        let acquire = acquire.options(acquire_options(options, None, log)?);
        Ok(Call::new(acquire.into(), |lock: Option<_>| {
            lock.map(Lock::new)
        }))
    }

    fn campaign(
        &self,
        key: &[u8],
        options: Options,
        time_left: Option<f64>,
        log: bool,
    ) -> PyResult<Call> {
        let campaign = self.0.election(key).campaign([]);
        let campaign = campaign.options(acquire_options(options, time_left, log)?);
        Ok(Call::new(campaign.into(), Lock::new))
    }

    fn attach(&self, key: &[u8], token: u64, options: Options, log: bool) -> PyResult<Call> {
        let attach = self.0.attach(key, convert::token(token)?).into_acquire();
        let attach = attach.options(acquire_options(options, None, log)?);
        Ok(Call::new(attach.into(), Lock::new))
    }

    fn locked(&self, key: &[u8]) -> Call {
        Call::new(self.0.locked(key), identity)
    }

    fn evict(&self, key: &[u8], token: Option<u64>) -> PyResult<Call> {
        let call = match token {
            Some(token) => self.0.evict_token(key, convert::token(token)?),
            None => self.0.evict(key),
        };
        Ok(Call::new(call, identity))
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
        Call::new(self.0.inspect(key), KeyState::from)
    }

    fn holders(&self, key: &[u8], limit: u32) -> Call {
        Call::new(self.0.holders(key, limit), Holders::from)
    }

    fn leader(&self, key: &[u8]) -> Call {
        let call = self.0.election(key).leader();
        Call::new(call, |leader| leader.map(Leader::from))
    }

    fn leader_changed(&self, key: &[u8], known: Option<u64>) -> PyResult<Call> {
        let known = known.map(convert::token).transpose()?;
        let call = self.0.election(key).changed(known);
        Ok(Call::new(call, |leader| leader.map(Leader::from)))
    }

    fn waiters(&self, key: &[u8], limit: u32) -> Call {
        Call::new(self.0.waiters(key, limit), Waiters::from)
    }

    #[pyo3(signature = (*, prefix, after, limit))]
    fn locks(&self, prefix: &[u8], after: Option<&[u8]>, limit: u32) -> Call {
        Call::new(self.0.locks(prefix, after, limit), LockPage::from)
    }

    fn status(&self) -> Call {
        Call::new(self.0.status(), Status::from)
    }

    fn close(&self) -> Call {
        Call::new(self.0.close(), identity)
    }
}

/// Combines a scope's reusable `options` with the two values that Python computes for each call:
/// the seconds until the deadline, and whether to log the call and the release.
fn acquire_options(
    options: Options,
    time_left: Option<f64>,
    log: bool,
) -> PyResult<AcquireOptions> {
    Ok(AcquireOptions {
        shared: options.shared,
        limit: options.limit,
        weight: options.weight,
        lease: optional_duration(options.lease)?,
        wait: optional_duration(options.wait)?,
        deadline: optional_duration(time_left)?,
        min_hold: optional_duration(options.min_hold)?.unwrap_or_default(),
        max_hold: optional_duration(options.max_hold)?,
        release_after_disconnect: optional_duration(options.release_after_disconnect)?,
        keep_alive: options.keep_alive,
        log,
        value: options.value.unwrap_or_default(),
        ..AcquireOptions::default()
    })
}

/// Converts the arguments of `fairlock.Client`.
///
/// `derive(FromPyObject)` would turn every error into a `TypeError`, including the `ValueError`
/// for a string that cannot be encoded.
fn client_options(options: &Bound<'_, PyDict>) -> PyResult<ClientOptions> {
    let get = |name| options.call_method1("get", (name,));
    let redirects: Option<String> = get("follow_redirects")?.extract()?;

    Ok(ClientOptions {
        servers: get("servers")?.extract()?,
        name: get("name")?.extract::<Option<String>>()?.map(Vec::from),
        namespace: get("namespace")?.extract()?,
        secret: get("secret")?.extract()?,
        secret_file: get("secret_file")?.extract()?,
        connect_timeout: optional_duration(get("connect_timeout")?.extract()?)?,
        retry_for: optional_duration(get("retry_for")?.extract()?)?,
        follow_redirects: redirect_policy(redirects.as_deref())?,
        tls: TlsOptions {
            enabled: get("tls")?.extract()?,
            ca_file: get("ca_file")?.extract()?,
            cert_file: get("cert_file")?.extract()?,
            key_file: get("key_file")?.extract()?,
            server_name: get("server_name")?.extract()?,
        },
    })
}

fn redirect_policy(name: Option<&str>) -> PyResult<FollowRedirects> {
    match name {
        None => Ok(FollowRedirects::default()),
        Some("any") => Ok(FollowRedirects::Any),
        Some("listed") => Ok(FollowRedirects::Listed),
        Some(name) => Err(PyValueError::new_err(format!(
            "follow_redirects must be 'any' or 'listed', got '{name}'"
        ))),
    }
}
