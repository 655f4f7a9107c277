//! The native half of `lib/client.js`.

use crate::convert::{
    Key, Keys, key_bytes, owned_key_bytes, to_count, to_duration, to_limit, to_token,
};
use crate::error::{ErrorInfo, Result, option_name};
use crate::queue::{CallId, CallValue, CompletionQueue};
use crate::types::{HeldLock, Holders, Leader, LockPage, Status, Waiters};
use fairlock::__internal::spell_options_with;
use fairlock::{Acquire, FollowRedirects, KeyState};
use napi::bindgen_prelude::{BigInt, Either, Null, Uint8Array};
use napi_derive::napi;
use std::collections::HashMap;
use std::convert::identity;
use std::time::Instant;

/// Documented in `index.d.ts`. The core supplies the defaults.
#[napi(object, object_to_js = false)]
pub(crate) struct ClientOptions {
    pub servers: Option<Either<String, Vec<String>>>,
    pub name: Option<String>,
    pub namespace: Option<String>,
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
    pub fn new(
        queue: &CompletionQueue,
        options: ClientOptions,
        environment: HashMap<String, String>,
    ) -> Result<Self> {
        spell_options_with(option_name);
        Ok(Self {
            inner: build_client(options, environment, queue.clone())?,
            queue: queue.clone(),
        })
    }

    #[napi(catch_unwind)]
    pub fn connected(&self, id: CallId) {
        self.queue.submit(id, self.inner.connected(), identity);
    }

    #[napi(catch_unwind)]
    pub fn servers(&self) -> Vec<String> {
        self.inner.servers()
    }

    #[napi(catch_unwind)]
    pub fn acquire(
        &self,
        id: CallId,
        keys: Keys<'_>,
        options: &[f64],
        time_left_ms: Option<f64>,
        log: bool,
    ) -> Result<()> {
        let options = PackedOptions::unpack(options);
        let acquire = options.apply_with_wait(
            time_left_ms,
            match &keys {
                Keys::A(text) => self.inner.acquire(text),
                Keys::B(bytes) => self.inner.acquire(&bytes[..]),
                Keys::C(set) => self.inner.acquire_all(set.iter().map(owned_key_bytes)),
            },
        )?;
        self.queue
            .submit_with(id, acquire.log_locks(log).into(), CallValue::grant);
        Ok(())
    }

    #[napi(catch_unwind)]
    pub fn try_acquire(
        &self,
        id: CallId,
        keys: Keys<'_>,
        options: &[f64],
        log: bool,
    ) -> Result<()> {
        let acquire = PackedOptions::unpack(options).apply(match &keys {
            Keys::A(text) => self.inner.try_acquire(text),
            Keys::B(bytes) => self.inner.try_acquire(&bytes[..]),
            Keys::C(set) => self.inner.try_acquire_all(set.iter().map(owned_key_bytes)),
        })?;
        self.queue
            .submit_with(id, acquire.log_locks(log).into(), |lock: Option<_>| {
                lock.map_or_else(|| CallValue::new(|| Null), CallValue::grant)
            });
        Ok(())
    }

    #[napi(catch_unwind)]
    pub fn attach(
        &self,
        id: CallId,
        key: Key<'_>,
        token: BigInt,
        options: &[f64],
        log: bool,
    ) -> Result<()> {
        let attach = PackedOptions::unpack(options).apply(
            self.inner
                .attach(key_bytes(&key), to_token(&token)?)
                .into_acquire(),
        )?;
        self.queue
            .submit_with(id, attach.log_locks(log).into(), CallValue::grant);
        Ok(())
    }

    #[napi(catch_unwind)]
    pub fn campaign(
        &self,
        id: CallId,
        key: Key<'_>,
        value: Key<'_>,
        options: &[f64],
        time_left_ms: Option<f64>,
        log: bool,
    ) -> Result<()> {
        let options = PackedOptions::unpack(options);
        let election = self.inner.election(key_bytes(&key));
        let campaign =
            options.apply_with_wait(time_left_ms, election.campaign(key_bytes(&value)))?;
        self.queue
            .submit_with(id, campaign.log_locks(log).into(), CallValue::grant);
        Ok(())
    }

    #[napi(catch_unwind)]
    pub fn leader(&self, id: CallId, key: Key<'_>) {
        let call = self.inner.election(key_bytes(&key)).leader();
        self.queue
            .submit(id, call, |leader| leader.map(Leader::from));
    }

    #[napi(catch_unwind)]
    pub fn leader_changed(&self, id: CallId, key: Key<'_>, known: Option<BigInt>) -> Result<()> {
        let known = known.as_ref().map(to_token).transpose()?;
        let call = self.inner.election(key_bytes(&key)).changed(known);
        self.queue
            .submit(id, call, |leader| leader.map(Leader::from));
        Ok(())
    }

    #[napi(catch_unwind)]
    pub fn holders(&self, id: CallId, key: Key<'_>, limit: Option<f64>) -> Result<()> {
        let call = self.inner.holders(key_bytes(&key), to_limit(limit)?);
        self.queue.submit(id, call, Holders::from);
        Ok(())
    }

