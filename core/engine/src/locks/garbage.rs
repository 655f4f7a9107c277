//! Large values that are no longer needed.

use std::fmt;

/// A value, such as a replaced lock table, that takes time in proportion to its size to drop.
pub struct Garbage {
    _value: Box<dyn Send>,
}

impl Garbage {
    pub(super) fn new(value: impl Send + 'static) -> Self {
        Self {
            _value: Box::new(value),
        }
    }
}

impl fmt::Debug for Garbage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Garbage")
    }
}
