//! The log line for a possible deadlock.

use crate::locks::{Deadlock, DeadlockRow};
use crate::log_rate_limited;
use crate::record::Owner;
use crate::time::Time;

/// Bounds the length of the line. `inspect` and the admin page show the whole cycle.
const MAX_WAITS: usize = 8;

pub(super) fn log_deadlock(now: Time, deadlock: Deadlock<'_>) {
    let waits = deadlock.waits().take(MAX_WAITS);
    let cycle = waits.map(describe).collect::<Vec<_>>().join("; ");
    let clients = deadlock.waits().count();
    log_rate_limited!(now, warn, clients, cycle, "possible deadlock");
}

fn describe(wait: DeadlockRow<'_>) -> String {
    let client = |owner: &Owner| {
        let name = String::from_utf8_lossy(owner.name().encoded());
        format!("{name} at {}", owner.address())
    };
    format!(
        "{} waits for {}, blocked by {}",
        client(wait.waiter),
        String::from_utf8_lossy(&wait.key.encoded()),
        client(wait.blocker)
    )
}
