//! Postpones expiry after the process was paused, until the input that arrived in the meantime has
//! been read. A renewal that reached the socket in time then still counts.

use crate::time::Time;
use fairlock_protocol::Millis;

/// A deadline that is missed by more than this indicates a pause.
const THRESHOLD: Millis = Millis(500);
/// Bounds the postponement under continuous load.
const MAX_ROUNDS: u32 = 1000;

#[derive(Default)]
pub(super) struct ExpiryDelay {
    /// When timers last ran. A backlog of expired timers is not another pause.
    last_run: Time,
    rounds_left: u32,
    /// The progress counter at the end of the previous round.
    progress: Option<u64>,
}

impl ExpiryDelay {
    pub(super) fn is_catching_up(&self) -> bool {
        self.rounds_left > 0
    }

    /// Returns whether the timer that was due at `deadline` may run now.
    pub(super) fn allows_expiry(&mut self, now: Time, deadline: Time) -> bool {
        if deadline != Time::IMMEDIATELY && deadline.max(self.last_run).after(THRESHOLD) < now {
            self.rounds_left = MAX_ROUNDS;
            self.progress = None;
        }
        self.last_run = now;
        !self.is_catching_up()
    }

    /// Ends a round of reading the sockets. The node has caught up once `progress` stops changing.
    pub(super) fn end_round(&mut self, progress: u64) {
        if self.progress.replace(progress) == Some(progress) {
            self.rounds_left = 0;
        }
        self.rounds_left = self.rounds_left.saturating_sub(1);
    }
}
