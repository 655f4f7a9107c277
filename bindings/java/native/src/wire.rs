//! The format of requests and replies, which `Request.java` and `Value.java` mirror.
//!
//! - A number, a flag or a duration in nanoseconds is a big-endian `i64`.
//! - Bytes and UTF-8 text are stored as they are.
//! - A list is a sequence of items, each preceded by its length as a big-endian `u32`.
//! - An optional value is a list of at most one item.
//! - A record is a list in which each field's name is followed by its value. Readers identify
//!   fields by name. Their order decides only which of several invalid fields is reported.
//!
//! A request is a record of an `operation` and its arguments. It omits an argument that is null. A
//! reply is a record of a `value` and the flag `failed`, which is set if the value is a failure.

use crate::error::{Failure, Result};
use fairlock::Token;
use std::iter;
use std::time::Duration;

/// The size of the length that precedes an item.
const LENGTH_SIZE: usize = size_of::<u32>();

/// A request, or a part of one. A malformed request is a bug in the jar, so reading it panics.
#[derive(Clone, Copy)]
pub(crate) struct Value<'a>(&'a [u8]);

impl<'a> Value<'a> {
    pub(crate) fn new(encoded: &'a [u8]) -> Self {
        Self(encoded)
    }

    pub(crate) fn field(self, name: &str) -> Self {
        self.optional_field(name)
            .unwrap_or_else(|| panic!("request has no field {name}"))
    }

    pub(crate) fn optional_field(self, name: &str) -> Option<Self> {
        self.fields()
            .find(|(found, _)| found.bytes() == name.as_bytes())
            .map(|(_, value)| value)
    }

    /// Returns the names and values of a record.
    pub(crate) fn fields(self) -> impl Iterator<Item = (Self, Self)> {
        let mut items = self.items();
        iter::from_fn(move || {
            let name = items.next()?;
            let value = items.next().expect("field without a value");
            Some((name, value))
        })
    }

    pub(crate) fn items(self) -> impl Iterator<Item = Self> {
        let mut unread = self.0;
        iter::from_fn(move || {
            let (length, rest) = unread.split_first_chunk()?;
            let (item, rest) = rest.split_at(u32::from_be_bytes(*length) as usize);
            unread = rest;
            Some(Self(item))
        })
    }

    pub(crate) fn number(self) -> u64 {
        u64::from_be_bytes(self.0.try_into().expect("malformed number"))
    }

    pub(crate) fn flag(self) -> bool {
        self.number() != 0
    }

    /// Reads a Java `int` that must be positive. This rejects a negative value, which a `u32`
    /// cannot carry. The core rejects zero, and checks the upper bound.
    pub(crate) fn count(self, name: &str) -> Result<u32> {
        let count = self.number() as i64;
        u32::try_from(count)
            .map_err(|_| Failure::argument(format!("{name} must be positive, got {count}")))
    }

    pub(crate) fn token(self) -> Result<Token> {
        let token = self.number();
        Token::new(token).ok_or_else(|| {
            Failure::argument(format!("token must be positive, got {}", token as i64))
        })
    }

    /// Reads a duration. Java sends `Long.MAX_VALUE` for a duration that is too long for
    /// nanoseconds, and that value becomes [`Duration::MAX`].
    pub(crate) fn duration(self) -> Duration {
        match self.number() {
            nanos if nanos == i64::MAX as u64 => Duration::MAX,
            nanos => Duration::from_nanos(nanos),
        }
    }

    pub(crate) fn bytes(self) -> &'a [u8] {
        self.0
    }

    pub(crate) fn text(self) -> &'a str {
        str::from_utf8(self.0).expect("invalid UTF-8")
    }
}

/// An encoded result or failure, for `Reply.java`.
pub(crate) struct Reply(Vec<u8>);

impl Reply {
    pub(crate) fn of(result: impl Encode) -> Self {
        let mut out = Encoder::new();
        out.field("failed", false);
        out.field("value", result);
        Self(out.finish())
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl From<Failure> for Reply {
    fn from(failure: Failure) -> Self {
        let mut out = Encoder::new();
        out.field("failed", true);
        out.field("value", failure);
        Self(out.finish())
    }
}

/// Writes values for Java.
pub(crate) struct Encoder(Vec<u8>);

impl Encoder {
    /// Enough for a typical grant, so that the buffer seldom grows.
    const INITIAL_CAPACITY: usize = 256;

    pub(crate) fn new() -> Self {
        Self(Vec::with_capacity(Self::INITIAL_CAPACITY))
    }

    /// Appends a field to the record that is being written.
    pub(crate) fn field(&mut self, name: &str, value: impl Encode) {
        self.item(name);
        self.item(value);
    }

    /// Appends an item to the list that is being written.
    pub(crate) fn item(&mut self, item: impl Encode) {
        // The length is known only once the item has been written, so reserve room for it now and
        // fill it in afterwards.
        let header = self.0.len();
        self.0.extend_from_slice(&[0; LENGTH_SIZE]);

        let start = self.0.len();
        item.encode(self);

        let length = u32::try_from(self.0.len() - start).expect("reply is too large");
        self.0[header..start].copy_from_slice(&length.to_be_bytes());
    }

    pub(crate) fn finish(self) -> Vec<u8> {
        self.0
    }
}

/// A value that Java can receive. A record writes each of its fields with [`Encoder::field`].
pub(crate) trait Encode {
    fn encode(&self, out: &mut Encoder);
}

impl Encode for () {
    fn encode(&self, _: &mut Encoder) {}
}

impl Encode for [u8] {
    fn encode(&self, out: &mut Encoder) {
        out.0.extend_from_slice(self);
    }
}

impl Encode for Vec<u8> {
    fn encode(&self, out: &mut Encoder) {
        self.as_slice().encode(out);
    }
}

impl Encode for str {
    fn encode(&self, out: &mut Encoder) {
        self.as_bytes().encode(out);
    }
}

impl Encode for String {
    fn encode(&self, out: &mut Encoder) {
        self.as_bytes().encode(out);
    }
}

impl Encode for Reply {
    fn encode(&self, out: &mut Encoder) {
        self.as_bytes().encode(out);
    }
}

impl Encode for u64 {
    fn encode(&self, out: &mut Encoder) {
        self.to_be_bytes().encode(out);
    }
}

impl Encode for u32 {
    fn encode(&self, out: &mut Encoder) {
        u64::from(*self).encode(out);
    }
}

impl Encode for bool {
    fn encode(&self, out: &mut Encoder) {
        u64::from(*self).encode(out);
    }
}

impl Encode for Token {
    fn encode(&self, out: &mut Encoder) {
        self.get().encode(out);
    }
}

impl Encode for Duration {
    fn encode(&self, out: &mut Encoder) {
        // Java's `long` is signed.
        let nanos = self.as_nanos().min(i64::MAX as u128) as u64;
        nanos.encode(out);
    }
}

impl<T: Encode> Encode for [T] {
    fn encode(&self, out: &mut Encoder) {
        for item in self {
            out.item(item);
        }
    }
}

impl<T: Encode> Encode for Vec<T> {
    fn encode(&self, out: &mut Encoder) {
        self.as_slice().encode(out);
    }
}

impl<T: Encode> Encode for Option<T> {
    fn encode(&self, out: &mut Encoder) {
        if let Some(value) = self {
            out.item(value);
        }
    }
}

impl<T: Encode + ?Sized> Encode for &T {
    fn encode(&self, out: &mut Encoder) {
        T::encode(self, out);
    }
}
