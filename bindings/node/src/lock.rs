//! The native half of `lib/lock.js`. JavaScript refers to a lock by an integer handle.

use crate::convert::to_duration;
use crate::error::{ErrorInfo, Result};
use crate::queue::{CallId, CallValue, CompletionQueue};
use crate::types::to_millis;
use fairlock::__internal::ErrorExt;
use fairlock::Lock;
use napi_derive::napi;
use std::convert::identity;

/// A lock's number in the queue. It is signed, because napi would map a `u64` to a bigint.
type Handle = i64;

/// The statements of [`Lock::fence_sql`].
#[napi(object, object_from_js = false)]
pub(crate) struct FenceSql {
    pub table: String,
    pub claim: String,
    pub check: String,
    pub reset: Option<String>,
    pub mark: Option<String>,
    pub verify: String,
}

/// A database's error for one of the statements of [`FenceSql`].
#[napi(object, object_to_js = false)]
pub(crate) struct FenceFailure {
    pub dialect: String,
    pub message: String,
}

/// The meaning of a [`FenceFailure`]. Neither field is set if the failure is not recognized.
#[napi(object, object_from_js = false)]
pub(crate) struct FenceDiagnosis {
    pub explanation: Option<String>,
    /// A `StaleToken` error. It is returned, because a thrown error would lose its key.
    pub error: Option<ErrorInfo>,
}

/// The locks of one JavaScript thread.
#[napi]
pub(crate) struct Locks {
    queue: CompletionQueue,
}

#[napi]
impl Locks {
    #[napi(constructor, catch_unwind)]
    pub fn new(queue: &CompletionQueue) -> Self {
        let queue = queue.clone();
        Self { queue }
    }

    #[napi(catch_unwind)]
    pub fn lease_ms(&self, handle: Handle) -> Result<f64> {
        Ok(to_millis(self.get(handle)?.lease()))
    }

    #[napi(catch_unwind)]
    pub fn remaining_ms(&self, handle: Handle) -> Result<f64> {
        Ok(to_millis(self.get(handle)?.remaining()))
    }

    #[napi(catch_unwind)]
    pub fn is_held(&self, handle: Handle) -> Result<bool> {
        Ok(self.get(handle)?.is_held())
    }

    /// Returns a `LockLost` error if the lock has been lost.
    #[napi(catch_unwind)]
    pub fn lost_error(&self, handle: Handle) -> Result<Option<ErrorInfo>> {
        let error = self.get(handle)?.check().err();
        Ok(error
            .filter(|error| error.lost_reason().is_some())
            .map(ErrorInfo::from))
    }

    /// Returns an error unless the lock is held.
    #[napi(catch_unwind)]
    pub fn check(&self, handle: Handle) -> Result<Option<ErrorInfo>> {
        Ok(self.get(handle)?.check().err().map(ErrorInfo::from))
    }

    #[napi(catch_unwind)]
    pub fn fence_sql(&self, handle: Handle, dialect: String) -> Result<FenceSql> {
        let sql = self.get(handle)?.fence_sql(dialect.parse()?)?;
        Ok(FenceSql {
            table: sql.table,
            claim: sql.claim,
            check: sql.check,
            reset: sql.reset,
            mark: sql.mark,
            verify: sql.verify,
        })
    }

    #[napi(catch_unwind)]
    pub fn explain_fence_error(
        &self,
        handle: Handle,
        failure: FenceFailure,
    ) -> Result<FenceDiagnosis> {
        let lock = self.get(handle)?;
        let dialect = failure.dialect.parse()?;
        Ok(match lock.explain_fence_error(dialect, &failure.message) {
            Ok(explanation) => FenceDiagnosis {
                explanation,
                error: None,
            },
            Err(error) => FenceDiagnosis {
                explanation: None,
                error: Some(error.into()),
            },
        })
    }

    #[napi(catch_unwind)]
    pub fn detach(&self, handle: Handle) -> Result<()> {
        self.get(handle)?.detach();
        Ok(())
    }

    /// Completes with a `LockLost` error as its value, or with `null` once the lock is released or
    /// detached.
    #[napi(catch_unwind)]
    pub fn wait_lost(&self, id: CallId, handle: Handle) -> Result<()> {
        let call = self.get(handle)?.wait_for_end(identity);
        self.queue.submit_wait_lost(id, call);
        Ok(())
    }

    #[napi(catch_unwind)]
    pub fn renew(&self, id: CallId, handle: Handle, lease_ms: Option<f64>) -> Result<()> {
        let lock = self.get(handle)?;
        let call = match lease_ms {
            Some(millis) => lock.renew_for(to_duration("leaseMs", millis)?),
            None => lock.renew(),
        };
        self.queue.submit(id, call, identity);
        Ok(())
    }

    #[napi(catch_unwind)]
    pub fn release(&self, id: CallId, handle: Handle) -> Result<()> {
        let call = self.get(handle)?.release();
        self.queue
            .submit_with(id, call, move |was_held| CallValue::Release {
                handle: handle as u64,
                was_held,
            });
        Ok(())
    }

    /// Releases a lock at the end of its scope. Fails if the lock was lost.
    #[napi(catch_unwind)]
    pub fn finish(&self, id: CallId, handle: Handle) -> Result<()> {
        let call = self.get(handle)?.finish();
        self.queue
            .submit_with(id, call, move |()| CallValue::Release {
                handle: handle as u64,
                was_held: true,
            });
        Ok(())
    }

    /// Undoes an acquire or attach whose result the caller never receives, and frees the handle.
    #[napi(catch_unwind)]
    pub fn discard(&self, handle: Handle) {
        self.queue.inner.discard(handle as u64);
    }

    /// Frees the handle of a lock that was garbage collected.
    #[napi(catch_unwind)]
    pub fn collect(&self, handle: Handle) {
        self.queue.inner.free_collected(handle as u64);
    }

    fn get(&self, handle: Handle) -> Result<Lock> {
        let lock = self.queue.inner.get_lock(handle as u64);
        lock.ok_or_else(|| ErrorInfo::internal(format!("unknown lock handle {handle}")))
    }
}
