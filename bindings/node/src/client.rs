//! The native half of `lib/client.js`.

use crate::convert::{
    Bytes, Keys, bytes_of, bytes_of_owned, to_duration, to_limit, to_optional_duration, to_token,
};
use crate::error::{ErrorInfo, Result, option_name};
use crate::options::unpack_options;
use crate::queue::{CallId, CallValue, CompletionQueue};
use crate::types::{HeldLock, Holders, Leader, LockPage, Status, Waiters};
use fairlock::__internal::{self, TlsOptions, spell_options_with};
use fairlock::{FollowRedirects, KeyState};
use napi::bindgen_prelude::{BigInt, Either, Null, Uint8Array};
use napi_derive::napi;
use std::collections::HashMap;
use std::convert::identity;
use std::path::PathBuf;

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

/// Identifies a grant, which may belong to another client.
#[napi(object, object_to_js = false)]
pub(crate) struct KeyAndToken<'a> {
    pub key: Bytes<'a>,
    pub token: BigInt,
}

/// Selects a page of held locks.
#[napi(object, object_to_js = false)]
pub(crate) struct LocksQuery<'a> {
    pub prefix: Bytes<'a>,
    pub after: Option<Bytes<'a>>,
    pub limit: Option<f64>,
}

/// A client whose asynchronous methods complete through `queue`.
#[napi]
pub(crate) struct Client {
    inner: fairlock::Client,
    queue: CompletionQueue,
}

#[napi]
impl Client {
    /// Creates a client that reads its variables from `environment` instead of the process.
    #[napi(constructor, catch_unwind)]
    pub fn new(
        queue: &CompletionQueue,
        options: ClientOptions,
        environment: HashMap<String, String>,
    ) -> Result<Self> {
        spell_options_with(option_name);

        let log_queue = queue.inner.clone();
        let inner = fairlock::Client::builder()
            .options(options.try_into()?)
            .environment(environment)
            .group(queue.inner.clients())
            .on_log_inline(move |record| log_queue.log(record))
            .build()?;

        let queue = queue.clone();
        Ok(Self { inner, queue })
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
        value: Option<Bytes<'_>>,
    ) -> Result<()> {
        let acquire = match &keys {
            Keys::A(text) => self.inner.acquire(text),
            Keys::B(bytes) => self.inner.acquire(&bytes[..]),
            Keys::C(set) => self.inner.acquire_all(set.iter().map(bytes_of_owned)),
        };

        let call = acquire.options(unpack_options(options, value)?).into();
        self.queue.submit_with(id, call, CallValue::grant);
        Ok(())
    }

    #[napi(catch_unwind)]
    pub fn try_acquire(
        &self,
        id: CallId,
        keys: Keys<'_>,
        options: &[f64],
        value: Option<Bytes<'_>>,
    ) -> Result<()> {
        let acquire = match &keys {
            Keys::A(text) => self.inner.try_acquire(text),
            Keys::B(bytes) => self.inner.try_acquire(&bytes[..]),
            Keys::C(set) => self.inner.try_acquire_all(set.iter().map(bytes_of_owned)),
        };

        let call = acquire.options(unpack_options(options, value)?).into();
        self.queue.submit_with(id, call, |lock| match lock {
            Some(lock) => CallValue::grant(lock),
            None => CallValue::new(|| Null),
        });
        Ok(())
    }

    #[napi(catch_unwind)]
    pub fn attach(
        &self,
        id: CallId,
        grant: KeyAndToken<'_>,
        options: &[f64],
        value: Option<Bytes<'_>>,
    ) -> Result<()> {
        let token = to_token(&grant.token)?;
        let options = unpack_options(options, value)?;
        let attach = self.inner.attach(bytes_of(&grant.key), token);
        let call = attach.into_acquire().options(options);
        self.queue.submit_with(id, call.into(), CallValue::grant);
        Ok(())
    }

    #[napi(catch_unwind)]
    pub fn campaign(
        &self,
        id: CallId,
        key: Bytes<'_>,
        options: &[f64],
        value: Bytes<'_>,
    ) -> Result<()> {
        // The empty value is a placeholder, which `options` replaces.
        let campaign = self.inner.election(bytes_of(&key)).campaign([]);
        let call = campaign.options(unpack_options(options, Some(value))?);
        self.queue.submit_with(id, call.into(), CallValue::grant);
        Ok(())
    }

    #[napi(catch_unwind)]
    pub fn leader(&self, id: CallId, key: Bytes<'_>) {
        let call = self.inner.election(bytes_of(&key)).leader();
        self.queue
            .submit(id, call, |leader| leader.map(Leader::from));
    }

    /// Completes once the token of the leader, if there is one, differs from `known`.
    #[napi(catch_unwind)]
    pub fn leader_changed(&self, id: CallId, key: Bytes<'_>, known: Option<BigInt>) -> Result<()> {
        let known = known.as_ref().map(to_token).transpose()?;
        let call = self.inner.election(bytes_of(&key)).changed(known);
        self.queue
            .submit(id, call, |leader| leader.map(Leader::from));
        Ok(())
    }

