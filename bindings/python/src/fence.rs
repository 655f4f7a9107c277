//! The handle behind `fairlock.Fence`.

use crate::{convert, error};
use pyo3::prelude::*;

#[pyclass(frozen, module = "fairlock._native")]
pub(crate) struct Fence(fairlock::Fence);

#[pymethods]
impl Fence {
    #[new]
    fn new() -> Self {
        Self(fairlock::Fence::new())
    }

    fn check(&self, py: Python<'_>, key: &[u8], token: u64, shared: bool) -> PyResult<()> {
        let token = convert::token(token)?;
        let result = if shared {
            self.0.check_shared(key, token)
        } else {
            self.0.check(key, token)
        };
        result.map_err(|error| error::from_client(py, &error))
    }

    fn highest(&self, key: &[u8]) -> Option<u64> {
        self.0.highest(key).map(fairlock::Token::get)
    }

    fn forget(&self, key: &[u8]) {
        self.0.forget(key);
    }
}
