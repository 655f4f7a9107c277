//! The value that a holder publishes with its grant, such as a leader's address.

use crate::codec::Named;
use crate::escape::{self, EscapeError};
use crate::limits;
use std::sync::Arc;

/// A borrowed, encoded value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ValueRef<'a>(&'a [u8]);

impl<'a> ValueRef<'a> {
    /// Validates an encoded value.
    ///
    /// # Errors
    ///
    /// Fails unless `field` is the canonical encoding of 1 to [`limits::VALUE_BYTES`] bytes.
    pub fn parse(field: &'a [u8]) -> Result<Self, EscapeError> {
        escape::validate(field, limits::VALUE_BYTES)?;
        Ok(ValueRef(field))
    }

    /// Returns the wire form.
    #[must_use]
    pub fn encoded(self) -> &'a [u8] {
        self.0
    }

    /// Returns the unescaped bytes.
    #[must_use]
    pub fn decode(self) -> Vec<u8> {
        escape::decode(self.0)
    }

    /// Returns an owned copy.
    #[must_use]
    pub fn to_value(self) -> Value {
        Value(self.0.into())
    }

    pub(crate) fn field(self) -> Named<&'a [u8]> {
        Named("value", self.0)
    }
}

/// An owned, encoded value that is cheap to clone.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Value(Arc<[u8]>);

impl Value {
    /// Creates a value by escaping arbitrary bytes.
    ///
    /// # Errors
    ///
    /// Fails if `bytes` is empty or longer than [`limits::VALUE_BYTES`].
    pub fn encode(bytes: &[u8]) -> Result<Value, EscapeError> {
        escape::validate_len(bytes.len(), limits::VALUE_BYTES)?;
        let mut encoded = Vec::with_capacity(bytes.len());
        escape::encode(bytes, |chunk| encoded.extend_from_slice(chunk));
        Ok(Value(encoded.into()))
    }

    /// Borrows the value.
    #[must_use]
    pub fn as_ref(&self) -> ValueRef<'_> {
        ValueRef(&self.0)
    }
}
