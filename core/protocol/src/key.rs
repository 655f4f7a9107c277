//! Percent-encoded fields: keys, key prefixes, client names and secrets.
//!
//! Escaping can triple the size of a key, so keys are stored, hashed and compared unescaped.

use crate::codec::Encode;
use crate::escape::{self, EscapeError, FieldBytes};
use crate::limits;
use bytes::BufMut;
use std::borrow::{Borrow, Cow};
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use triomphe::Arc;

/// The wire form of a name or prefix that is literally `-`, because a bare `-` means that there is
/// no name or prefix. Canonical encoding forbids this escape, so the parsers accept it separately.
const ESCAPED_DASH: &[u8] = b"%2D";

/// A key that is borrowed from a line or from a [`Key`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct KeyRef<'a>(pub(crate) FieldBytes<'a>);

impl<'a> KeyRef<'a> {
    /// Validates an encoded key.
    ///
    /// # Errors
    ///
    /// Fails unless `field` is the canonical encoding of 1 to [`limits::KEY_BYTES`] bytes.
    pub fn parse(field: &'a [u8]) -> Result<Self, EscapeError> {
        FieldBytes::parse(field, limits::KEY_BYTES).map(KeyRef)
    }

    /// Returns the wire form. Allocates only for a stored key that needs escaping.
    #[must_use]
    pub fn encoded(self) -> Cow<'a, [u8]> {
        self.0.escaped()
    }

    /// Returns the unescaped bytes. Allocates only for a parsed key with escape sequences.
    #[must_use]
    #[inline]
    pub fn bytes(self) -> Cow<'a, [u8]> {
        self.0.unescaped()
    }

    /// Returns a copy of the unescaped bytes.
    #[must_use]
    pub fn decode(self) -> Vec<u8> {
        self.bytes().into_owned()
    }

    /// Returns an owned copy.
    #[must_use]
    #[inline]
    pub fn to_key(self) -> Key {
        Key::copy_from(&self.bytes())
    }
}

impl Encode for KeyRef<'_> {
    fn encode(self, out: &mut impl BufMut) {
        self.0.encode(out);
    }
}

impl fmt::Debug for KeyRef<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", String::from_utf8_lossy(&self.encoded()))
    }
}

/// An owned, unescaped key. A short key is stored inline, and clones share a long one.
#[derive(Clone)]
pub struct Key(KeyStorage);

/// The longest key that fits beside the length and the discriminant in three words.
const INLINE_BYTES: usize = 22;

#[derive(Clone)]
enum KeyStorage {
    /// The length, and a buffer that starts with the key.
    Inline(u8, [u8; INLINE_BYTES]),
    Shared(Arc<[u8]>),
}

impl Key {
    /// Copies `bytes`, whose length the caller has validated.
    fn copy_from(bytes: &[u8]) -> Key {
        let mut inline = [0; INLINE_BYTES];
        let Some(used) = inline.get_mut(..bytes.len()) else {
            return Key(KeyStorage::Shared(bytes.into()));
        };

        used.copy_from_slice(bytes);
        Key(KeyStorage::Inline(bytes.len() as u8, inline))
    }

    /// Creates a key from arbitrary, unescaped bytes. They are escaped only when the key is sent.
    ///
    /// # Errors
    ///
    /// Fails if `bytes` is empty or longer than [`limits::KEY_BYTES`].
    pub fn new(bytes: &[u8]) -> Result<Key, EscapeError> {
        escape::validate_len(bytes.len(), limits::KEY_BYTES)?;
        Ok(Key::copy_from(bytes))
    }

    /// Borrows the key.
    #[must_use]
    #[inline]
    pub fn as_ref(&self) -> KeyRef<'_> {
        KeyRef(FieldBytes::Unescaped(self.bytes()))
    }

    /// Returns the wire form. Allocates only if the key needs escaping.
    #[must_use]
    pub fn encoded(&self) -> Cow<'_, [u8]> {
        self.as_ref().encoded()
    }

    /// Returns the unescaped bytes.
    #[must_use]
    #[inline]
    pub fn bytes(&self) -> &[u8] {
        match &self.0 {
            KeyStorage::Inline(len, bytes) => &bytes[..usize::from(*len)],
            KeyStorage::Shared(bytes) => bytes,
        }
    }
}

// `Borrow<[u8]>` requires a key to compare and hash exactly like its bytes, so the following traits
// cannot be derived.
impl PartialEq for Key {
    fn eq(&self, other: &Key) -> bool {
        self.bytes() == other.bytes()
    }
}

impl Eq for Key {}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Key) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Key {
    fn cmp(&self, other: &Key) -> Ordering {
        self.bytes().cmp(other.bytes())
    }
}

impl Hash for Key {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.bytes().hash(state);
    }
}

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self.bytes()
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
    /// Fails unless `field` is `%2D`, or the canonical encoding of 1 to [`limits::NAME_BYTES`]
    /// bytes.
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

/// Returns whether `name` is a valid user name, which is sent without escaping.
#[must_use]
pub fn is_user_name(name: &str) -> bool {
    let forbidden = |c: char| c == ':' || c.is_whitespace() || c.is_control();
    (1..=limits::USER_BYTES).contains(&name.len()) && !name.contains(forbidden)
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
    /// Fails unless `field` is `%2D`, or the canonical encoding of 1 to [`limits::KEY_BYTES`]
    /// bytes.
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

    /// Returns the bytes that every matching unescaped key starts with.
    #[must_use]
    pub fn decode(self) -> Vec<u8> {
        escape::decode(self.encoded())
    }
}

/// The key or prefix of a request, as an error or a redirect echoes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EchoedKey<'a>(FieldBytes<'a>);

impl EchoedKey<'_> {
    /// The `-` that stands for a missing or invalid key.
    pub const NONE: EchoedKey<'static> = EchoedKey(FieldBytes::Plain(b"-"));
}

impl<'a> From<KeyRef<'a>> for EchoedKey<'a> {
    fn from(key: KeyRef<'a>) -> Self {
        EchoedKey(key.0)
    }
}

impl<'a> From<Prefix<'a>> for EchoedKey<'a> {
    fn from(prefix: Prefix<'a>) -> Self {
        EchoedKey(FieldBytes::Escaped(prefix.field()))
    }
}

impl Encode for EchoedKey<'_> {
    fn encode(self, out: &mut impl BufMut) {
        self.0.encode(out);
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
