//! Readable `Debug` output for keys, values and names.

use std::fmt;

/// Formats bytes as a string literal, or as a byte string literal if they are not valid UTF-8. A
/// derived `Debug` would print a list of numbers.
pub(crate) struct AsText<'a>(pub(crate) &'a [u8]);

impl fmt::Debug for AsText<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match str::from_utf8(self.0) {
            Ok(text) => write!(f, "{text:?}"),
            Err(_) => write!(f, "b\"{}\"", self.0.escape_ascii()),
        }
    }
}
