//! Request, client and cluster identifiers.

use crate::codec::{Encode, parse_u64, split_number};
use bytes::BufMut;
use std::fmt;

/// Correlates a reply with its request: `#number`, or `#number.attempt` for a retry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Tag {
    /// The request number, unique within one client.
    pub number: u64,
    /// The attempt number, starting at 0. Zero is omitted on the wire.
    pub attempt: u32,
}

impl Tag {
    /// Returns the tag of a request's first attempt.
    #[must_use]
    pub const fn first(number: u64) -> Tag {
        Tag { number, attempt: 0 }
    }

    #[inline]
    pub(crate) fn parse(field: &[u8]) -> Option<Tag> {
        let (number, rest) = split_number(field.strip_prefix(b"#")?)?;
        let attempt = match rest {
            [] => 0,
            // The first attempt has no suffix, so `.0` is not canonical.
            [b'.', digits @ ..] if digits != b"0" => u32::try_from(parse_u64(digits)?).ok()?,
            _ => return None,
        };

        Some(Tag { number, attempt })
    }
}

impl Encode for Tag {
    fn encode(self, out: &mut impl BufMut) {
        out.put_u8(b'#');
        self.number.encode(out);
        if self.attempt != 0 {
            out.put_u8(b'.');
            self.attempt.encode(out);
        }
    }
}

/// Identifies a client across its connections: 128 random bits, encoded as 32 hex digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct ClientId(pub [u8; 16]);

impl ClientId {
    pub(crate) fn parse(field: &[u8]) -> Option<ClientId> {
        Some(ClientId(parse_hex(field, 32)?.to_be_bytes()))
    }
}

impl Encode for ClientId {
    fn encode(self, out: &mut impl BufMut) {
        out.put_slice(self.to_string().as_bytes());
    }
}

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl fmt::Debug for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClientId({self})")
    }
}

/// Identifies a cluster or a single node: 64 random bits, encoded as 16 hex digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ClusterId(pub u64);

impl ClusterId {
    pub(crate) fn parse(field: &[u8]) -> Option<ClusterId> {
        u64::try_from(parse_hex(field, 16)?).ok().map(ClusterId)
    }
}

impl Encode for ClusterId {
    fn encode(self, out: &mut impl BufMut) {
        out.put_slice(self.to_string().as_bytes());
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Parses exactly `digits` hex digits, in either case. `digits` must be at most 32, or the result
/// would lose its leading digits.
fn parse_hex(field: &[u8], digits: usize) -> Option<u128> {
    if field.len() != digits {
        return None;
    }

    let mut number = 0;
    for &digit in field {
        let nibble = char::from(digit).to_digit(16)?;
        number = (number << 4) | u128::from(nibble);
    }
    Some(number)
}
