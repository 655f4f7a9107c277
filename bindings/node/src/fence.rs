//! The native half of `lib/fence.js`.

use crate::convert::{Key, key_bytes, to_token};
use crate::error::Result;
use napi::bindgen_prelude::BigInt;
use napi_derive::napi;

#[napi]
pub(crate) struct Fence {
    inner: fairlock::Fence,
}

#[napi]
impl Fence {
    #[napi(constructor, catch_unwind)]
    pub fn new() -> Self {
        Self {
            inner: fairlock::Fence::new(),
        }
    }

    #[napi(catch_unwind)]
    pub fn check(&self, key: Key<'_>, token: BigInt) -> Result<()> {
        Ok(self.inner.check(key_bytes(&key), to_token(&token)?)?)
    }

    #[napi(catch_unwind)]
    pub fn check_shared(&self, key: Key<'_>, token: BigInt) -> Result<()> {
        Ok(self
            .inner
            .check_shared(key_bytes(&key), to_token(&token)?)?)
    }

    #[napi(catch_unwind)]
    pub fn highest(&self, key: Key<'_>) -> Option<BigInt> {
        Some(self.inner.highest(key_bytes(&key))?.get().into())
    }

    #[napi(catch_unwind)]
    pub fn forget(&self, key: Key<'_>) {
        self.inner.forget(key_bytes(&key));
    }
}
