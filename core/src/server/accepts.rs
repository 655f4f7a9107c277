//! The recent results of the listener's accepts, which show whether the port works (Raft mode 16).

use fairlock_engine::time::Time;
use fairlock_protocol::Millis;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// A shortage of descriptors is a fault once no accept has succeeded for this long.
const SHORTAGE_LIMIT: Millis = Millis(1000);
/// This many accepts without an empty queue are a flood. It is below the smallest usual limit of
/// the kernel's queue, which is 128, so the queue does not overflow unnoticed.
const FLOOD_ACCEPTS: u32 = 64;
/// How long a flood counts after its last accept. This outlasts the reports of the dials that it
/// has caused to fail.
const FLOOD_MEMORY: Millis = Millis(4000);

/// Written by the listener, and read by the Raft thread.
#[derive(Default)]
pub(super) struct AcceptHistory(Mutex<State>);

#[derive(Default)]
struct State {
    /// Since when every accept has failed for lack of a descriptor.
    short_since: Option<Time>,
    /// The number of accepts since the queue was last empty.
    streak: u32,
    flooded_until: Time,
}

impl AcceptHistory {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn record_accept(&self, now: Time) {
        let mut state = self.state();
        state.short_since = None;
        state.streak = state.streak.saturating_add(1);
        if state.streak >= FLOOD_ACCEPTS {
            state.flooded_until = now.after(FLOOD_MEMORY);
        }
    }

    /// Records that no connection is waiting.
    pub(super) fn record_empty_queue(&self) {
        let mut state = self.state();
        state.short_since = None;
        state.streak = 0;
    }

    /// Records an accept that has failed because the process cannot open a socket.
    pub(super) fn record_shortage(&self, now: Time) {
        self.state().short_since.get_or_insert(now);
    }
}

#[cfg_attr(not(feature = "raft"), allow(dead_code))]
impl AcceptHistory {
    pub(super) fn is_out_of_descriptors(&self, now: Time) -> bool {
        let since = self.state().short_since;
        since.is_some_and(|since| now >= since.after(SHORTAGE_LIMIT))
    }

    pub(super) fn is_flooded(&self, now: Time) -> bool {
        now < self.state().flooded_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Time {
        Time(0).after(Millis(millis))
    }

    #[test]
    fn only_an_unbroken_shortage_is_a_fault() {
        let history = AcceptHistory::default();

        // An accept between two failures starts the time again.
        history.record_shortage(at(0));
        history.record_accept(at(900));
        history.record_shortage(at(1000));
        history.record_shortage(at(1900));
        assert!(!history.is_out_of_descriptors(at(1999)));
        assert!(history.is_out_of_descriptors(at(2000)));

        // The fault also ends if the waiting clients have given up meanwhile.
        history.record_empty_queue();
        assert!(!history.is_out_of_descriptors(at(2000)));
    }

    #[test]
    fn flood_needs_a_long_queue_and_outlasts_it() {
        let history = AcceptHistory::default();

        // Any number of connections is no flood while the node keeps up.
        for _ in 0..2 * FLOOD_ACCEPTS {
            history.record_accept(at(0));
            history.record_empty_queue();
        }
        assert!(!history.is_flooded(at(0)));

        for _ in 0..FLOOD_ACCEPTS {
            history.record_accept(at(0));
        }
        history.record_empty_queue();
        assert!(history.is_flooded(at(3999)));
        assert!(!history.is_flooded(at(4000)));
    }
}
