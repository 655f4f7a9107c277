//! Logs when grants stop and resume being protected by standbys (Clustering 5).

use crate::time::Time;
use fairlock_protocol::Millis;

/// The least time between two reports that protection has resumed. It bounds the log of a node
/// whose standby meets the deadline only now and then.
const RESUME_INTERVAL: Millis = Millis(10_000);

/// Writes one line when protection ends, and one when it resumes.
#[derive(Default)]
pub(crate) struct ProtectionLog {
    /// Whether the last line was the warning.
    has_warned: bool,
    next_resume: Time,
}

impl ProtectionLog {
    /// Records a grant or renewal that is being sent, and whether enough standbys have it.
    pub(crate) fn record(&mut self, now: Time, is_protected: bool) {
        if !is_protected && !self.has_warned {
            self.has_warned = true;
            tracing::warn!("too few standbys acknowledged, granting anyway");
        } else if is_protected && self.has_warned && now >= self.next_resume {
            self.has_warned = false;
            self.next_resume = now.after(RESUME_INTERVAL);
            tracing::info!("standbys acknowledge grants again");
        }
    }
}
