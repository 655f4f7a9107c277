//! Line framing, and reading and writing the fields of a line.

use crate::escape::{EscapeError, FieldBytes};
use crate::key::KeyRef;
use crate::limits::{KEY_BYTES, LINE_BYTES};
use bytes::{BufMut, BytesMut};
use memchr::memchr;

/// The peer sent [`LINE_BYTES`] bytes without a line terminator. The connection must be closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("line exceeds {LINE_BYTES} bytes")]
pub struct LineTooLong;

/// Returns the first line of `buffer` without its LF or CRLF, and the number of bytes consumed.
/// Returns `None` if the line is incomplete.
///
/// # Errors
///
/// Fails if the line exceeds [`LINE_BYTES`].
pub fn split_line(buffer: &[u8]) -> Result<Option<(&[u8], usize)>, LineTooLong> {
    match memchr(b'\n', &buffer[..buffer.len().min(LINE_BYTES)]) {
        Some(end) => {
            let line = &buffer[..end];
            Ok(Some((line.strip_suffix(b"\r").unwrap_or(line), end + 1)))
        }
        None if buffer.len() >= LINE_BYTES => Err(LineTooLong),
        None => Ok(None),
    }
}

/// Like [`split_line`], but removes the line from `buffer` without copying it.
///
/// # Errors
///
/// Fails if the line exceeds [`LINE_BYTES`].
pub fn take_line(buffer: &mut BytesMut) -> Result<Option<BytesMut>, LineTooLong> {
    let Some((line, consumed)) = split_line(buffer)? else {
        return Ok(None);
    };

    let len = line.len();
    let mut line = buffer.split_to(consumed);
    line.truncate(len);
    Ok(Some(line))
}

/// Iterates over the fields of a line. A leading, trailing or repeated space yields an empty field.
pub(crate) struct Fields<'a>(Option<&'a [u8]>);

impl<'a> Fields<'a> {
    pub(crate) fn new(line: &'a [u8]) -> Self {
        Fields(Some(line))
    }

    /// Returns the unread part of the line, or `None` after the last field.
    pub(crate) fn rest(&self) -> Option<&'a [u8]> {
        self.0
    }

    /// Consumes the next field and validates it as a key. Returns `None` after the last field.
    #[inline]
    pub(crate) fn next_key(&mut self) -> Option<Result<KeyRef<'a>, EscapeError>> {
        let (key, rest) = FieldBytes::split(self.0?, KEY_BYTES);
        self.0 = rest;
        Some(key.map(KeyRef))
    }

    /// Consumes the next field if it starts with `prefix`, and returns the part after the prefix.
    /// Otherwise, consumes nothing and returns `None`.
    pub(crate) fn next_with_prefix(&mut self, prefix: &str) -> Option<&'a [u8]> {
        let rest = self.0?.strip_prefix(prefix.as_bytes())?;
        self.0 = Some(rest);
        self.next()
    }

    /// Consumes `name=value` fields up to the first field of another form.
    pub(crate) fn skip_named(&mut self) {
        let is_name = |byte: &&u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_');

        while let Some(rest) = self.rest() {
            let name_len = rest.iter().take_while(is_name).count();
            if name_len == 0 || rest.get(name_len) != Some(&b'=') {
                break;
            }
            self.next();
        }
    }
}

impl<'a> Iterator for Fields<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        let (field, rest) = split_once(self.0?, b' ');
        self.0 = rest;
        Some(field)
    }
}

/// Splits at the first `separator`. The second part is `None` if there is no separator.
pub(crate) fn split_once(bytes: &[u8], separator: u8) -> (&[u8], Option<&[u8]>) {
    match find_byte(bytes, separator) {
        Some(at) => (&bytes[..at], Some(&bytes[at + 1..])),
        None => (bytes, None),
    }
}

/// Returns the index of the first `byte`. Tokens and tags have up to 20 digits, which is too few for
/// [`memchr`] to pay off, so this compares eight bytes at a time.
#[inline]
fn find_byte(bytes: &[u8], byte: u8) -> Option<usize> {
    let (words, tail) = bytes.as_chunks();
    for (index, word) in words.iter().enumerate() {
        // XOR turns a matching byte into zero, which is the only value below 1.
        let marks = mark_below(u64::from_le_bytes(*word) ^ splat(byte), 1);
        if marks != 0 {
            return Some(index * 8 + marks.trailing_zeros() as usize / 8);
        }
    }

    let at = tail.iter().position(|&other| other == byte)?;
    Some(words.len() * 8 + at)
}

/// Returns a word whose bytes all equal `byte`.
pub(crate) const fn splat(byte: u8) -> u64 {
    u64::from_le_bytes([byte; 8])
}

/// Marks the first byte of `word` that is below `limit`, by setting its top bit. The borrow of the
/// subtraction may mark later bytes wrongly, so only the first mark is reliable.
pub(crate) const fn mark_below(word: u64, limit: u8) -> u64 {
    word.wrapping_sub(splat(limit)) & !word & splat(0x80)
}