    #[napi(catch_unwind)]
    pub fn holders(&self, id: CallId, key: Bytes<'_>, limit: Option<f64>) -> Result<()> {
        let call = self.inner.holders(bytes_of(&key), to_limit(limit)?);
        self.queue.submit(id, call, Holders::from);
        Ok(())
    }

    #[napi(catch_unwind)]
    pub fn locked(&self, id: CallId, key: Bytes<'_>) {
        let call = self.inner.locked(bytes_of(&key));
        self.queue.submit(id, call, identity);
    }

    #[napi(catch_unwind)]
    pub fn evict(&self, id: CallId, key: Bytes<'_>) {
        let call = self.inner.evict(bytes_of(&key));
        self.queue.submit(id, call, identity);
    }

    #[napi(catch_unwind)]
    pub fn evict_token(&self, id: CallId, grant: KeyAndToken<'_>) -> Result<()> {
        let token = to_token(&grant.token)?;
        let call = self.inner.evict_token(bytes_of(&grant.key), token);
        self.queue.submit(id, call, identity);
        Ok(())
    }

    #[napi(catch_unwind)]
    pub fn force_release(&self, id: CallId, key: Bytes<'_>) {
        let call = self.inner.force_release(bytes_of(&key));
        self.queue.submit(id, call, identity);
    }

    #[napi(catch_unwind)]
    pub fn release(&self, id: CallId, grant: KeyAndToken<'_>) -> Result<()> {
        let token = to_token(&grant.token)?;
        let call = self.inner.release(bytes_of(&grant.key), token);
        self.queue.submit(id, call, identity);
        Ok(())
    }

    #[napi(catch_unwind)]
    pub fn renew(&self, id: CallId, grant: KeyAndToken<'_>, lease_ms: f64) -> Result<()> {
        let lease = to_duration("leaseMs", lease_ms)?;
        let token = to_token(&grant.token)?;
        let call = self.inner.renew(bytes_of(&grant.key), token, lease);
        self.queue.submit(id, call, identity);
        Ok(())
    }

    /// Completes with the holder, or with the number of waiters if the key is free.
    #[napi(catch_unwind)]
    pub fn inspect(&self, id: CallId, key: Bytes<'_>) {
        let call = self.inner.inspect(bytes_of(&key));
        self.queue.submit(id, call, |state| match state {
            KeyState::Held(lock) => Either::A(HeldLock::from(lock)),
            KeyState::Free { waiters } => Either::B(waiters as f64),
            // `KeyState` is non-exhaustive.
            _ => Either::B(0.0),
        });
    }

    #[napi(catch_unwind)]
    pub fn waiters(&self, id: CallId, key: Bytes<'_>, limit: Option<f64>) -> Result<()> {
        let call = self.inner.waiters(bytes_of(&key), to_limit(limit)?);
        self.queue.submit(id, call, Waiters::from);
        Ok(())
    }

    #[napi(catch_unwind)]
    pub fn locks(&self, id: CallId, query: LocksQuery<'_>) -> Result<()> {
        let prefix = bytes_of(&query.prefix);
        let after = query.after.as_ref().map(bytes_of);
        let call = self.inner.locks(prefix, after, to_limit(query.limit)?);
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

impl TryFrom<ClientOptions> for __internal::ClientOptions {
    type Error = ErrorInfo;

    fn try_from(options: ClientOptions) -> Result<Self> {
        Ok(Self {
            servers: options.servers.map(|servers| match servers {
                Either::A(server) => vec![server],
                Either::B(servers) => servers,
            }),
            name: options.name.map(String::into_bytes),
            namespace: options.namespace.map(String::into_bytes),
            secret: options
                .secret
                .map(|secret| bytes_of_owned(&secret).to_vec()),
            secret_file: options.secret_file.map(PathBuf::from),
            connect_timeout: to_optional_duration("connectTimeoutMs", options.connect_timeout_ms)?,
            retry_for: to_optional_duration("retryForMs", options.retry_for_ms)?,
            follow_redirects: to_follow_redirects(options.follow_redirects.as_deref())?,
            tls: TlsOptions {
                enabled: options.tls,
                ca_file: options.ca_file.map(PathBuf::from),
                cert_file: options.cert_file.map(PathBuf::from),
                key_file: options.key_file.map(PathBuf::from),
                server_name: options.server_name,
            },
        })
    }
}

fn to_follow_redirects(option: Option<&str>) -> Result<FollowRedirects> {
    match option {
        None | Some("any") => Ok(FollowRedirects::Any),
        Some("listed") => Ok(FollowRedirects::Listed),
        Some(other) => Err(ErrorInfo::range_error(format!(
            "followRedirects must be 'any' or 'listed', got {other:?}"
        ))),
    }
}
