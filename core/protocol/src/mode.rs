//! Lock modes.

use crate::codec::{Encode, Named, parse_u64};
use bytes::BufMut;
use std::fmt;
use std::num::NonZeroU32;

/// Determines which other holders a key can have at the same time.
///
/// All modes use the same FIFO queue. See "Shared locks and semaphores" in `docs/semantics.md`.
///
/// # Examples
///
/// ```
/// # use fairlock_protocol::Mode;
/// let mode = Mode::Permit(4.try_into()?);
/// assert_eq!(mode.as_str(), "permit");
/// assert_eq!(mode.to_string(), "permit (limit 4)");
/// # Ok::<(), std::num::TryFromIntError>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum Mode {
    /// The only holder: a mutex, or the writer of a read-write lock.
    #[default]
    Exclusive,
    /// A reader, which holds the key together with other readers.
    Shared,
    /// One permit of a semaphore with this limit.
    Permit(NonZeroU32),
}

impl Mode {
    /// Returns `"exclusive"`, `"shared"` or `"permit"`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Mode::Exclusive => "exclusive",
            Mode::Shared => "shared",
            Mode::Permit(_) => "permit",
        }
    }

    /// Returns the limit of a semaphore, or `None` for a lock.
    #[must_use]
    pub const fn limit(self) -> Option<NonZeroU32> {
        match self {
            Mode::Permit(limit) => Some(limit),
            Mode::Exclusive | Mode::Shared => None,
        }
    }

    /// Returns how many grants of this mode can hold a key at the same time.
    #[must_use]
    pub const fn capacity(self) -> u32 {
        match self {
            Mode::Exclusive => 1,
            Mode::Shared => u32::MAX,
            Mode::Permit(limit) => limit.get(),
        }
    }

    /// Parses the values of the `mode` and `limit` fields.
    pub(crate) fn parse(mode: Option<&[u8]>, limit: Option<&[u8]>) -> Result<Mode, &'static str> {
        match (mode, limit) {
            (None | Some(b"exclusive"), None) => Ok(Mode::Exclusive),
            (Some(b"shared"), None) => Ok(Mode::Shared),
            (Some(_), None) => Err("mode must be exclusive or shared"),
            (None, Some(limit)) => parse_u64(limit)
                .and_then(|limit| NonZeroU32::new(limit.try_into().ok()?))
                .map(Mode::Permit)
                .ok_or("limit must be an integer from 1 to 4294967295"),
            (Some(_), Some(_)) => Err("mode and limit are mutually exclusive"),
        }
    }

    /// Returns the optional field. The default mode is omitted.
    pub(crate) fn field(self) -> Option<Mode> {
        (self != Mode::Exclusive).then_some(self)
    }
}

impl Encode for Mode {
    fn encode(self, out: &mut impl BufMut) {
        match self.limit() {
            Some(limit) => Named("limit", limit.get()).encode(out),
            None => Named("mode", self.as_str()).encode(out),
        }
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.limit() {
            Some(limit) => write!(f, "permit (limit {limit})"),
            None => f.write_str(self.as_str()),
        }
    }
}
