//! Checks a history of client calls for mutual exclusion, token order, fencing, fairness and
//! timeouts.
//!
//! A crash can lose unreplicated grants, and a partition can cause a split brain. Anomalies that
//! these explain are tolerated within a [`FaultWindow`], and counted.

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashSet};
use std::fmt;

/// Nanoseconds on the monotonic clock, comparable across processes.
pub type Timestamp = u64;

/// Returns the current time.
#[must_use]
pub fn now() -> Timestamp {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec as u64 * SECOND + now.tv_nsec as u64
}

/// A second in nanoseconds.
pub const SECOND: u64 = 1_000_000_000;
const MILLISECOND: u64 = 1_000_000;
/// How late a timeout may be on a loaded machine.
const SLACK: u64 = 8 * SECOND;
/// How long TCP retransmission may delay a `stale` reply or a notification after a split brain.
const REPLY_DELAY: u64 = 3 * SECOND;

/// An acquire call and, if it succeeded, the release or loss of the lock.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Attempt {
    /// The ID of the client. The server receives a client's requests for a key in call order.
    pub client: u64,
    /// The key.
    pub key: String,
    /// The mode.
    #[serde(default)]
    pub mode: Mode,
    /// The wait limit: 0 is unlimited, and `None` is a try-acquire.
    pub wait_ms: Option<u64>,
    /// When the call started.
    pub invoked: Timestamp,
    /// When the request had been submitted, if known.
    pub sent: Option<Timestamp>,
    /// When the call returned.
    pub returned: Timestamp,
    /// The result.
    pub outcome: Outcome,
    /// The release, if any.
    pub release: Option<Release>,
    /// When and why the lock was lost.
    pub lost: Option<(Timestamp, String)>,
    /// The lease, unless it outlasts the test.
    pub lease: Option<Lease>,
    /// The value to which the holder incremented the key's fenced counter.
    pub wrote: Option<u64>,
}

/// The mode of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// An exclusive lock.
    #[default]
    Exclusive,
    /// A shared lock.
    Shared,
    /// Permits of a semaphore.
    Permit {
        /// The number of permits.
        weight: u32,
        /// The limit of the request.
        limit: u32,
    },
}

impl Mode {
    fn permits(self) -> Option<(u32, u32)> {
        match self {
            Mode::Permit { weight, limit } => Some((weight, limit)),
            Mode::Exclusive | Mode::Shared => None,
        }
    }
}

/// A lease as its holder observed it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Lease {
    /// The duration in nanoseconds.
    pub duration: u64,
    /// Until when the client could rely on the lock, given its last renewal.
    pub valid_until: Timestamp,
}

/// The result of an acquire call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The lock was granted with this token.
    Granted(u64),
    /// The wait timed out, or a try-acquire found the key held.
    NotAcquired,
    /// The call failed.
    Failed(String),
}

/// A release call.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Release {
    /// When it was called.
    pub invoked: Timestamp,
    /// When it returned.
    pub returned: Timestamp,
    /// Whether the lock was still held, or the error.
    pub outcome: Result<bool, String>,
}

impl Attempt {
    fn is_compatible(&self, holders: &[&Attempt]) -> bool {
        let Some((weight, limit)) = self.mode.permits() else {
            let is_reader = |attempt: &Attempt| attempt.mode == Mode::Shared;
            return (holders.iter()).all(|holder| is_reader(holder) && is_reader(self));
        };
        // Permits that were held before this call were counted against its limit. Overlapping calls
        // can be admitted in any order, and the last one counted all the others.
        let (mut earlier, mut all, mut highest) = (weight, weight, limit);
        for holder in holders {
            let Some((weight, limit)) = holder.mode.permits() else {
                return false;
            };
            all += weight;
            if holder.returned < self.invoked {
                earlier += weight;
            } else {
                highest = highest.max(limit);
            }
        }
        earlier <= limit && all <= highest
    }

