//! Shared secrets and passwords.

use std::fmt;
use subtle::ConstantTimeEq;

/// A secret, redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(Vec<u8>);

impl Secret {
    /// Creates a secret from raw bytes.
    pub fn new(secret: impl Into<Vec<u8>>) -> Secret {
        Secret(secret.into())
    }

    /// Compares `given` with the secret in constant time. Use this, not `==`, for untrusted input.
    #[must_use]
    pub fn matches(&self, given: &[u8]) -> bool {
        // Slice comparison returns early if the lengths differ, which would reveal the secret's
        // length. So compare a copy of the same length, and compare the lengths separately.
        let mut padded = given.to_vec();
        padded.resize(self.0.len(), 0);

        let same_bytes = self.0.ct_eq(&padded);
        let same_len = self.0.len().ct_eq(&given.len());
        (same_bytes & same_len).into()
    }

    /// Exposes the secret.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns whether the secret has no bytes.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_only_identical_bytes() {
        let secret = Secret::new("abc\0");
        assert!(secret.matches(b"abc\0"));
        for wrong in ["", "abc", "abd\0", "abc\0\0"] {
            assert!(!secret.matches(wrong.as_bytes()), "{wrong:?}");
        }
    }
}
