//! Fencing token checks for in-memory resources.

use crate::error::{Error, ErrorKind};
use fairlock_protocol::{Token, limits};
use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

/// Records the highest fencing token of each key and rejects lower ones.
///
/// A paused holder can resume after its lease has expired, and only the resource can stop it.
/// Fencing a read-modify-write takes two checks:
///
/// 1. Check the token **before reading**. From then on, earlier holders cannot write.
/// 2. Check it again **atomically with the write**, for example under the resource's mutex.
///
/// Checking only at the write loses updates. A `Fence` is kept in memory; for a database, use
/// `Lock::fence_sql`. See `docs/fencing.md`.
///
/// ```
/// # mod fairlock { pub use {fairlock_protocol::Token, fairlock_session::*}; }
/// use fairlock::{Error, Fence, Token};
/// use std::sync::Mutex;
///
/// let (fence, counter) = (Fence::new(), Mutex::new(0));
/// let read = |token| {
///     let counter = counter.lock().unwrap();
///     fence.check("counter", token).map(|()| *counter)
/// };
/// let write = |token, value| {
///     let mut counter = counter.lock().unwrap();
///     fence.check("counter", token).map(|()| *counter = value)
/// };
///
/// let (old, new) = (Token::new(1).unwrap(), Token::new(2).unwrap());
/// let (old_value, new_value) = (read(old)?, read(new)?);
/// assert!(write(old, old_value + 1).is_err());
/// write(new, new_value + 1)?;
/// # Ok::<(), Error>(())
/// ```
#[derive(Debug, Default)]
pub struct Fence {
    highest: Mutex<HashMap<Box<[u8]>, Marks>>,
}

/// The highest tokens recorded for one key.
#[derive(Clone, Copy, Debug, Default)]
struct Marks {
    any: Option<Token>,
    writer: Option<Token>,
}

impl Fence {
    /// Creates an empty fence.
    #[must_use]
    pub fn new() -> Fence {
        Fence::default()
    }

    /// Accepts and records `token` unless a higher one was recorded for `key`.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::StaleToken`] if a higher token was recorded, or
    /// [`ErrorKind::InvalidArgument`] if the key is not 1 to 512 bytes long.
    pub fn check(&self, key: impl AsRef<[u8]>, token: Token) -> Result<(), Error> {
        self.record(key.as_ref(), token, true)
    }

    /// Like [`check`](Self::check), for the holder of a shared lock.
    ///
    /// A reader is compared only with writers, so readers do not reject each other. Its token still
    /// fences off earlier writers.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::StaleToken`] if a writer with a higher token was recorded, or
    /// [`ErrorKind::InvalidArgument`] if the key is not 1 to 512 bytes long.
    pub fn check_shared(&self, key: impl AsRef<[u8]>, token: Token) -> Result<(), Error> {
        self.record(key.as_ref(), token, false)
    }

    fn record(&self, key: &[u8], token: Token, is_writer: bool) -> Result<(), Error> {
        if !(1..=limits::KEY_BYTES).contains(&key.len()) {
            return Err(Error::invalid_key(key, limits::KEY_BYTES));
        }
        let mut highest = self.highest.lock().unwrap_or_else(PoisonError::into_inner);
        let marks = highest.entry(key.into()).or_default();
        let seen = if is_writer { marks.any } else { marks.writer };
        if let Some(seen) = seen.filter(|seen| token < *seen) {
            let message = format!("stale fencing token {token}: the highest token seen is {seen}");
            return Err(Error::new(ErrorKind::StaleToken, message).with_key(key));
        }
        marks.any = marks.any.max(Some(token));
        if is_writer {
            marks.writer = Some(token);
        }
        Ok(())
    }

    /// Returns the highest token recorded for `key`.
    pub fn highest(&self, key: impl AsRef<[u8]>) -> Option<Token> {
        let highest = self.highest.lock().unwrap_or_else(PoisonError::into_inner);
        highest.get(key.as_ref())?.any
    }

    /// Removes the record for a deleted resource. The next token for `key` is always accepted.
    pub fn forget(&self, key: impl AsRef<[u8]>) {
        let mut highest = self.highest.lock().unwrap_or_else(PoisonError::into_inner);
        highest.remove(key.as_ref());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(number: u64) -> Token {
        Token::new(number).unwrap()
    }

    #[test]
    fn readers_conflict_only_with_writers() {
        let fence = Fence::new();
        fence.check("k", token(1)).unwrap();
        fence.check_shared("k", token(3)).unwrap();
        fence.check_shared("k", token(2)).unwrap();
        assert_eq!(fence.highest("k"), Some(token(3)));
        fence.check("k", token(1)).unwrap_err();
        fence.check("k", token(4)).unwrap();
        fence.check_shared("k", token(3)).unwrap_err();
    }

    #[test]
    fn rejects_lower_tokens_per_key() {
        let fence = Fence::new();
        fence.check("a", token(5)).unwrap();
        fence.check("a", token(5)).unwrap();
        fence.check("b", token(3)).unwrap();
        let error = fence.check("a", token(4)).unwrap_err();
        assert_eq!(error.kind(), &ErrorKind::StaleToken);
        fence.check("a", token(6)).unwrap();
        assert_eq!(fence.highest("a"), Some(token(6)));
        fence.forget("a");
        assert_eq!(fence.highest("a"), None);
        for invalid in [&[][..], &[b'x'; 513]] {
            let error = fence.check(invalid, token(7)).unwrap_err();
            assert_eq!(error.kind(), &ErrorKind::InvalidArgument);
            assert_eq!(fence.highest(invalid), None);
        }
    }
}