    /// Starts the record of a call for an exclusive lock.
    #[must_use]
    pub fn start(client: u64, key: &str, wait_ms: Option<u64>) -> Attempt {
        let invoked = now();
        Attempt {
            client,
            key: key.to_owned(),
            mode: Mode::Exclusive,
            wait_ms,
            invoked,
            sent: None,
            returned: invoked,
            outcome: Outcome::NotAcquired,
            release: None,
            lost: None,
            lease: None,
            wrote: None,
        }
    }

    /// Records that the call has returned.
    pub fn complete(&mut self, outcome: Outcome) {
        self.returned = now();
        self.outcome = outcome;
    }

    /// Calls `release` and records the result.
    pub fn release_with(&mut self, release: impl FnOnce() -> Result<bool, fairlock::Error>) {
        let invoked = now();
        let outcome = release().map_err(|error| format!("{error:?}"));
        self.release = Some(Release {
            invoked,
            returned: now(),
            outcome,
        });
    }

    /// Returns the token, if the lock was granted.
    #[must_use]
    pub fn token(&self) -> Option<u64> {
        match self.outcome {
            Outcome::Granted(token) => Some(token),
            Outcome::NotAcquired | Outcome::Failed(_) => None,
        }
    }

    /// Returns when the client stopped considering itself the holder.
    fn held_until(&self) -> Timestamp {
        let released = self.release.as_ref().map(|release| release.invoked);
        let lost = self.lost.as_ref().map(|(at, _)| *at);
        released
            .into_iter()
            .chain(lost)
            .chain(self.lease.map(|lease| lease.valid_until))
            .min()
            .unwrap_or(Timestamp::MAX)
    }
}

/// A period in which a fault may cause anomalies.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct FaultWindow {
    /// The start, inclusive.
    pub from: Timestamp,
    /// The end, inclusive.
    pub to: Timestamp,
    /// Whether two nodes may have been active.
    pub split_brain: bool,
    /// Whether grants and renewals made in this period may have been lost.
    pub data_loss: bool,
    /// Whether clients may have been without service, so that calls fail and leases expire.
    pub outage: bool,
}

impl FaultWindow {
    /// The window around a crash or pause, which may lose unreplicated grants.
    #[must_use]
    pub fn crash(at: Timestamp) -> FaultWindow {
        FaultWindow {
            from: at - SECOND,
            to: at + 4 * SECOND,
            data_loss: true,
            ..FaultWindow::default()
        }
    }

    /// The window of a partition, during which two nodes may be active.
    #[must_use]
    pub fn partition(from: Timestamp, to: Timestamp) -> FaultWindow {
        FaultWindow {
            from: from - SECOND,
            to,
            split_brain: true,
            ..FaultWindow::default()
        }
    }

    /// The window of a fault that affects only availability.
    #[must_use]
    pub fn outage(from: Timestamp, to: Timestamp) -> FaultWindow {
        FaultWindow {
            from,
            to,
            outage: true,
            ..FaultWindow::default()
        }
    }

    /// Returns a window that tolerates no overlapping hold, token regression or lost lock.
    #[must_use]
    pub fn strict(self) -> FaultWindow {
        FaultWindow {
            split_brain: false,
            data_loss: false,
            ..self
        }
    }
}

/// The result of checking a history.
#[derive(Debug, Default)]
pub struct Report {
    /// The number of acquire calls.
    pub calls: usize,
    /// The number that were granted.
    pub grants: usize,
    /// The number that timed out or found the key held.
    pub not_acquired: usize,
    /// The number of anomalies within fault windows, by kind.
    pub tolerated: BTreeMap<&'static str, usize>,
    /// The anomalies that no fault explains.
    pub violations: Vec<String>,
    /// The longest time between two grants, in nanoseconds.
    pub longest_gap: u64,
}