/// Parses a canonical decimal number. Unlike `str::parse`, it rejects `+` and leading zeros.
pub(crate) fn parse_u64(field: &[u8]) -> Option<u64> {
    let (number, rest) = split_number(field)?;
    rest.is_empty().then_some(number)
}

/// Parses the canonical decimal number at the start of `bytes`, and returns it with the rest.
#[inline]
pub(crate) fn split_number(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (mut number, mut rest) = match bytes {
        [b'0', b'0'..=b'9', ..] => return None,
        [digit @ b'0'..=b'9', rest @ ..] => (u64::from(digit - b'0'), rest),
        _ => return None,
    };

    while let Some((word, tail)) = rest.split_first_chunk()
        && let Some(digits) = parse_eight_digits(*word)
    {
        number = number.checked_mul(100_000_000)?.checked_add(digits)?;
        rest = tail;
    }
    while let [digit @ b'0'..=b'9', tail @ ..] = rest {
        number = number.checked_mul(10)?.checked_add((digit - b'0').into())?;
        rest = tail;
    }

    Some((number, rest))
}

/// Parses eight decimal digits at once. Returns `None` if any byte is no digit.
fn parse_eight_digits(bytes: [u8; 8]) -> Option<u64> {
    // XOR turns exactly the digits into 0 to 9. Adding 0x76 sets the top bit of any larger byte
    // that does not have it already.
    let digits = u64::from_le_bytes(bytes) ^ splat(b'0');
    if (digits | digits.wrapping_add(splat(0x76))) & splat(0x80) != 0 {
        return None;
    }

    // Combine the neighbours into numbers of two, four and eight digits. The lower of two is the
    // more significant.
    let pairs = (digits * 10 + (digits >> 8)) & 0x00FF_00FF_00FF_00FF;
    let fours = (pairs * 100 + (pairs >> 16)) & 0x0000_FFFF_0000_FFFF;
    Some((fours & 0xFFFF) * 10_000 + (fours >> 32))
}

/// A value that can be written as a field.
pub(crate) trait Encode {
    /// Appends the wire form, without a separator.
    fn encode(self, out: &mut impl BufMut);
}

impl Encode for &[u8] {
    fn encode(self, out: &mut impl BufMut) {
        out.put_slice(self);
    }
}

impl Encode for &str {
    fn encode(self, out: &mut impl BufMut) {
        out.put_slice(self.as_bytes());
    }
}

impl Encode for u64 {
    fn encode(self, out: &mut impl BufMut) {
        itoa::Buffer::new().format(self).encode(out);
    }
}

impl Encode for u32 {
    fn encode(self, out: &mut impl BufMut) {
        u64::from(self).encode(out);
    }
}

/// A `name=value` field.
pub(crate) struct Named<T>(pub(crate) &'static str, pub(crate) T);

impl<T: Encode> Encode for Named<T> {
    fn encode(self, out: &mut impl BufMut) {
        self.0.encode(out);
        out.put_u8(b'=');
        self.1.encode(out);
    }
}

/// Writes one line, field by field.
#[must_use = "call `finish` to terminate the line"]
pub(crate) struct LineWriter<'a, B>(&'a mut B);

impl<'a, B: BufMut> LineWriter<'a, B> {
    /// Starts a line with the letter that identifies the message type.
    pub(crate) fn new(out: &'a mut B, letter: u8) -> Self {
        out.put_u8(letter);
        LineWriter(out)
    }

    /// Appends a space and `value`.
    #[inline(always)]
    pub(crate) fn field(self, value: impl Encode) -> Self {
        self.0.put_u8(b' ');
        value.encode(self.0);
        self
    }

    /// Appends a field if there is a value.
    pub(crate) fn optional(self, value: Option<impl Encode>) -> Self {
        match value {
            Some(value) => self.field(value),
            None => self,
        }
    }

    /// Terminates the line.
    pub(crate) fn finish(self) {
        self.0.put_u8(b'\n');
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replaces each digit of each prefix of the largest number with every byte.
    #[test]
    fn scanning_words_agrees_with_scanning_bytes() {
        let longest = format!("{}0", u64::MAX).into_bytes();
        for len in 1..=longest.len() {
            for (index, byte) in (0..len).flat_map(|i| (0..=u8::MAX).map(move |byte| (i, byte))) {
                let mut field = longest[..len].to_vec();
                field[index] = byte;

                let text = String::from_utf8_lossy(&field);
                let number = text.parse().ok().filter(|n: &u64| n.to_string() == text);
                assert_eq!(parse_u64(&field), number, "{field:?}");

                let space = field.iter().position(|&byte| byte == b' ');
                assert_eq!(find_byte(&field, b' '), space, "{field:?}");
            }
        }
    }
}
