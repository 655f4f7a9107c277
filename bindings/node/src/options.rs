//! The options of a call that returns a lock, as `lib/options.js` packs them.

use crate::convert::{Bytes, bytes_of, to_count, to_duration, to_optional_duration};
use crate::error::Result;
use fairlock::__internal::AcquireOptions;
use std::time::Duration;

/// A later deadline is clamped to this, so that it fits a `Duration`. The core still rejects it.
const MAX_DEADLINE_MS: f64 = 1e12;

/// Converts the result of `packOptions`, and the `value` option, which is not a number.
pub(crate) fn unpack_options(packed: &[f64], value: Option<Bytes<'_>>) -> Result<AcquireOptions> {
    let mut reader = Reader { rest: packed };

    // The fields are read in the order of `FIELDS` in `lib/options.js`.
    Ok(AcquireOptions {
        lease: reader.duration("leaseMs")?,
        wait: to_wait(reader.number())?,
        deadline: to_deadline(reader.number())?,
        keep_alive: reader.flag(),
        shared: reader.flag().unwrap_or_default(),
        limit: reader.count("limit")?,
        weight: reader.count("weight")?,
        min_hold: reader.duration("minHoldMs")?.unwrap_or_default(),
        release_after_disconnect: reader.duration("releaseAfterDisconnectMs")?,
        max_hold: reader.duration("maxHoldMs")?,
        log: reader.flag().unwrap_or_default(),
        value: value.map_or_else(Vec::new, |value| bytes_of(&value).to_vec()),
        ..AcquireOptions::default()
    })
}

/// Reads one option per call. Each takes two numbers: whether it is set, and its value.
struct Reader<'a> {
    rest: &'a [f64],
}

impl Reader<'_> {
    fn number(&mut self) -> Option<f64> {
        let (&[is_set, value], rest) = self.rest.split_first_chunk()?;
        self.rest = rest;
        (is_set != 0.0).then_some(value)
    }

    fn flag(&mut self) -> Option<bool> {
        self.number().map(|value| value != 0.0)
    }

    fn count(&mut self, name: &str) -> Result<Option<u32>> {
        self.number().map(|value| to_count(name, value)).transpose()
    }

    fn duration(&mut self, name: &str) -> Result<Option<Duration>> {
        to_optional_duration(name, self.number())
    }
}

fn to_wait(millis: Option<f64>) -> Result<Option<Duration>> {
    match millis {
        Some(f64::INFINITY) => Ok(Some(Duration::MAX)),
        _ => to_optional_duration("waitMs", millis),
    }
}

/// Converts the time until the deadline, which is negative if that has passed.
fn to_deadline(millis: Option<f64>) -> Result<Option<Duration>> {
    match millis {
        None | Some(f64::INFINITY) => Ok(None),
        Some(millis) => to_duration("deadline", millis.clamp(0.0, MAX_DEADLINE_MS)).map(Some),
    }
}
