//! The native half of `lib/lock.js`.

use crate::convert::{to_duration, to_millis};
use crate::error::{ErrorInfo, Result};
use crate::queue::{CallId, Completer, CompletionQueue};
use fairlock::{Error, LostReason};
use napi::bindgen_prelude::BigInt;
use napi_derive::napi;
use std::convert::identity;

/// An acquired lock. Its finalizer releases it on garbage collection or when the environment exits.
#[napi]
pub(crate) struct Lock {
    inner: fairlock::Lock,
    queue: CompletionQueue,
}

#[napi]
impl Lock {
    pub(crate) fn new(inner: fairlock::Lock, queue: CompletionQueue) -> Self {
        Self { inner, queue }
    }

    #[napi(catch_unwind)]
    pub fn token(&self) -> BigInt {
        self.inner.token().get().into()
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
        self.inner.lost_reason().map(lost_error)
    }

    /// Fails with `LockLost` when the lock is lost, or succeeds when it is released or dropped.
    #[napi(catch_unwind)]
    pub fn watch(&self, id: CallId) {
        let mut guard = WatchGuard(Some(self.queue.register(id)));
        self.inner
            .on_lost(move |reason| guard.complete(Err(lost_error(reason))));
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

fn lost_error(reason: LostReason) -> ErrorInfo {
    Error::lost(reason).into()
}

/// Completes a watch even if the core drops the callback uncalled, so that JavaScript can free it.
struct WatchGuard(Option<Completer>);

impl WatchGuard {
    fn complete(&mut self, result: Result<()>) {
        if let Some(completer) = self.0.take() {
            completer.complete(result);
        }
    }
}

impl Drop for WatchGuard {
    fn drop(&mut self) {
        self.complete(Ok(()));
    }
}
