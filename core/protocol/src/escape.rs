//! Canonical percent-encoding.
//!
//! Bytes 0x00 to 0x20, 0x7F and `%` are written as `%XX` with upper-case hex digits. No other byte
//! may be escaped, so every value has exactly one encoding. The `key` module makes one exception,
//! for a name or prefix that is literally `-`.

use crate::codec::{Encode, mark_below, splat, split_once};
use bytes::BufMut;
use std::borrow::Cow;

/// The reason why a key, prefix, name, value or secret is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum EscapeError {
    /// The value is empty.
    #[error("empty")]
    Empty,
    /// The decoded value exceeds its length limit.
    #[error("too long")]
    TooLong,
    /// A space or control character is not escaped.
    #[error("unescaped space or control character")]
    UnescapedByte,
    /// A `%` is not followed by two upper-case hex digits.
    #[error("invalid escape sequence")]
    InvalidEscape,
    /// A byte that must appear literally is escaped.
    #[error("unnecessary escape sequence")]
    UnnecessaryEscape,
}

/// A human-readable message in its wire form.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EscapedText<'a>(pub &'a [u8]);

impl EscapedText<'_> {
    /// Returns the wire form of `text`.
    #[must_use]
    pub fn encode(text: &str) -> Vec<u8> {
        let mut field = Vec::new();
        encode(text.as_bytes(), |chunk| field.extend_from_slice(chunk));
        field
    }

    /// Returns the message, with invalid UTF-8 replaced.
    #[must_use]
    pub fn decode(self) -> String {
        String::from_utf8_lossy(&decode(self.0)).into_owned()
    }
}

/// A key or value that is borrowed from a line or from storage, and converted only on demand.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FieldBytes<'a> {
    /// From a line, without escape sequences, so the wire form equals the raw bytes.
    Plain(&'a [u8]),
    /// From a line. It may contain escape sequences.
    Escaped(&'a [u8]),
    /// From storage. It may contain bytes that need escaping.
    Unescaped(&'a [u8]),
}

impl<'a> FieldBytes<'a> {
    /// Checks that `field` is the canonical encoding of 1 to `max` bytes.
    pub(crate) fn parse(field: &'a [u8], max: usize) -> Result<Self, EscapeError> {
        let decoded_len = validate(field, max)?;
        if decoded_len == field.len() {
            Ok(Self::Plain(field))
        } else {
            Ok(Self::Escaped(field))
        }
    }

    /// Parses the first field of `line`, and returns the rest as [`split_once`] does.
    ///
    /// A space is one of the bytes that need escaping. If the first such byte is the separator, or
    /// there is none, the field is plain, and one scan has both found its end and validated it.
    #[inline(always)]
    pub(crate) fn split(
        line: &'a [u8],
        max: usize,
    ) -> (Result<Self, EscapeError>, Option<&'a [u8]>) {
        let plain_len = find_escape(line).unwrap_or(line.len());
        let (plain, rest) = line.split_at(plain_len);
        if let [] | [b' ', ..] = rest {
            let field = validate_len(plain.len(), max).map(|()| Self::Plain(plain));
            return (field, rest.get(1..));
        }

        // The field contains an escape sequence or an invalid byte.
        let (field, rest) = split_once(line, b' ');
        (Self::parse(field, max), rest)
    }

    /// Returns the raw bytes. Allocates only for [`Self::Escaped`].
    #[inline]
    pub(crate) fn unescaped(self) -> Cow<'a, [u8]> {
        match self {
            Self::Plain(bytes) | Self::Unescaped(bytes) => Cow::Borrowed(bytes),
            Self::Escaped(field) => Cow::Owned(decode(field)),
        }
    }

    /// Returns the wire form. Allocates only if stored bytes need escaping.
    pub(crate) fn escaped(self) -> Cow<'a, [u8]> {
        match self {
            Self::Unescaped(bytes) if find_escape(bytes).is_some() => {
                let mut field = Vec::new();
                self.encode(&mut field);
                Cow::Owned(field)
            }
            Self::Plain(field) | Self::Escaped(field) | Self::Unescaped(field) => {
                Cow::Borrowed(field)
            }
        }
    }
}

impl PartialEq for FieldBytes<'_> {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        self.unescaped() == other.unescaped()
    }
}