    #[napi(catch_unwind)]
    pub fn locked(&self, id: CallId, key: Key<'_>) {
        self.queue
            .submit(id, self.inner.locked(key_bytes(&key)), identity);
    }

    #[napi(catch_unwind)]
    pub fn force_release(&self, id: CallId, key: Key<'_>) {
        self.queue
            .submit(id, self.inner.force_release(key_bytes(&key)), identity);
    }

    #[napi(catch_unwind)]
    pub fn release(&self, id: CallId, key: Key<'_>, token: BigInt) -> Result<()> {
        let call = self.inner.release(key_bytes(&key), to_token(&token)?);
        self.queue.submit(id, call, identity);
        Ok(())
    }

    #[napi(catch_unwind)]
    pub fn renew(&self, id: CallId, key: Key<'_>, token: BigInt, lease_ms: f64) -> Result<()> {
        let lease = to_duration("leaseMs", lease_ms)?;
        let call = self.inner.renew(key_bytes(&key), to_token(&token)?, lease);
        self.queue.submit(id, call, identity);
        Ok(())
    }

    /// Completes with the holder, or with the number of waiters if the key is free.
    #[napi(catch_unwind)]
    pub fn inspect(&self, id: CallId, key: Key<'_>) {
        let call = self.inner.inspect(key_bytes(&key));
        self.queue.submit(id, call, |state| match state {
            KeyState::Held(lock) => Either::A(HeldLock::from(lock)),
            KeyState::Free { waiters } => Either::B(waiters as f64),
            _ => Either::B(0.0),
        });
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

/// Documented in `index.d.ts`.
struct PackedOptions {
    lease_ms: Option<f64>,
    keep_alive: Option<bool>,
    min_hold_ms: Option<f64>,
    max_hold_ms: Option<f64>,
    release_after_disconnect_ms: Option<f64>,
    wait_ms: Option<f64>,
    shared: Option<bool>,
    limit: Option<f64>,
    weight: Option<f64>,
}

impl PackedOptions {
    /// Reverses `packOptions` in `lib/options.js`, which lists the fields in the same order.
    fn unpack(packed: &[f64]) -> Self {
        let mut pairs = packed.chunks_exact(2);
        let mut next = || {
            pairs
                .next()
                .filter(|pair| pair[0] != 0.0)
                .map(|pair| pair[1])
        };
        Self {
            lease_ms: next(),
            keep_alive: next().map(|flag| flag != 0.0),
            min_hold_ms: next(),
            max_hold_ms: next(),
            release_after_disconnect_ms: next(),
            wait_ms: next(),
            shared: next().map(|flag| flag != 0.0),
            limit: next(),
            weight: next(),
        }
    }

    /// `time_left_ms` is the time until `deadline`, whose clock only JavaScript can read.
    fn apply_with_wait(&self, time_left_ms: Option<f64>, mut acquire: Acquire) -> Result<Acquire> {
        if let Some(millis) = self.wait_ms.filter(|millis| *millis != f64::INFINITY) {
            acquire = acquire.wait(to_duration("waitMs", millis)?);
        }
        if let Some(millis) = time_left_ms.filter(|millis| *millis != f64::INFINITY) {
            // The upper bound prevents an overflow. The core rejects it.
            let time_left = to_duration("deadline", millis.clamp(0.0, 1e12))?;
            acquire = acquire.deadline(Instant::now() + time_left);
        }
        self.apply(acquire)
    }

    /// Applies the options that do not concern waiting.
    fn apply<T: Send + 'static>(&self, mut acquire: Acquire<T>) -> Result<Acquire<T>> {
        if let Some(millis) = self.lease_ms {
            acquire = acquire.lease(to_duration("leaseMs", millis)?);
        }
        if self.shared == Some(true) {
            acquire = acquire.shared();
        }
        if let Some(limit) = self.limit {
            acquire = acquire.limit(to_count("limit", limit)?);
        }
        if let Some(weight) = self.weight {
            acquire = acquire.weight(to_count("weight", weight)?);
        }
        acquire = acquire.set_keep_alive(self.keep_alive);
        if let Some(millis) = self.min_hold_ms {
            acquire = acquire.min_hold(to_duration("minHoldMs", millis)?);
        }
        if let Some(millis) = self.release_after_disconnect_ms {
            let delay = to_duration("releaseAfterDisconnectMs", millis)?;
            acquire = acquire.release_after_disconnect(delay);
        }
        if let Some(millis) = self.max_hold_ms {
            acquire = acquire.max_hold(to_duration("maxHoldMs", millis)?);
        }
        Ok(acquire)
    }
}

fn build_client(
    options: ClientOptions,
    environment: HashMap<String, String>,
    queue: CompletionQueue,
) -> Result<fairlock::Client> {
    let mut builder = fairlock::Client::builder()
        .environment(environment)
        .on_log_inline(move |record| queue.inner.log(record));
    builder = match options.servers {
        None => builder,
        Some(Either::A(server)) => builder.servers(server),
        Some(Either::B(servers)) => builder.servers(servers),
    };
    if let Some(name) = options.name {
        builder = builder.name(name);
    }
    if let Some(namespace) = options.namespace {
        builder = builder.namespace(namespace);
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
