//! The native half of `lib/client.js`.

use crate::convert::{Key, key_bytes, to_duration, to_limit, to_token};
use crate::error::{ErrorInfo, Result};
use crate::lock::Lock;
use crate::queue::{CallId, CompletionQueue};
use crate::types::{KeyState, LockPage, Status, Waiters};
use fairlock::{Acquire, DEFAULT_LEASE, FollowRedirects};
use napi::bindgen_prelude::{BigInt, Either, Uint8Array};
use napi_derive::napi;
use std::convert::identity;

/// Documented in `index.d.ts`. The core supplies the defaults.
#[napi(object, object_to_js = false)]
pub(crate) struct ClientOptions {
    pub servers: Option<Either<String, Vec<String>>>,
    pub name: Option<String>,
    pub secret: Option<Either<String, Uint8Array>>,
    pub secret_file: Option<String>,
    pub connect_timeout_ms: Option<f64>,
    pub retry_for_ms: Option<f64>,
    pub follow_redirects: Option<String>,
    pub tls: Option<bool>,
    pub ca_file: Option<String>,
    pub cert_file: Option<String>,
    pub key_file: Option<String>,
    pub server_name: Option<String>,
}

#[napi]
pub(crate) struct Client {
    inner: fairlock::Client,
    queue: CompletionQueue,
}

#[napi]
impl Client {
    #[napi(constructor, catch_unwind)]
    pub fn new(queue: &CompletionQueue, options: ClientOptions) -> Result<Self> {
        Ok(Self {
            inner: build_client(options)?,
            queue: queue.clone(),
        })
    }

    #[napi(catch_unwind)]
    pub fn connected(&self, id: CallId) {
        self.queue.submit(id, self.inner.connected(), identity);
    }

    /// The options are positional to avoid a property lookup through Node-API for each one.
    #[napi(catch_unwind)]
    pub fn acquire(
        &self,
        id: CallId,
        key: Key<'_>,
        lease_ms: Option<f64>,
        keep_alive: Option<bool>,
        max_hold_ms: Option<f64>,
        wait_ms: Option<f64>,
    ) -> Result<()> {
        let acquire = self.inner.acquire(key_bytes(&key));
        let mut acquire = with_lease_options(acquire, lease_ms, keep_alive, max_hold_ms)?;
        if let Some(millis) = wait_ms {
            acquire = acquire.wait(to_duration("waitMs", millis)?);
        }
        let queue = self.queue.clone();
        let wrap = |lock| Lock::new(lock, queue);
        self.queue.submit(id, acquire.into(), wrap);
        Ok(())
    }

    #[napi(catch_unwind)]
    pub fn try_acquire(
        &self,
        id: CallId,
        key: Key<'_>,
        lease_ms: Option<f64>,
        keep_alive: Option<bool>,
        max_hold_ms: Option<f64>,
    ) -> Result<()> {
        let acquire = self.inner.try_acquire(key_bytes(&key));
        let acquire = with_lease_options(acquire, lease_ms, keep_alive, max_hold_ms)?;
        let queue = self.queue.clone();
        let wrap = |lock: Option<_>| lock.map(|lock| Lock::new(lock, queue));
        self.queue.submit(id, acquire.into(), wrap);
        Ok(())
    }

    #[napi(catch_unwind)]
    pub fn release(&self, id: CallId, key: Key<'_>, token: BigInt) -> Result<()> {
        let call = self.inner.release(key_bytes(&key), to_token(&token)?);
        self.queue.submit(id, call, identity);
        Ok(())
    }

    #[napi(catch_unwind)]
    pub fn renew(
        &self,
        id: CallId,
        key: Key<'_>,
        token: BigInt,
        lease_ms: Option<f64>,
    ) -> Result<()> {
        let lease = lease_ms.map_or(Ok(DEFAULT_LEASE), |millis| to_duration("leaseMs", millis))?;
        let call = self.inner.renew(key_bytes(&key), to_token(&token)?, lease);
        self.queue.submit(id, call, identity);
        Ok(())
    }

