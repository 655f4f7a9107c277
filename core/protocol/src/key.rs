//! Percent-encoded fields: keys, key prefixes, client names and secrets.
//!
//! The encoding is canonical, so keys are stored, hashed and compared in their encoded form.

use crate::codec::Encode;
use crate::escape::{self, EscapeError};
use crate::limits;
use bytes::BufMut;
use smallvec::SmallVec;
use std::borrow::Borrow;
use std::fmt;

/// A name or prefix that is literally `-`. A bare `-` means that there is none.
const ESCAPED_DASH: &[u8] = b"%2D";

/// A borrowed, encoded key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyRef<'a>(&'a [u8]);

impl<'a> KeyRef<'a> {
    /// Validates an encoded key.
    ///
    /// # Errors
    ///
    /// Fails unless `field` is the canonical encoding of 1 to [`limits::KEY_BYTES`] bytes.
    pub fn parse(field: &'a [u8]) -> Result<Self, EscapeError> {
        escape::validate(field, limits::KEY_BYTES)?;
        Ok(KeyRef(field))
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
    #[inline]
    pub fn to_key(self) -> Key {
        Key(SmallVec::from_slice(self.0))
    }
}

impl Encode for KeyRef<'_> {
    fn encode(self, out: &mut impl BufMut) {
        out.put_slice(self.0);
    }
}

impl fmt::Debug for KeyRef<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", String::from_utf8_lossy(self.0))
    }
}

/// An owned, encoded key. Up to 23 encoded bytes are stored inline.
#[derive(PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(SmallVec<[u8; 23]>);

impl Key {
    /// Creates a key by escaping arbitrary bytes.
    ///
    /// # Errors
    ///
    /// Fails if `bytes` is empty or longer than [`limits::KEY_BYTES`].
    pub fn encode(bytes: &[u8]) -> Result<Key, EscapeError> {
        escape::validate_len(bytes.len(), limits::KEY_BYTES)?;
        let mut encoded = SmallVec::with_capacity(bytes.len());
        escape::encode(bytes, |chunk| encoded.extend_from_slice(chunk));
        Ok(Key(encoded))
    }

    /// Borrows the key.
    #[must_use]
    #[inline]
    pub fn as_ref(&self) -> KeyRef<'_> {
        KeyRef(&self.0)
    }

    /// Returns the wire form.
    #[must_use]
    #[inline]
    pub fn encoded(&self) -> &[u8] {
        &self.0
    }

    /// Returns the unescaped bytes.
    #[must_use]
    pub fn decode(&self) -> Vec<u8> {
        self.as_ref().decode()
    }
}

// Not derived: `SmallVec::clone` copies element by element and rounds the capacity up.
impl Clone for Key {
    fn clone(&self) -> Key {
        self.as_ref().to_key()
    }
}

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self.encoded()
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_ref().fmt(f)
    }
}

/// A borrowed, encoded client name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NameRef<'a>(&'a [u8]);

impl<'a> NameRef<'a> {
    /// The placeholder for an unnamed client.
    pub const NONE: NameRef<'static> = NameRef(b"-");

    /// Validates an encoded name.
    ///
    /// # Errors
    ///
    /// Fails unless `field` is the canonical encoding of 1 to [`limits::NAME_BYTES`] bytes.
    pub fn parse(field: &'a [u8]) -> Result<Self, EscapeError> {
        if field != ESCAPED_DASH {
            escape::validate(field, limits::NAME_BYTES)?;
        }
        Ok(NameRef(field))
    }

    /// Returns the wire form.
    #[must_use]
    pub fn encoded(self) -> &'a [u8] {
        self.0
    }

    /// Returns the unescaped name, or `None` for an unnamed client.
    #[must_use]
    pub fn decode(self) -> Option<Vec<u8>> {
        (self != NameRef::NONE).then(|| escape::decode(self.0))
    }

    /// Truncates `name` to [`limits::NAME_BYTES`] and appends its wire form. An empty name becomes
    /// [`NameRef::NONE`].
    pub fn encode(name: &[u8], out: &mut impl BufMut) {
        match &name[..name.len().min(limits::NAME_BYTES)] {
            b"" => out.put_u8(b'-'),
            b"-" => out.put_slice(ESCAPED_DASH),
            name => escape::encode(name, |chunk| out.put_slice(chunk)),
        }
    }
}

/// The key prefix that filters a list request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Prefix<'a>(&'a [u8]);

impl<'a> Prefix<'a> {
    /// The empty prefix, which matches every key.
    pub const ALL: Prefix<'static> = Prefix(b"-");

    /// Validates a prefix field.
    ///
    /// # Errors
    ///
    /// Fails unless `field` is the canonical encoding of 1 to [`limits::KEY_BYTES`] bytes.
    pub fn parse(field: &'a [u8]) -> Result<Self, EscapeError> {
        if field != ESCAPED_DASH {
            escape::validate(field, limits::KEY_BYTES)?;
        }
        Ok(Prefix(field))
    }

    /// Creates a prefix from an encoded key or an empty slice, without validating it.
    #[must_use]
    pub fn from_encoded(encoded: &'a [u8]) -> Prefix<'a> {
        match encoded {
            b"" => Prefix::ALL,
            b"-" => Prefix(ESCAPED_DASH),
            _ => Prefix(encoded),
        }
    }

    /// Returns the wire field, in which `-` denotes the empty prefix.
    #[must_use]
    pub fn field(self) -> &'a [u8] {
        self.0
    }

    /// Returns the bytes that every matching encoded key starts with.
    #[must_use]
    pub fn encoded(self) -> &'a [u8] {
        match self.0 {
            b"-" => b"",
            ESCAPED_DASH => b"-",
            encoded => encoded,
        }
    }
}

/// A borrowed, encoded secret. Its `Debug` output is redacted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct SecretRef<'a>(&'a [u8]);

impl<'a> SecretRef<'a> {
    /// Validates the value of an `auth=` field.
    ///
    /// # Errors
    ///
    /// Fails unless `field` is the canonical encoding of 1 to [`limits::SECRET_BYTES`] bytes.
    pub fn parse(field: &'a [u8]) -> Result<Self, EscapeError> {
        escape::validate(field, limits::SECRET_BYTES)?;
        Ok(SecretRef(field))
    }

    /// Returns the wire form.
    #[must_use]
    pub fn encoded(self) -> &'a [u8] {
        self.0
    }

    /// Returns the unescaped secret.
    #[must_use]
    pub fn decode(self) -> Vec<u8> {
        escape::decode(self.0)
    }

    /// Appends the wire form of `secret`.
    pub fn encode(secret: &[u8], out: &mut impl BufMut) {
        escape::encode(secret, |chunk| out.put_slice(chunk));
    }
}

impl fmt::Debug for SecretRef<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretRef(<redacted>)")
    }
}