impl Eq for FieldBytes<'_> {}

impl Encode for FieldBytes<'_> {
    fn encode(self, out: &mut impl BufMut) {
        match self {
            Self::Plain(field) | Self::Escaped(field) => out.put_slice(field),
            Self::Unescaped(bytes) => encode(bytes, |chunk| out.put_slice(chunk)),
        }
    }
}

const fn needs_escape(byte: u8) -> bool {
    byte <= 0x20 || byte == 0x7F || byte == b'%'
}

/// Returns the position of the first byte that [`needs_escape`], testing eight bytes at a time.
#[inline]
fn find_escape(bytes: &[u8]) -> Option<usize> {
    let (words, tail) = bytes.as_chunks();
    for (index, word) in words.iter().enumerate() {
        let word = u64::from_le_bytes(*word);
        // XOR turns a matching byte into zero, which is the only value below 1.
        let marks = mark_below(word, 0x21)
            | mark_below(word ^ splat(0x7F), 1)
            | mark_below(word ^ splat(b'%'), 1);
        if marks != 0 {
            return Some(index * 8 + marks.trailing_zeros() as usize / 8);
        }
    }

    let at = tail.iter().position(|&byte| needs_escape(byte))?;
    Some(words.len() * 8 + at)
}

/// Checks that `len` is from 1 to `max`.
pub(crate) fn validate_len(len: usize, max: usize) -> Result<(), EscapeError> {
    match len {
        0 => Err(EscapeError::Empty),
        _ if len > max => Err(EscapeError::TooLong),
        _ => Ok(()),
    }
}

/// Checks that `field` is the canonical encoding of 1 to `max` bytes, and returns their number.
pub(crate) fn validate(field: &[u8], max: usize) -> Result<usize, EscapeError> {
    let mut decoded_len = field.len();
    let mut rest = field;

    while let Some(at) = find_escape(rest) {
        if rest[at] != b'%' {
            return Err(EscapeError::UnescapedByte);
        }

        let (byte, tail) = split_escape(&rest[at..]).ok_or(EscapeError::InvalidEscape)?;
        if !needs_escape(byte) {
            return Err(EscapeError::UnnecessaryEscape);
        }

        // The three bytes of `%XX` decode to one.
        decoded_len -= 2;
        rest = tail;
    }

    validate_len(decoded_len, max)?;
    Ok(decoded_len)
}

/// Passes the encoding of `value` to `write`, in chunks.
pub(crate) fn encode(mut value: &[u8], mut write: impl FnMut(&[u8])) {
    let hex = |nibble: u8| b"0123456789ABCDEF"[usize::from(nibble)];

    while let Some(at) = find_escape(value) {
        write(&value[..at]);
        write(&[b'%', hex(value[at] >> 4), hex(value[at] & 0x0F)]);
        value = &value[at + 1..];
    }
    write(value);
}

/// Decodes a validated field.
pub(crate) fn decode(mut field: &[u8]) -> Vec<u8> {
    let mut value = Vec::with_capacity(field.len());
    while let [first, tail @ ..] = field {
        let (byte, rest) = split_escape(field).unwrap_or((*first, tail));
        value.push(byte);
        field = rest;
    }
    value
}

/// Decodes a leading `%XX` and returns it with the remaining bytes.
fn split_escape(bytes: &[u8]) -> Option<(u8, &[u8])> {
    let [b'%', high, low, rest @ ..] = bytes else {
        return None;
    };

    let byte = (hex_value(*high)? << 4) | hex_value(*low)?;
    Some((byte, rest))
}

fn hex_value(digit: u8) -> Option<u8> {
    match digit {
        b'0'..=b'9' => Some(digit - b'0'),
        b'A'..=b'F' => Some(digit - b'A' + 10),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_first_byte_to_escape() {
        for (byte, filler) in (0..=255).flat_map(|byte| (0..=255).map(move |other| (byte, other))) {
            // The 18 bytes are two words and a tail. Try both ends of the first word, the inside of
            // the second, and the tail.
            for at in [0, 7, 9, 16] {
                let mut bytes = [filler; 18];
                bytes[at] = byte;

                let expected = bytes.iter().position(|&byte| needs_escape(byte));
                assert_eq!(find_escape(&bytes), expected, "{bytes:?}");
            }
        }
    }
}
