//! Decides whether to keep polling the sockets instead of sleeping.
//!
//! Waking a core costs more than a request, so polling speeds up a sequential client. It wastes
//! CPU if nothing arrives or the client needs the same core. The `auto` mode therefore starts only
//! after a burst of requests, and backs off exponentially when polls miss. Times are microseconds.

use super::settings::BusyPoll;
use fairlock_engine::time::Time;

/// How long `auto` polls after each request.
const AUTO_WINDOW: u64 = 150;
/// A burst is this many reads, each within [`BURST_GAP`] of the previous one.
const BURST_LENGTH: u32 = 32;
const BURST_GAP: u64 = 200;
/// A hit earns one credit. Polling stops when a miss cannot be paid for.
const INITIAL_CREDIT: u32 = 8;
const MAX_CREDIT: u32 = 32;
const MISS_COST: u32 = 4;
/// An empty poll that takes this long was preempted, so another thread needs the core.
const PREEMPTED: u64 = 300;
const MIN_BACKOFF: u64 = 10_000;
const MAX_BACKOFF: u64 = 2_000_000;
const HITS_TO_RESET_BACKOFF: u64 = 2000;

#[derive(Debug, Default)]
pub(super) struct BusyPoller {
    setting: BusyPoll,
    last_read: u64,
    last_poll: u64,
    polling: bool,
    burst: u32,
    /// `None` while waiting for a burst.
    credit: Option<u32>,
    hits: u64,
    backoff: u64,
    disabled_until: u64,
}

impl BusyPoller {
    pub(super) fn new(setting: BusyPoll) -> Self {
        Self {
            setting,
            ..Self::default()
        }
    }

    /// Records whether the last poll read anything, and returns whether to poll again.
    pub(super) fn should_poll(&mut self, Time(now): Time, read: bool) -> bool {
        let idle = now.saturating_sub(self.last_read);
        self.polling = match self.setting {
            BusyPoll::Off | BusyPoll::Micros(0) => false,
            BusyPoll::Micros(window) => read || idle < window.into(),
            BusyPoll::Auto if read => self.on_read(now, idle),
            BusyPoll::Auto => self.polling && self.on_empty_poll(now, idle),
        };
        self.last_poll = now;
        if read {
            self.last_read = now;
        }
        self.polling
    }

    fn on_read(&mut self, now: u64, idle: u64) -> bool {
        self.burst = if idle < BURST_GAP {
            self.burst.saturating_add(1)
        } else {
            0
        };
        match self.credit {
            Some(credit) if self.polling => {
                self.credit = Some(MAX_CREDIT.min(credit + 1));
                self.hits += 1;
            }
            None if self.burst >= BURST_LENGTH && now >= self.disabled_until => {
                self.credit = Some(INITIAL_CREDIT);
                self.hits = 0;
            }
            _ => {}
        }
        self.credit.is_some()
    }

    fn on_empty_poll(&mut self, now: u64, idle: u64) -> bool {
        if idle <= AUTO_WINDOW {
            return true;
        }
        let preempted = now.saturating_sub(self.last_poll) > PREEMPTED;
        self.credit = self
            .credit
            .filter(|_| !preempted)
            .and_then(|credit| credit.checked_sub(MISS_COST));
        if self.credit.is_none() {
            self.backoff = match self.hits {
                HITS_TO_RESET_BACKOFF.. => MIN_BACKOFF,
                _ => (self.backoff * 2).clamp(MIN_BACKOFF, MAX_BACKOFF),
            };
            self.disabled_until = now + self.backoff;
            self.burst = 0;
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a function that advances the time and then reports a poll.
    fn poller(setting: BusyPoll) -> impl FnMut(u64, bool) -> bool {
        let (mut poller, mut now) = (BusyPoller::new(setting), 1_000_000);
        move |elapsed, read| {
            now += elapsed;
            poller.should_poll(Time(now), read)
        }
    }

    #[test]
    fn auto_needs_a_burst() {
        let mut poll = poller(BusyPoll::Auto);
        assert!(!(0..1000).any(|_| poll(BURST_GAP, true)));
        assert!((0..BURST_LENGTH).any(|_| poll(50, true)));
    }

    #[test]
    fn misses_back_off() {
        let mut poll = poller(BusyPoll::Auto);
        let mut previous = 0;
        for _ in 0..5 {
            let reads = (0..100_000).position(|_| poll(100, true)).unwrap();
            assert!(reads > previous);
            previous = reads;
            assert!((0..3).any(|_| !poll(AUTO_WINDOW + 1, false) && !poll(1, true)));
        }
    }

    #[test]
    fn survives_a_miss_but_not_preemption() {
        let mut poll = poller(BusyPoll::Auto);
        assert!((0..100).any(|_| poll(50, true)));
        assert!(poll(AUTO_WINDOW, false));
        assert!(!poll(1, false));
        assert!(poll(1_000_000, true));
        assert!(!poll(PREEMPTED + 1, false));
        assert!(!poll(1, true));
    }

    #[test]
    fn fixed_settings() {
        let mut poll = poller(BusyPoll::Micros(20));
        assert!(poll(1, true) && poll(19, false) && !poll(1, false));
        let mut poll = poller(BusyPoll::Off);
        assert!(!(0..100).any(|_| poll(1, true)));
    }
}
