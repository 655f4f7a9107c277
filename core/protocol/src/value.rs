//! The value that a holder publishes with its grant, such as a leader's address.

use crate::codec::Named;
use crate::escape::{self, EscapeError, FieldBytes};
use crate::limits;
use std::sync::Arc;

/// A value that is borrowed from a line or from a [`Value`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ValueRef<'a>(FieldBytes<'a>);

impl<'a> ValueRef<'a> {
    /// Validates an encoded value.
    ///
    /// # Errors
    ///
    /// Fails unless `field` is the canonical encoding of 1 to [`limits::VALUE_BYTES`] bytes.
    pub fn parse(field: &'a [u8]) -> Result<Self, EscapeError> {
        FieldBytes::parse(field, limits::VALUE_BYTES).map(ValueRef)
    }

    /// Returns the unescaped bytes.
    #[must_use]
    pub fn decode(self) -> Vec<u8> {
        self.0.unescaped().into_owned()
    }

    /// Returns an owned copy.
    #[must_use]
    pub fn to_value(self) -> Value {
        Value(Arc::from(&*self.0.unescaped()))
    }

    /// Returns the `value=` field of a request or reply.
    pub(crate) fn field(self) -> Named<FieldBytes<'a>> {
        Named("value", self.0)
    }
}

/// An owned, unescaped value that is cheap to clone.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Value(Arc<[u8]>);

impl Value {
    /// Creates a value from arbitrary, unescaped bytes. They are escaped only when it is sent.
    ///
    /// # Errors
    ///
    /// Fails if `bytes` is empty or longer than [`limits::VALUE_BYTES`].
    pub fn new(bytes: &[u8]) -> Result<Value, EscapeError> {
        escape::validate_len(bytes.len(), limits::VALUE_BYTES)?;
        Ok(Value(bytes.into()))
    }

    /// Borrows the value.
    #[must_use]
    pub fn as_ref(&self) -> ValueRef<'_> {
        ValueRef(FieldBytes::Unescaped(&self.0))
    }

    /// Returns the unescaped bytes.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}
