//! Postpones expiry after the process was paused, until the input that arrived in the meantime has
//! been read. A renewal that reached the socket in time then still counts.
//!
//! During this *catch-up*, the node keeps requesting an immediate timeout. A *round* lasts from one
//! such timeout to the next, and the driver reads its sockets in between. The catch-up ends when a
//! whole round finds no more input, or after [`MAX_DELAY`].

use crate::time::Time;
use fairlock_protocol::Millis;

/// A deadline that is missed by more than this indicates a pause.
const THRESHOLD: Millis = Millis(500);
/// Bounds the postponement under continuous load.
const MAX_DELAY: Millis = Millis(100);

/// The reading of input after a pause.
struct CatchUp {
    /// When expiry resumes even if input keeps arriving.
    ends_by: Time,
    /// The progress counter at the end of the previous round.
    progress: Option<u64>,
}

/// Detects a pause of the process, and decides when expiry may resume.
#[derive(Default)]
pub(super) struct ExpiryDelay {
    /// When the timers were last checked. Timers can also be overdue because there are too many for
    /// one step, so a missed deadline indicates a pause only if this time is long past too.
    last_check: Time,
    catch_up: Option<CatchUp>,
}

impl ExpiryDelay {
    pub(super) fn is_catching_up(&self) -> bool {
        self.catch_up.is_some()
    }

    /// Records a check of the timers, of which the earliest is due at `deadline`, and starts a
    /// catch-up if the process was paused. Returns whether timers may run, which they may unless a
    /// catch-up is in progress.
    pub(super) fn check_timers(&mut self, now: Time, deadline: Time) -> bool {
        let was_paused = deadline.max(self.last_check).after(THRESHOLD) < now;
        if was_paused && self.catch_up.is_none() {
            self.catch_up = Some(CatchUp {
                ends_by: now.after(MAX_DELAY),
                progress: None,
            });
        }

        self.last_check = now;
        !self.is_catching_up()
    }

    /// Ends a round. `progress` is a counter that changes whenever the node processes input, so the
    /// node has caught up once it stays the same for a round.
    pub(super) fn end_round(&mut self, now: Time, progress: u64) {
        self.last_check = now;
        let Some(catch_up) = &mut self.catch_up else {
            return;
        };

        // The first round may have polled the sockets before the pause, so it never suffices.
        let previous = catch_up.progress.replace(progress);
        if previous.is_some_and(|previous| previous == progress || catch_up.ends_by <= now) {
            self.catch_up = None;
        }
    }
}