impl Report {
    /// Panics if there are violations or fewer than `min_grants` grants.
    #[track_caller]
    pub fn assert_valid(&self, min_grants: usize) {
        println!("{self}");
        let violations = &self.violations[..self.violations.len().min(20)];
        assert!(
            violations.is_empty(),
            "{} violations, including\n{}",
            self.violations.len(),
            violations.join("\n")
        );
        assert!(self.grants >= min_grants, "only {} grants", self.grants);
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} calls, {} grants, {} not acquired; longest gap {} ms; tolerated: {:?}",
            self.calls,
            self.grants,
            self.not_acquired,
            self.longest_gap / MILLISECOND,
            self.tolerated
        )
    }
}

/// Checks a history.
#[must_use]
pub fn check(history: &[Attempt], windows: &[FaultWindow]) -> Report {
    let mut checker = Checker {
        windows,
        report: Report {
            calls: history.len(),
            ..Report::default()
        },
    };
    checker.check_calls(history);
    checker.check_unique_tokens(history);
    checker.check_token_order(history);
    let mut keys: BTreeMap<&str, Vec<&Attempt>> = BTreeMap::new();
    for attempt in history.iter().filter(|attempt| attempt.token().is_some()) {
        keys.entry(&attempt.key).or_default().push(attempt);
    }
    for grants in keys.values_mut() {
        checker.check_exclusion(grants);
        checker.check_counter(grants);
        checker.check_fifo(grants);
    }
    let mut times: Vec<Timestamp> = history
        .iter()
        .filter(|attempt| attempt.token().is_some())
        .map(|attempt| attempt.returned)
        .collect();
    times.sort_unstable();
    let gaps = times.windows(2).map(|pair| pair[1] - pair[0]);
    checker.report.longest_gap = gaps.max().unwrap_or(0);
    checker.report
}

/// Returns whether an outage can cause an error. A set fails if an earlier key's lease expires.
fn is_unavailable(error: &str) -> bool {
    ["ConnectionFailed", "ReleaseUnconfirmed", "LockLost"]
        .iter()
        .any(|kind| error.contains(kind))
}

/// Returns the time by which both `attempt` and another call had requested its key.
fn contended_since(attempt: &Attempt, history: &[Attempt]) -> Option<Timestamp> {
    history
        .iter()
        .filter(|other| other.key == attempt.key && other.outcome != attempt.outcome)
        .map(|other| other.invoked.max(attempt.invoked))
        .min()
}

struct Checker<'a> {
    windows: &'a [FaultWindow],
    report: Report,
}

