//! Fencing tokens.

use crate::codec::{Encode, parse_u64};
use crate::limits;
use bytes::BufMut;
use std::fmt;

/// A fencing token: the number that identifies one grant of a lock.
///
/// Successive grants of a key have increasing tokens. A resource that records the highest token it
/// has seen can therefore reject a previous holder whose lease has expired. See "Fencing tokens"
/// in `docs/semantics.md` for the guarantees across failovers and network partitions.
///
/// Tokens range from 1 to `i64::MAX` and are not consecutive. They fit in an SQL `BIGINT`, but
/// printing one as a double can change its digits, so send them as strings in JSON.
///
/// # Examples
///
/// ```
/// # use fairlock_protocol::Token;
/// let highest_seen = Token::new(42).unwrap();
/// let stale = Token::new(41).unwrap();
/// assert!(stale < highest_seen);
/// assert_eq!(stale.to_string(), "41");
/// assert_eq!(Token::new(0), None);
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Token(u64);

impl Token {
    /// Creates a token from its numeric value. Returns `None` for 0 and above `i64::MAX`.
    #[must_use]
    pub const fn new(value: u64) -> Option<Token> {
        if value == 0 || value >= limits::TOKEN_END {
            None
        } else {
            Some(Token(value))
        }
    }

    /// Returns the numeric value.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }

    pub(crate) fn parse(field: &[u8]) -> Option<Token> {
        Token::new(parse_u64(field)?)
    }
}

impl Encode for Token {
    fn encode(self, out: &mut impl BufMut) {
        self.0.encode(out);
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
