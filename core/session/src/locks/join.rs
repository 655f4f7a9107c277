//! Combines the results of a call that needs several operations, such as releasing a lock set.

use crate::error::Error;
use crate::io::{CallId, CallOutcome};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

type CallResult = Result<CallOutcome, Error>;

/// The calls that have been split into parts, and have not completed yet.
#[derive(Default)]
pub(crate) struct Joins {
    /// The application's call for each unfinished part.
    parents: BTreeMap<CallId, CallId>,
    joins: BTreeMap<CallId, Join>,
}

/// The parts of one call, and the results of those that have completed.
struct Join {
    parts: Vec<CallId>,
    results: Vec<CallResult>,
}

impl Joins {
    pub(crate) fn insert(&mut self, call: CallId, parts: Vec<CallId>) {
        self.parents.extend(parts.iter().map(|part| (*part, call)));
        let results = Vec::new();
        self.joins.insert(call, Join { parts, results });
    }

    /// Returns the parts of `call`, or the call itself if it has none.
    pub(crate) fn parts(&self, call: CallId) -> Vec<CallId> {
        self.joins
            .get(&call)
            .map_or_else(|| vec![call], |join| join.parts.clone())
    }

    /// Records a result, and returns the application's call that it completes, if any.
    ///
    /// The result of a joined call is the first error, or else `Stale` if any part returned that.
    /// Of several evictions, the one whose grant can last longest decides.
    pub(crate) fn complete(
        &mut self,
        call: CallId,
        result: CallResult,
    ) -> Option<(CallId, CallResult)> {
        let Some(parent) = self.parents.remove(&call) else {
            return Some((call, result));
        };

        let join = self.joins.get_mut(&parent)?;
        join.results.push(result);
        if join.results.len() < join.parts.len() {
            return None;
        }

        let join = self.joins.remove(&parent)?;
        let worst = join.results.into_iter().min_by_key(precedence)?;
        Some((parent, worst))
    }
}

/// Ranks the result of a part. The lowest becomes the result of the whole call.
fn precedence(result: &CallResult) -> (u8, Reverse<Option<Duration>>) {
    match result {
        Err(_) => (0, Reverse(None)),
        Ok(CallOutcome::Stale) => (1, Reverse(None)),
        Ok(CallOutcome::Evicted(remaining)) => (2, Reverse(*remaining)),
        Ok(_) => (2, Reverse(None)),
    }
}
