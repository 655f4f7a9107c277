//! Leases and waits. Values that do not fit are rejected by the parser, never rounded or clamped.

use crate::codec::{Encode, split_number};
use crate::limits::{TIME_MAX_MS, TIME_MIN_MS};
use bytes::BufMut;
use std::time::Duration;

/// A duration in milliseconds, encoded as seconds with up to three decimal places.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Millis(pub u64);

impl Millis {
    /// Converts to a [`Duration`].
    #[must_use]
    pub const fn duration(self) -> Duration {
        Duration::from_millis(self.0)
    }

    /// Converts to microseconds, saturating on overflow.
    #[must_use]
    pub const fn micros(self) -> u64 {
        self.0.saturating_mul(1000)
    }

    /// Rounds `duration` up to whole milliseconds, saturating on overflow.
    #[must_use]
    pub fn at_least(duration: Duration) -> Millis {
        Millis(u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX))
    }

    /// Parses seconds with up to three decimal places.
    pub(crate) fn parse(field: &[u8]) -> Option<Millis> {
        let digit = |byte| char::from(byte).to_digit(10).map(u64::from);

        let (seconds, fraction) = split_number(field)?;
        let millis = match *fraction {
            [] => 0,
            [b'.', a] => digit(a)? * 100,
            [b'.', a, b] => digit(a)? * 100 + digit(b)? * 10,
            [b'.', a, b, c] => digit(a)? * 100 + digit(b)? * 10 + digit(c)?,
            _ => return None,
        };

        seconds.checked_mul(1000)?.checked_add(millis).map(Millis)
    }

    /// Parses a duration that a person has written: seconds as in a request, or such a number with
    /// the unit `ms`, `s`, `m`, `h` or `d`. It may be zero.
    ///
    /// # Errors
    ///
    /// Returns the requirement that `text` violates.
    pub fn parse_with_unit(text: &str) -> Result<Millis, &'static str> {
        // `ms` precedes `s`, because the first suffix that matches is used.
        const UNITS: [(&str, u64); 5] = [
            ("ms", 1),
            ("s", 1000),
            ("m", 60_000),
            ("h", 3_600_000),
            ("d", 86_400_000),
        ];

        // A number without a unit is in seconds. `parse` reads any number as seconds, so it returns
        // thousandths of the unit.
        let (number, unit_millis) = UNITS
            .into_iter()
            .find_map(|(suffix, millis)| Some((text.strip_suffix(suffix)?, millis)))
            .unwrap_or((text, 1000));
        let Millis(thousandths) = Millis::parse(number.as_bytes()).ok_or(
            "must be a duration such as 0.5, 500ms, 30s, 5m, 2h or 1d, with at most three decimals",
        )?;

        // Thousandths of the unit times milliseconds per unit gives microseconds.
        let micros = thousandths.saturating_mul(unit_millis);
        if micros > TIME_MAX_MS * 1000 {
            return Err("must be at most 365 days");
        }
        if micros % 1000 != 0 {
            return Err("must be a whole number of milliseconds");
        }

        Ok(Millis(micros / 1000))
    }

    /// Parses a duration in the range that requests allow.
    pub(crate) fn parse_bounded(field: &[u8]) -> Option<Millis> {
        Millis::parse(field).filter(|millis| (TIME_MIN_MS..=TIME_MAX_MS).contains(&millis.0))
    }
}

impl Encode for Millis {
    fn encode(self, out: &mut impl BufMut) {
        (self.0 / 1000).encode(out);

        // Write the decimal places from left to right, and omit trailing zeros.
        let mut fraction = self.0 % 1000;
        if fraction != 0 {
            out.put_u8(b'.');
        }
        while fraction != 0 {
            out.put_u8(b'0' + (fraction / 100) as u8);
            fraction = fraction % 100 * 10;
        }
    }
}

/// How long an acquire request may stay in the queue.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Wait {
    /// `-`: do not wait.
    No,
    /// Wait at most this long.
    For(Millis),
    /// `0`: wait indefinitely.
    Forever,
}

impl Wait {
    pub(crate) fn parse(field: &[u8]) -> Option<Wait> {
        match field {
            b"-" => Some(Wait::No),
            b"0" => Some(Wait::Forever),
            _ => Millis::parse_bounded(field).map(Wait::For),
        }
    }
}

impl Encode for Wait {
    fn encode(self, out: &mut impl BufMut) {
        match self {
            Wait::No => out.put_u8(b'-'),
            Wait::For(millis) => millis.encode(out),
            Wait::Forever => out.put_u8(b'0'),
        }
    }
}
