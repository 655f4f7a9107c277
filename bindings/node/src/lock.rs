//! The native half of `lib/lock.js`.

use crate::convert::{Key, key_bytes, to_bytes, to_duration, to_millis, to_text};
use crate::error::{ErrorInfo, Result};
use crate::queue::{CallId, CompletionQueue};
use crate::types::LogRecord;
use fairlock::{Error, LockEnd, LostReason};
use napi::bindgen_prelude::{BigInt, Uint8Array};
use napi_derive::napi;
use std::convert::identity;

/// An acquired lock. It stays held if it is garbage collected.
#[napi]
pub(crate) struct Lock {
    inner: fairlock::Lock,
    queue: CompletionQueue,
}

#[napi]
impl Lock {
    pub(crate) fn new(inner: fairlock::Lock, queue: CompletionQueue) -> Self {
        queue.retain(&inner);
        Self { inner, queue }
    }

    #[napi(catch_unwind)]
    pub fn token(&self) -> BigInt {
        self.inner.token().get().into()
    }

    #[napi(catch_unwind)]
    pub fn key(&self) -> String {
        self.inner.key().into_owned()
    }

    #[napi(catch_unwind)]
    pub fn key_bytes(&self) -> Uint8Array {
        to_bytes(self.inner.key_bytes())
    }

    #[napi(catch_unwind)]
    pub fn keys(&self) -> Vec<String> {
        self.inner.tokens().map(|(key, _)| to_text(key)).collect()
    }

    #[napi(catch_unwind)]
    pub fn token_for(&self, key: Key<'_>) -> Option<BigInt> {
        Some(self.inner.token_for(key_bytes(&key))?.get().into())
    }

    #[napi(catch_unwind)]
    pub fn lease_ms(&self) -> f64 {
        to_millis(self.inner.lease())
    }

    #[napi(catch_unwind)]
    pub fn remaining_ms(&self) -> f64 {
        to_millis(self.inner.remaining())
    }

    #[napi(catch_unwind)]
    pub fn is_held(&self) -> bool {
        self.inner.is_held()
    }

    /// Returns a `LockLost` error if the lock has been lost.
    #[napi(catch_unwind)]
    pub fn lost_error(&self) -> Option<ErrorInfo> {
        let reason = self.inner.lost_reason()?;
        Some(lost_error(reason, self.inner.key_bytes()))
    }

    /// Returns an error unless the lock is held.
    #[napi(catch_unwind)]
    pub fn check(&self) -> Option<ErrorInfo> {
        self.inner.check().err().map(ErrorInfo::from)
    }

    #[napi(catch_unwind)]
    pub fn detach(&self) -> BigInt {
        self.inner.detach().get().into()
    }

    #[napi(catch_unwind)]
    pub fn finish(&self, id: CallId) {
        self.queue.submit(id, self.inner.finish(), identity);
    }

    /// Completes with a `LockLost` error as its value, or with `null` once the lock is released.
    #[napi(catch_unwind)]
    pub fn wait_lost(&self, id: CallId) {
        let key = self.inner.key_bytes().to_vec();
        self.queue
            .submit(id, self.inner.wait_lost(), move |end| match end {
                LockEnd::Released => None,
                LockEnd::Lost(reason) => Some(lost_error(reason, &key)),
            });
    }

    #[napi(catch_unwind)]
    pub fn renew(&self, id: CallId, lease_ms: Option<f64>) -> Result<()> {
        let call = match lease_ms {
            Some(millis) => self.inner.renew_for(to_duration("leaseMs", millis)?),
            None => self.inner.renew(),
        };
        self.queue.submit(id, call, identity);
        Ok(())
    }

    #[napi(catch_unwind)]
    pub fn release(&self, id: CallId) {
        self.queue.submit(id, self.inner.release(), identity);
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if self.inner.is_held() {
            let key = self.inner.key();
            let message = format!(
                "lock {key:?} was garbage collected without release() or detach(); it stays held"
            );
            let key = Some(self.inner.key_bytes());
            self.queue
                .log(LogRecord::warning("lock_discarded", key, message));
        }
    }
}

fn lost_error(reason: LostReason, key: &[u8]) -> ErrorInfo {
    Error::lost(reason).with_key(key).into()
}
