//! The lock handle behind `fairlock.Lock` and `fairlock.AsyncLock`.

use crate::call::Call;
use crate::records::FenceSql;
use crate::{convert, error};
use fairlock::{LockEnd, LostReason, Mode};
use pyo3::prelude::*;
use std::convert::identity;
use std::num::NonZeroU32;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

/// A granted lock. Until `retain` is called, dropping it has the effect of `discard`.
#[pyclass(frozen, module = "fairlock._native")]
pub(crate) struct Lock {
    pub(crate) inner: fairlock::Lock,
    /// Whether the application has received the lock.
    retained: AtomicBool,
    /// The number of `with` blocks that are using the lock.
    blocks: AtomicUsize,
}

impl Lock {
    pub(crate) fn new(inner: fairlock::Lock) -> Self {
        Self {
            inner,
            retained: AtomicBool::new(false),
            blocks: AtomicUsize::new(0),
        }
    }

    /// Counts a `with` block as a user of the lock, and calls `retain`.
    pub(crate) fn begin_block(&self) {
        self.blocks.fetch_add(1, Relaxed);
        self.retain();
    }

    /// Stops counting a `with` block as a user of the lock. Returns whether it was the last one.
    pub(crate) fn end_block(&self) -> bool {
        self.blocks.fetch_sub(1, Relaxed) == 1
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if *self.retained.get_mut() {
            // Garbage collection must not release the key. This call disables the release that
            // dropping `inner` would start.
            self.inner.handle_collected();
        } else {
            self.inner.discard();
        }
    }
}

#[pymethods]
impl Lock {
    #[getter]
    fn keys(&self) -> Vec<&[u8]> {
        self.inner.tokens().map(|(key, _)| key).collect()
    }

    #[getter]
    fn token(&self) -> u64 {
        self.inner.token().get()
    }

    #[getter]
    fn shared(&self) -> bool {
        self.inner.status().mode == Mode::Shared
    }

    #[getter]
    fn limit(&self) -> Option<NonZeroU32> {
        self.inner.status().mode.limit()
    }

    #[getter]
    fn weight(&self) -> u32 {
        self.inner.status().mode.weight()
    }

    #[getter]
    fn lease(&self) -> f64 {
        self.inner.lease().as_secs_f64()
    }

    #[getter]
    fn remaining(&self) -> f64 {
        self.inner.remaining().as_secs_f64()
    }

    #[getter]
    fn held(&self) -> bool {
        self.inner.is_held()
    }

    #[getter]
    fn lost_reason(&self) -> Option<&'static str> {
        self.inner.lost_reason().map(LostReason::as_str)
    }

    fn token_for(&self, key: &[u8]) -> Option<u64> {
        self.inner.token_for(key).map(fairlock::Token::get)
    }

    fn fence_sql(&self, py: Python<'_>, dialect: &str) -> PyResult<FenceSql> {
        dialect
            .parse()
            .and_then(|dialect| self.inner.fence_sql(dialect))
            .map(FenceSql::from)
            .map_err(|error| error::from_client(py, &error))
    }

    /// Raises `StaleToken`, or returns an explanation of a database's error if there is one.
    fn explain_fence_error(
        &self,
        py: Python<'_>,
        dialect: &str,
        message: &str,
    ) -> PyResult<Option<String>> {
        dialect
            .parse()
            .and_then(|dialect| self.inner.explain_fence_error(dialect, message))
            .map_err(|error| error::from_client(py, &error))
    }

    fn renew(&self, lease: Option<f64>) -> PyResult<Call> {
        let call = match lease {
            Some(lease) => self.inner.renew_for(convert::duration(lease)?),
            None => self.inner.renew(),
        };
        Ok(Call::new(call, identity))
    }

    fn release(&self) -> Call {
        Call::new(self.inner.release(), identity)
    }

    fn check(&self, py: Python<'_>) -> PyResult<()> {
        self.inner
            .check()
            .map_err(|error| error::from_client(py, &error))
    }

    fn detach(&self) -> u64 {
        self.inner.detach().get()
    }

    /// Records that the application has received the lock, so that a drop leaves it held.
    fn retain(&self) {
        self.retained.store(true, Relaxed);
    }

    /// Reports that the application's lock object was garbage collected. If the lock is still held,
    /// returns a phrase for the warning, which describes whether renewal continues.
    fn handle_collected(&self) -> Option<&'static str> {
        self.inner.handle_collected()
    }

    /// Undoes an acquire or attach whose caller was cancelled.
    fn discard(&self, py: Python<'_>) -> PyResult<()> {
        error::catch_panic(py, || self.inner.discard())
    }

    fn wait_lost(&self) -> Call {
        Call::new(self.inner.wait_lost(), LockEnd::as_str)
    }
}
