//! Selects the seeds of randomized tests.
//!
//! This is separate from `tests/support`, so that the tests of the sans-I/O crates build without
//! its dependencies.

use std::ops::Range;

/// Returns `default`, unless `FAIRLOCK_SEED` selects other seeds: `FIRST..END` selects that range,
/// and `FIRST` selects as many seeds as `default` has.
#[must_use]
pub fn seeds(default: Range<u64>) -> Range<u64> {
    let Ok(text) = std::env::var("FAIRLOCK_SEED") else {
        return default;
    };

    parse(&text, default.end - default.start)
        .filter(|seeds| !seeds.is_empty())
        .unwrap_or_else(|| panic!("FAIRLOCK_SEED must be FIRST or FIRST..END, not {text:?}"))
}

fn parse(text: &str, count: u64) -> Option<Range<u64>> {
    if let Some((first, end)) = text.split_once("..") {
        return Some(first.parse().ok()?..end.parse().ok()?);
    }

    let first: u64 = text.parse().ok()?;
    Some(first..first.checked_add(count)?)
}
