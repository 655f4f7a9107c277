//! Makes several calls in one round trip.

use fairlock::{Call, Error};
use std::sync::mpsc;

/// Submits all of `calls`, and then waits for them. Returns their results in the same order.
pub(super) fn pipeline<T: Send + 'static>(
    calls: impl IntoIterator<Item = Call<T>>,
) -> Vec<Result<T, Error>> {
    let (sender, receiver) = mpsc::channel();
    for (index, call) in calls.into_iter().enumerate() {
        let sender = sender.clone();
        call.submit(move |result| {
            let _ = sender.send((index, result));
        });
    }
    drop(sender);

    let mut results = Vec::from_iter(receiver);
    results.sort_unstable_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}
