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
/// # use fairlock_protocol::{Mode, Permits};
/// let mode = Mode::Permit(Permits::new(2, 4).unwrap());
/// assert_eq!(mode.as_str(), "permit");
/// assert_eq!(mode.to_string(), "permit (weight 2, limit 4)");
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
    /// One or more permits of a semaphore, in one grant.
    Permit(Permits),
}

/// The number of permits that a request takes, and the limit under which it takes them.
///
/// The request is admitted if the weight that is held, plus its own, does not exceed its own limit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Permits {
    weight: NonZeroU32,
    limit: NonZeroU32,
}

impl Permits {
    /// Returns `None` unless `weight` is from 1 to `limit`.
    #[must_use]
    pub const fn new(weight: u32, limit: u32) -> Option<Self> {
        match (NonZeroU32::new(weight), NonZeroU32::new(limit)) {
            (Some(weight), Some(limit)) if weight.get() <= limit.get() => {
                Some(Self { weight, limit })
            }
            _ => None,
        }
    }

    /// Returns the number of permits.
    #[must_use]
    pub const fn weight(self) -> u32 {
        self.weight.get()
    }

    /// Returns the most permits, including these, that may be held when the request is admitted.
    #[must_use]
    pub const fn limit(self) -> u32 {
        self.limit.get()
    }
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

    /// Returns the limit of a permit, or `None` for a lock.
    #[must_use]
    pub const fn limit(self) -> Option<NonZeroU32> {
        match self {
            Mode::Permit(permits) => Some(permits.limit),
            Mode::Exclusive | Mode::Shared => None,
        }
    }

    /// Returns the number of permits, or 1 for a lock.
    #[must_use]
    pub const fn weight(self) -> u32 {
        match self {
            Mode::Permit(permits) => permits.weight(),
            Mode::Exclusive | Mode::Shared => 1,
        }
    }

    /// Parses the values of the `mode`, `limit` and `weight` fields.
    pub(crate) fn parse(
        mode: Option<&[u8]>,
        limit: Option<&[u8]>,
        weight: Option<&[u8]>,
    ) -> Result<Mode, &'static str> {
        match (mode, limit) {
            (_, None) if weight.is_some() => Err("weight requires limit"),
            (None | Some(b"exclusive"), None) => Ok(Mode::Exclusive),
            (Some(b"shared"), None) => Ok(Mode::Shared),
            (Some(_), None) => Err("mode must be exclusive or shared"),
            (None, Some(limit)) => {
                let limit =
                    parse_positive(limit).ok_or("limit must be an integer from 1 to 4294967295")?;
                weight
                    .map_or(Some(1), parse_positive)
                    .and_then(|weight| Permits::new(weight, limit))
                    .map(Mode::Permit)
                    .ok_or("weight must be an integer from 1 to limit")
            }
            (Some(_), Some(_)) => Err("mode and limit are mutually exclusive"),
        }
    }

    /// Returns the mode to write to a line, or `None` for the default mode, which is omitted.
    pub(crate) fn field(self) -> Option<Mode> {
        (self != Mode::Exclusive).then_some(self)
    }
}

/// Writes `mode=…` for a lock. A permit has `limit=…` instead, and a second field `weight=…` unless
/// its weight is 1.
impl Encode for Mode {
    fn encode(self, out: &mut impl BufMut) {
        match self.limit() {
            Some(limit) => Named("limit", limit.get()).encode(out),
            None => Named("mode", self.as_str()).encode(out),
        }

        if self.weight() > 1 {
            out.put_u8(b' ');
            Named("weight", self.weight()).encode(out);
        }
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(limit) = self.limit() else {
            return f.write_str(self.as_str());
        };

        match self.weight() {
            1 => write!(f, "permit (limit {limit})"),
            weight => write!(f, "permit (weight {weight}, limit {limit})"),
        }
    }
}

/// Parses a number from 1 to `u32::MAX`.
fn parse_positive(field: &[u8]) -> Option<u32> {
    u32::try_from(parse_u64(field)?).ok().filter(|&n| n > 0)
}