    #[napi(catch_unwind)]
    pub fn inspect(&self, id: CallId, key: Key<'_>) {
        let call = self.inner.inspect(key_bytes(&key));
        self.queue.submit(id, call, KeyState::from);
    }

    #[napi(catch_unwind)]
    pub fn waiters(&self, id: CallId, key: Key<'_>, limit: Option<f64>) -> Result<()> {
        let call = self.inner.waiters(key_bytes(&key), to_limit(limit)?);
        self.queue.submit(id, call, Waiters::from);
        Ok(())
    }

    #[napi(catch_unwind)]
    pub fn locks(
        &self,
        id: CallId,
        prefix: Key<'_>,
        after: Option<Key<'_>>,
        limit: Option<f64>,
    ) -> Result<()> {
        let after = after.as_ref().map(key_bytes);
        let call = self
            .inner
            .locks(key_bytes(&prefix), after, to_limit(limit)?);
        self.queue.submit(id, call, LockPage::from);
        Ok(())
    }

    #[napi(catch_unwind)]
    pub fn status(&self, id: CallId) {
        self.queue.submit(id, self.inner.status(), Status::from);
    }

    #[napi(catch_unwind)]
    pub fn close(&self, id: CallId) {
        self.queue.submit(id, self.inner.close(), identity);
    }
}

fn with_lease_options<T: Send + 'static>(
    mut acquire: Acquire<T>,
    lease_ms: Option<f64>,
    keep_alive: Option<bool>,
    max_hold_ms: Option<f64>,
) -> Result<Acquire<T>> {
    if let Some(millis) = lease_ms {
        acquire = acquire.lease(to_duration("leaseMs", millis)?);
    }
    if keep_alive == Some(true) {
        acquire = acquire.keep_alive();
    }
    if let Some(millis) = max_hold_ms {
        acquire = acquire.max_hold(to_duration("maxHoldMs", millis)?);
    }
    Ok(acquire)
}

fn build_client(options: ClientOptions) -> Result<fairlock::Client> {
    let mut builder = fairlock::Client::builder();
    builder = match options.servers {
        None => builder,
        Some(Either::A(server)) => builder.servers(server),
        Some(Either::B(servers)) => builder.servers(servers),
    };
    if let Some(name) = options.name {
        builder = builder.name(name);
    }
    builder = match options.secret {
        None => builder,
        Some(Either::A(text)) => builder.secret(text),
        Some(Either::B(bytes)) => builder.secret(&bytes[..]),
    };
    if let Some(path) = options.secret_file {
        builder = builder.secret_file(path);
    }
    if let Some(enabled) = options.tls {
        builder = builder.tls(enabled);
    }
    if let Some(path) = options.ca_file {
        builder = builder.ca_file(path);
    }
    if let Some(path) = options.cert_file {
        builder = builder.cert_file(path);
    }
    if let Some(path) = options.key_file {
        builder = builder.key_file(path);
    }
    if let Some(name) = options.server_name {
        builder = builder.server_name(name);
    }
    if let Some(millis) = options.connect_timeout_ms {
        builder = builder.connect_timeout(to_duration("connectTimeoutMs", millis)?);
    }
    if let Some(millis) = options.retry_for_ms {
        builder = builder.retry_for(to_duration("retryForMs", millis)?);
    }
    builder = match options.follow_redirects.as_deref() {
        None => builder,
        Some("any") => builder.follow_redirects(FollowRedirects::Any),
        Some("listed") => builder.follow_redirects(FollowRedirects::Listed),
        Some(other) => {
            return Err(ErrorInfo::range_error(format!(
                "followRedirects must be 'any' or 'listed', got {other:?}"
            )));
        }
    };
    Ok(builder.build()?)
}
