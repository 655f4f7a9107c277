//! The durations that the tests expect. [`crate::durations`] explains each of them.
//!
//! They are repeated here, so that a test fails if the session's value changes by accident.

use super::{MS, Micros, SECOND};

pub(super) const RECONNECT_INTERVAL: Micros = 3 * SECOND;
pub(super) const MIN_RECONNECT_DELAY: Micros = 100 * MS;
pub(super) const SILENT_DIAL: Micros = SECOND;

pub(super) const PING_INTERVAL: Micros = 5 * SECOND;
pub(super) const BUSY_PING_INTERVAL: Micros = SECOND;
pub(super) const STALL_DELAY: Micros = SECOND;
pub(super) const SILENCE_TIMEOUT: Micros = 10 * SECOND;
pub(super) const MAX_SILENCE: Micros = 15 * SECOND;

pub(super) const BRIEF_WAIT: Micros = 200 * MS;
pub(super) const PROMPT_PING_TIMEOUT: Micros = 250 * MS;
pub(super) const TAKEOVER_SILENCE: Micros = 750 * MS;
pub(super) const DECLINE_TIMEOUT: Micros = 2 * SECOND;

pub(super) const SEARCH_ATTEMPT_DELAY: Micros = 250 * MS;

pub(super) const RELAY_DELAY: Micros = 500 * MS;
pub(super) const RELAY_DELAY_AFTER_DISCONNECT: Micros = 2 * SECOND;

pub(super) const BACKOFF_STEP: Micros = 20 * MS;
pub(super) const MAX_BACKOFF: Micros = 200 * MS;
pub(super) const REPLY_GRACE: Micros = SECOND;
pub(super) const RETRANSMIT_INTERVAL: Micros = 200 * MS;
pub(super) const RETRANSMIT_TIMEOUT: Micros = 5 * SECOND;
pub(super) const REPLAY_WINDOW: Micros = 3 * SECOND;
pub(super) const DECLINED_RENEW_DELAY: Micros = SECOND;
pub(super) const VERIFY_INTERVAL: Micros = SECOND;
pub(super) const CLOSE_TIMEOUT: Micros = SECOND;

pub(super) const WAIT_WARNING: Micros = 5 * SECOND;
pub(super) const HOLDER_CHECK_TIMEOUT: Micros = 5 * SECOND;