impl Checker<'_> {
    fn violation(&mut self, rule: &'static str, tolerated: bool, text: impl FnOnce() -> String) {
        if tolerated {
            *self.report.tolerated.entry(rule).or_default() += 1;
        } else {
            self.report.violations.push(format!("{rule}: {}", text()));
        }
    }

    fn near_fault(&self, times: &[Timestamp]) -> bool {
        times
            .iter()
            .any(|at| self.during(*at, *at).next().is_some())
    }

    fn during(&self, from: Timestamp, to: Timestamp) -> impl Iterator<Item = &FaultWindow> {
        self.windows
            .iter()
            .filter(move |window| window.from <= to && from <= window.to)
    }

    fn split_brain(&self, from: Timestamp, to: Timestamp) -> bool {
        self.during(from, to).any(|window| window.split_brain)
    }

    fn outage(&self, from: Timestamp, to: Timestamp) -> bool {
        self.during(from, to).any(|window| window.outage)
    }

    /// Returns whether only a failed node may have known of a grant, or of the renewals without
    /// which it expired on the other side of a split brain.
    fn may_be_lost(&self, grant: &Attempt) -> bool {
        let renewals_lost = grant.lease.is_some_and(|lease| {
            let (expiry, end) = (grant.invoked + lease.duration, grant.held_until());
            expiry <= end
                && self
                    .during(expiry, end)
                    .any(|window| window.data_loss && window.split_brain)
        });
        renewals_lost
            || self
                .during(grant.invoked, grant.returned)
                .any(|window| window.data_loss)
    }

    /// Checks the rules that apply to each call in isolation.
    fn check_calls(&mut self, history: &[Attempt]) {
        for attempt in history {
            let took = attempt.returned - attempt.invoked;
            match &attempt.outcome {
                Outcome::Granted(_) => self.report.grants += 1,
                Outcome::NotAcquired => self.report.not_acquired += 1,
                // A short wait can end before the client reaches a new active node (Clients 6).
                Outcome::Failed(text)
                    if text.contains("ConnectionFailed")
                        && matches!(attempt.wait_ms, Some(wait @ 1..=20) if took >= wait * MILLISECOND) =>
                {
                    self.report.not_acquired += 1;
                }
                // A set lost one key while it waited for the next.
                Outcome::Failed(text) if text.contains("Taken") => {
                    self.check_loss("lock lost", attempt, attempt.invoked, attempt.returned);
                }
                Outcome::Failed(text) => {
                    // A try-acquire does not wait for a failover.
                    let tolerated = (attempt.wait_ms.is_none()
                        && self.near_fault(&[attempt.invoked, attempt.returned]))
                        || (is_unavailable(text) && self.outage(attempt.invoked, attempt.returned));
                    self.violation("acquire failed", tolerated, || {
                        format!("{text}: {attempt:?}")
                    });
                }
            }
            if let Some(wait) = attempt.wait_ms.filter(|wait| *wait > 0) {
                let wait = wait * MILLISECOND;
                if attempt.outcome == Outcome::NotAcquired && took < wait {
                    self.violation("early timeout", false, || format!("{attempt:?}"));
                }
                if took > wait + SECOND + SLACK {
                    self.violation("late timeout", false, || format!("{attempt:?}"));
                }
            }
            self.check_release(attempt, history);
        }
    }

    fn check_release(&mut self, attempt: &Attempt, history: &[Attempt]) {
        if let Some((at, _)) = attempt.lost {
            self.check_loss("lock lost", attempt, at - REPLY_DELAY, at);
        }
        let Some(release) = &attempt.release else {
            return;
        };
        let (from, to) = (release.invoked, release.returned);
        match &release.outcome {
            Ok(true) => {}
            Ok(false) if attempt.lost.is_some() => {}
            Ok(false) => {
                // The holder may release an outranked grant before the notification arrives
                // (Clustering 19). A merge can only outrank a grant whose key is contended.
                let earliest_loss = contended_since(attempt, history)
                    .map_or(from, |since| since.clamp(from - REPLY_DELAY, from));
                self.check_loss("stale release", attempt, earliest_loss, to);
            }
            Err(text) => {
                let tolerated = is_unavailable(text) && self.outage(from, to);
                self.violation("release failed", tolerated, || {
                    format!("{text}: {attempt:?}")
                });
            }
        }
    }

    /// Checks a lock that was found to be gone between `from` and `to`.
    fn check_loss(
        &mut self,
        rule: &'static str,
        attempt: &Attempt,
        from: Timestamp,
        to: Timestamp,
    ) {
        let (rule, tolerated) = match attempt.lease {
            Some(lease) if lease.valid_until <= to => (
                "lease expired",
                self.outage(lease.valid_until - lease.duration, to),
            ),
            _ => (
                rule,
                self.may_be_lost(attempt) || self.split_brain(from, to),
            ),
        };
        self.violation(rule, tolerated, || format!("{attempt:?}"));
    }

    fn check_unique_tokens(&mut self, history: &[Attempt]) {
        let mut seen = HashSet::new();
        for attempt in history {
            if attempt.token().is_some_and(|token| !seen.insert(token)) {
                self.violation("duplicate token", false, || format!("{attempt:?}"));
            }
        }
    }

    /// The clients that consider themselves holders at the same time have compatible modes.
    fn check_exclusion(&mut self, grants: &mut [&Attempt]) {
        grants.sort_by_key(|attempt| attempt.returned);
        let mut holders: Vec<&Attempt> = Vec::new();
        // A paused client can receive a grant whose lease has already ended.
        for next in grants
            .iter()
            .filter(|grant| grant.held_until() > grant.returned)
        {
            holders.retain(|holder| holder.held_until() > next.returned);
            if !next.is_compatible(&holders) {
                // Only the loss of the earlier of two grants explains the later one.
                let mut known = holders.clone();
                known.retain(|holder| {
                    let delayed = next.token() < holder.token() && self.may_be_lost(next);
                    !delayed && !self.may_be_lost(holder)
                });
                let tolerated =
                    next.is_compatible(&known) || self.split_brain(next.invoked, next.returned);
                self.violation("overlapping holders", tolerated, || {
                    format!("{holders:?}\n  and {next:?}")
                });
            }
            holders.push(next);
        }
    }

    /// No two increments of a fenced counter write the same value.
    fn check_counter(&mut self, grants: &[&Attempt]) {
        let mut seen = HashSet::new();
        for grant in grants {
            if grant.wrote.is_some_and(|value| !seen.insert(value)) {
                self.violation("lost update", false, || format!("{grant:?}"));
            }
        }
    }

    /// A call that starts after a grant of any key has returned gets a greater token.
    fn check_token_order(&mut self, history: &[Attempt]) {
        let mut grants: Vec<&Attempt> = history
            .iter()
            .filter(|attempt| attempt.token().is_some())
            .collect();
        grants.sort_by_key(|attempt| attempt.invoked);
        let mut returned: Vec<&Attempt> = grants.to_vec();
        returned.sort_by_key(|attempt| attempt.returned);
        let mut earlier = returned.into_iter().peekable();
        let mut highest: Option<&Attempt> = None;
        for attempt in grants.iter() {
            while let Some(before) = earlier.next_if(|before| before.returned < attempt.invoked) {
                if highest.is_none_or(|highest| highest.token() < before.token()) {
                    highest = Some(before);
                }
            }
            if let Some(before) = highest.filter(|before| before.token() > attempt.token()) {
                let tolerated = self.split_brain(attempt.invoked, attempt.returned);
                self.violation("token regression", tolerated, || {
                    format!("{before:?}\n  before {attempt:?}")
                });
            }
        }
    }

    /// One client's requests for a key are granted in submission order.
    fn check_fifo(&mut self, grants: &mut [&Attempt]) {
        let mut clients: BTreeMap<u64, Vec<&Attempt>> = BTreeMap::new();
        for attempt in grants.iter().filter(|attempt| attempt.sent.is_some()) {
            clients.entry(attempt.client).or_default().push(attempt);
        }
        for queue in clients.values_mut() {
            queue.sort_by_key(|attempt| attempt.invoked);
            for pair in queue.windows(2) {
                let (first, second) = (pair[0], pair[1]);
                let follows = first.sent.is_some_and(|sent| sent <= second.invoked);
                if follows && first.token() > second.token() {
                    let tolerated = self.near_fault(&[first.invoked, second.invoked])
                        || self.outage(first.invoked, second.returned);
                    self.violation("FIFO violation", tolerated, || {
                        format!("{first:?}\n  after {second:?}")
                    });
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Timestamp = 100 * SECOND;

    fn grant(key: &str, token: u64, invoked: u64, returned: u64, released: u64) -> Attempt {
        Attempt {
            invoked: START + invoked,
            sent: Some(START + invoked),
            returned: START + returned,
            outcome: Outcome::Granted(token),
            release: Some(Release {
                invoked: START + released,
                returned: START + released + 1,
                outcome: Ok(true),
            }),
            ..Attempt::start(1, key, Some(0))
        }
    }

    fn violated_rules(history: &[Attempt], windows: &[FaultWindow]) -> Vec<String> {
        let report = check(history, windows);
        let rule = |text: &String| text.split(':').next().unwrap_or_default().to_owned();
        report.violations.iter().map(rule).collect()
    }

    #[test]
    fn accepts_valid_history() {
        let history = [
            grant("a", 1, 0, 1, 2),
            grant("a", 2, 1, 3, 4),
            grant("b", 3, 0, 9, 10),
        ];
        let report = check(&history, &[]);
        assert_eq!(report.violations, Vec::<String>::new());
        assert_eq!((report.calls, report.grants, report.longest_gap), (3, 3, 6));
    }

    #[test]
    fn detects_each_violation() {
        let good = grant("a", 1, 0, 1, 2);
        let with = |change: &dyn Fn(&mut Attempt)| {
            let mut attempt = good.clone();
            change(&mut attempt);
            attempt
        };
        let cases: [(&str, Vec<Attempt>); 11] = [
            (
                "duplicate token",
                vec![good.clone(), grant("b", 1, 3, 4, 5)],
            ),
            (
                "overlapping holders",
                vec![grant("a", 1, 0, 1, 5), grant("a", 2, 0, 3, 6)],
            ),
            (
                "token regression",
                vec![grant("a", 2, 0, 1, 2), {
                    let mut later = grant("a", 1, 3, 4, 5);
                    later.client = 2;
                    later
                }],
            ),
            (
                "FIFO violation",
                vec![grant("a", 2, 0, 7, 8), grant("a", 1, 1, 5, 6)],
            ),
            (
                "acquire failed",
                vec![with(&|attempt| {
                    attempt.outcome = Outcome::Failed("x".into())
                })],
            ),
            (
                "acquire failed",
                vec![with(&|attempt| {
                    attempt.wait_ms = None;
                    attempt.outcome = Outcome::Failed("x".into());
                })],
            ),
            (
                "early timeout",
                vec![with(&|attempt| {
                    attempt.wait_ms = Some(1);
                    attempt.outcome = Outcome::NotAcquired;
                })],
            ),
            (
                "late timeout",
                vec![with(&|attempt| {
                    attempt.wait_ms = Some(1);
                    attempt.returned += 2 * SECOND + SLACK;
                })],
            ),
            (
                "lock lost",
                vec![with(&|attempt| {
                    attempt.lost = Some((START + 2, "taken".into()))
                })],
            ),
            (
                "stale release",
                vec![with(&|attempt| {
                    attempt.release.as_mut().expect("released").outcome = Ok(false);
                })],
            ),
            (
                "release failed",
                vec![with(&|attempt| {
                    attempt.release.as_mut().expect("released").outcome = Err("x".into());
                })],
            ),
        ];
        for (rule, history) in cases {
            assert_eq!(violated_rules(&history, &[]), [rule]);
        }
    }

    #[test]
    fn tolerates_only_expected_anomalies() {
        let two = [grant("a", 1, 0, 1, 5), grant("a", 2, 0, 3, 6)];
        assert_eq!(violated_rules(&two, &[FaultWindow::crash(START)]), [""; 0]);
        let far = FaultWindow::crash(START + 2 * SECOND);
        assert_eq!(violated_rules(&two, &[far]), ["overlapping holders"]);
        let regression = [grant("a", 2, 0, 1, 2), {
            let mut later = grant("a", 1, 3, 4, 5);
            later.client = 2;
            later
        }];
        assert_eq!(
            violated_rules(&regression, &[FaultWindow::crash(START)]),
            ["token regression"]
        );
        assert_eq!(
            violated_rules(&regression, &[FaultWindow::partition(START, START + 9)]),
            [""; 0]
        );
    }

    fn any_fault(from: u64, to: u64) -> FaultWindow {
        FaultWindow {
            split_brain: true,
            data_loss: true,
            ..FaultWindow::outage(START + from, START + to)
        }
    }

    #[test]
    fn checks_modes() {
        use Mode::{Exclusive, Permit, Shared};
        let overlaps = |modes: &[Mode]| {
            let hold = |(&mode, token)| Attempt {
                mode,
                ..grant("a", token, 0, token, 9)
            };
            let history: Vec<_> = modes.iter().zip(1..).map(hold).collect();
            violated_rules(&history, &[]).len()
        };
        assert_eq!(overlaps(&[Shared; 3]), 0);
        assert_eq!(overlaps(&[Shared, Exclusive]), 1);
        assert_eq!(overlaps(&[Exclusive, Shared]), 1);
        let permits = |weight, limit| Permit { weight, limit };
        assert_eq!(overlaps(&[permits(1, 2); 2]), 0);
        assert_eq!(overlaps(&[permits(1, 2); 3]), 1);
        assert_eq!(overlaps(&[permits(2, 3); 2]), 1);
        assert_eq!(overlaps(&[permits(1, 2), Shared]), 1);
        assert_eq!(overlaps(&[permits(2, 3), permits(1, 2)]), 0);

        // The lower limit cannot have been admitted first if it was requested after the grant.
        let held = |mode, token, invoked| Attempt {
            mode,
            ..grant("a", token, invoked, invoked + 1, 9)
        };
        let history = [held(permits(2, 3), 1, 0), held(permits(1, 2), 2, 2)];
        assert_eq!(violated_rules(&history, &[]).len(), 1);
    }

    #[test]
    fn no_fault_excuses_broken_fencing() {
        let history = [grant("a", 1, 0, 1, 2), grant("a", 1, 3, 4, 5)];
        let history = history.map(|grant| Attempt {
            wrote: Some(1),
            ..grant
        });
        assert_eq!(
            violated_rules(&history, &[any_fault(0, 9)]),
            ["duplicate token", "lost update"]
        );
    }

    #[test]
    fn strict_window_excuses_no_split_brain() {
        let mut history = [
            grant("a", 2, 0, 1, 8),
            grant("a", 3, 2, 3, 8),
            grant("b", 1, 4, 5, 6),
        ];
        history[0].lost = Some((START + 7, "taken".into()));
        assert_eq!(violated_rules(&history, &[any_fault(0, 9)]), [""; 0]);
        assert_eq!(
            violated_rules(&history, &[any_fault(0, 9).strict()]),
            ["lock lost", "token regression", "overlapping holders"]
        );
    }

    #[test]
    fn grants_survive_merge_and_later_crash() {
        let mut history = [grant("a", 1, 0, 1, 9), grant("a", 2, 5, 6, 7)];
        history[0].release.as_mut().expect("released").outcome = Ok(false);
        let healed = FaultWindow::partition(START, START + 4);
        let crash = FaultWindow::crash(START + SECOND + 4);
        for window in [healed, crash] {
            assert_eq!(
                violated_rules(&history, &[window]),
                ["stale release", "overlapping holders"]
            );
        }
    }

    #[test]
    fn release_may_find_lock_outranked() {
        let healed = [FaultWindow::partition(START, START + 4)];
        let stale = |released| {
            let mut attempt = grant("a", 1, 0, 1, released);
            attempt.release.as_mut().expect("released").outcome = Ok(false);
            attempt
        };
        let rival = |key| grant(key, 2, 2, 3, 8);
        assert_eq!(violated_rules(&[stale(9), rival("a")], &healed), [""; 0]);
        let (uncontended, late) = ([stale(9), rival("b")], [stale(5 + REPLY_DELAY), rival("a")]);
        assert_eq!(violated_rules(&uncontended, &healed), ["stale release"]);
        assert_eq!(violated_rules(&late, &healed), ["stale release"]);
    }

    #[test]
    fn hold_ends_with_lease() {
        let paused = |valid_until| {
            let mut history = [grant("a", 1, 0, 1, 9), grant("a", 2, 2, 6, 7)];
            history[0].lease = Some(Lease {
                duration: 5,
                valid_until: START + valid_until,
            });
            history[0].lost = Some((START + 9, "expired".into()));
            history
        };
        let outage = [FaultWindow::outage(START + 2, START + 8)];
        assert_eq!(violated_rules(&paused(5), &outage), [""; 0]);
        assert_eq!(violated_rules(&paused(5), &[]), ["lease expired"]);
        assert_eq!(violated_rules(&paused(7), &outage), ["overlapping holders"]);
    }
}
