//! Checks a history of client calls for mutual exclusion, token order, fencing, fairness and
//! timeouts.
//!
//! Under faults, three rules apply:
//!
//! 1. Every lost lock has a *witness*: a fault or a competing grant that explains the loss.
//! 2. Every overlap of incompatible holders ends within [`RECOVERY`] of the repair.
//! 3. A holder may work until it releases its lock or its lease ends, even after a loss.
//!
//! `tests/processes/README.md` lists the witnesses, and the anomalies that each fault excuses.
//! Citations such as "Clustering 20" refer to the rules of `docs/semantics.md`.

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
/// How late a timeout may be. This is a margin for loaded machines, not a guarantee.
const SLACK: u64 = 8 * SECOND;
/// How long the effects of a fault may outlast its repair (Clustering 20).
pub const RECOVERY: u64 = 10 * SECOND;
/// How long before a fault its window starts. Replication is asynchronous, so a fault can lose
/// earlier grants. The value is a margin, not a guarantee.
pub const BEFORE_FAULT: u64 = SECOND;
/// How long the window of a crash lasts after it: a margin of four default failure timeouts.
const AFTER_CRASH: u64 = 4 * SECOND;
/// How long a client still waits for the server's reply at the end of its wait (Clients 6).
const REPLY_GRACE: u64 = SECOND;
/// The longest wait that counts as short, in milliseconds. A short wait can end while the client
/// is still moving to another node.
pub(crate) const SHORT_WAIT_MS: u64 = 20;

// From high to low, a token consists of a term, a node and a counter (Fencing tokens 1).
const TERM_SHIFT: u32 = 32;
const NODE_SHIFT: u32 = 28;
const NODE_MASK: u64 = 0xf;

/// The reason of a loss that the server reported.
const TAKEN: &str = "taken";

/// An acquire call and, if it succeeded, the release or loss of the lock.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Attempt {
    /// The ID of the client. The server receives a client's requests for a key in call order.
    pub client: u64,
    /// The requested key. A lock set has one `Attempt` for each key, all with the same `invoked`.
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
    /// The loss, if the client reported one.
    pub lost: Option<Loss>,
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

/// The loss of a lock.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Loss {
    /// When the application noticed it.
    pub at: Timestamp,
    /// The name of the client's [`LostReason`](fairlock::LostReason).
    pub reason: String,
}

/// A lease as its holder observed it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Lease {
    /// The duration in nanoseconds.
    pub duration: u64,
    /// Until when the client could rely on the lock, given its last renewal.
    pub valid_until: Timestamp,
    /// When the client last reported the lock as held.
    pub last_held: Timestamp,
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

    /// Records a loss when it is first seen.
    pub fn record_loss(&mut self, reason: Option<fairlock::LostReason>) {
        if self.lost.is_none() {
            self.lost = reason.map(|reason| Loss {
                at: now(),
                reason: reason.as_str().to_owned(),
            });
        }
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

    /// Returns the term of the grant.
    fn term(&self) -> Option<u64> {
        self.token().map(|token| token >> TERM_SHIFT)
    }

    /// Returns the node that made the grant, in priority mode.
    fn node(&self) -> Option<usize> {
        self.token()
            .map(|token| ((token >> NODE_SHIFT) & NODE_MASK) as usize)
    }

    /// Returns whether this call may hold its key together with `holders`.
    fn is_compatible(&self, holders: &[&Attempt]) -> bool {
        match self.mode {
            Mode::Exclusive => holders.is_empty(),
            Mode::Shared => holders.iter().all(|holder| holder.mode == Mode::Shared),
            Mode::Permit { weight, limit } => self.permits_fit(weight, limit, holders),
        }
    }

    /// Returns whether a semaphore can have admitted both this call and `holders`.
    ///
    /// Permits that were held before this call were counted against its limit. Overlapping calls
    /// can be admitted in any order, and the last one counted all the others.
    fn permits_fit(&self, own_weight: u32, own_limit: u32, holders: &[&Attempt]) -> bool {
        let mut earlier_weight = 0;
        let mut overlapping_weight = 0;
        let mut highest_limit = own_limit;
        for holder in holders {
            let Mode::Permit { weight, limit } = holder.mode else {
                return false;
            };
            if holder.returned < self.invoked {
                earlier_weight += weight;
            } else {
                overlapping_weight += weight;
                highest_limit = highest_limit.max(limit);
            }
        }

        own_weight + earlier_weight <= own_limit
            && own_weight + earlier_weight + overlapping_weight <= highest_limit
    }

    /// Returns when the application learned that the lock was lost.
    fn lost_at(&self) -> Option<Timestamp> {
        match (&self.lost, &self.release, &self.outcome) {
            (Some(loss), _, _) => Some(loss.at),
            (_, Some(release), _) if release.outcome == Ok(false) => Some(release.returned),
            // A set lost one key while it waited for the next.
            (_, _, Outcome::Failed(text)) if text.contains("Taken") => Some(self.returned),
            _ => None,
        }
    }

    /// Returns when the application stopped working. A reported loss does not stop it.
    fn works_until(&self) -> Timestamp {
        let released = self.release.as_ref().map(|release| release.invoked);
        let expired = self.lease.map(|lease| lease.valid_until);
        released
            .into_iter()
            .chain(expired)
            .min()
            .unwrap_or(Timestamp::MAX)
    }

    /// Returns whether the client is known to have considered itself a holder after `time`.
    fn is_held_after(&self, time: Timestamp) -> bool {
        match self.lease {
            Some(lease) => lease.last_held > time,
            None => self.lost.is_none() && self.works_until() > time,
        }
    }
}

/// What a fault may have done to a client. Raft mode has only outages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Effect {
    /// The client had no service.
    Outage,
    /// Several nodes were active. That alone only affects the order of tokens.
    SplitBrain,
    /// The client had to leave this node, or any if `None`, and the next one lacked its grants.
    LeftNode(Option<usize>),
    /// From this time, the client had to change sides in a split brain. The new side lacked its
    /// grants and its renewals.
    ChangedSides(Timestamp),
}

/// The period of an [`Effect`].
#[derive(Clone, Copy, Debug, Serialize)]
pub struct FaultWindow {
    /// The effect.
    pub effect: Effect,
    /// The affected client, or `None` for all.
    pub client: Option<u64>,
    /// The start, inclusive.
    pub from: Timestamp,
    /// The end, inclusive.
    pub to: Timestamp,
    /// When all nodes and clients could connect again.
    pub repaired: Timestamp,
}

impl FaultWindow {
    /// A window that affects all clients, and ends with the repair.
    #[must_use]
    pub fn new(effect: Effect, from: Timestamp, to: Timestamp) -> FaultWindow {
        FaultWindow {
            effect,
            client: None,
            from,
            to,
            repaired: to,
        }
    }

    /// The window around a node's crash or pause, which may lose its unreplicated grants.
    #[must_use]
    pub fn crash(node: usize, at: Timestamp) -> FaultWindow {
        FaultWindow::new(
            Effect::LeftNode(Some(node)),
            at - BEFORE_FAULT,
            at + AFTER_CRASH,
        )
    }

    /// The windows of a partition in which clients may move between active nodes.
    #[must_use]
    pub fn partition(from: Timestamp, to: Timestamp) -> [FaultWindow; 2] {
        [Effect::SplitBrain, Effect::LeftNode(None)]
            .map(|effect| FaultWindow::new(effect, from - BEFORE_FAULT, to))
    }

    fn overlaps(&self, from: Timestamp, to: Timestamp) -> bool {
        self.from <= to && from <= self.to
    }

    fn moves_client(&self) -> bool {
        matches!(self.effect, Effect::LeftNode(_) | Effect::ChangedSides(_))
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
    /// The number of anomalies that faults explain, by kind, and of losses by witness.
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
        /// One fault can cause very many violations, so the message shows only the first ones.
        const MAX_SHOWN: usize = 20;

        println!("{self}");
        let violations = &self.violations[..self.violations.len().min(MAX_SHOWN)];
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
    let grants: Vec<&Attempt> = history
        .iter()
        .filter(|call| call.token().is_some())
        .collect();
    let not_acquired = history
        .iter()
        .filter(|call| call.outcome == Outcome::NotAcquired);
    let mut checker = Checker {
        history,
        windows,
        divisions: Division::find(history, windows),
        report: Report {
            calls: history.len(),
            grants: grants.len(),
            not_acquired: not_acquired.count(),
            longest_gap: longest_gap(&grants),
            ..Report::default()
        },
    };

    // Check the rules that apply across keys.
    checker.check_calls();
    checker.check_unique_tokens(&grants);
    checker.check_token_order(&grants);

    // Check the grants of each key, in the order of their arrival.
    let mut keys: BTreeMap<&str, Vec<&Attempt>> = BTreeMap::new();
    for &grant in &grants {
        keys.entry(&grant.key).or_default().push(grant);
    }
    for grants in keys.values_mut() {
        grants.sort_by_key(|grant| grant.returned);
        checker.check_exclusion(grants);
        checker.check_counter(grants);
        checker.check_fifo(grants);
    }

    checker.report
}

/// Returns the longest time in which no grant arrived.
fn longest_gap(grants: &[&Attempt]) -> u64 {
    let mut times: Vec<Timestamp> = grants.iter().map(|grant| grant.returned).collect();
    times.sort_unstable();

    let gaps = times.windows(2).map(|pair| pair[1] - pair[0]);
    gaps.max().unwrap_or(0)
}

/// Returns whether an outage can cause an error. A set fails if an earlier key's lease expires.
fn is_unavailable(error: &str) -> bool {
    ["ConnectionFailed", "ReleaseUnconfirmed", "LockLost"]
        .iter()
        .any(|kind| error.contains(kind))
}

/// A split brain in which clients had a reason to use different nodes.
struct Division {
    window: FaultWindow,
    /// The term that followed. A merge starts one above those of both sides (Clustering 13).
    next_term: Option<u64>,
}

impl Division {
    /// Returns the split brains during which some client had to leave its node.
    fn find(history: &[Attempt], windows: &[FaultWindow]) -> Vec<Division> {
        let mut divisions = Vec::new();
        for &window in windows {
            let divides = |other: &FaultWindow| {
                other.moves_client() && other.overlaps(window.from, window.to)
            };
            if window.effect == Effect::SplitBrain && windows.iter().any(divides) {
                let later = history.iter().filter(|call| call.invoked > window.to);
                let next_term = later.filter_map(Attempt::term).min();
                divisions.push(Division { window, next_term });
            }
        }
        divisions
    }

    /// Returns whether one side made this grant: it arrived by `time`, or its term predates the
    /// merge. If no grant followed the division, only the time of arrival counts.
    fn made(&self, grant: &Attempt, time: Timestamp) -> bool {
        self.window.overlaps(grant.invoked, grant.returned)
            && (grant.returned <= time || grant.term() < self.next_term)
    }
}

struct Checker<'a> {
    history: &'a [Attempt],
    windows: &'a [FaultWindow],
    divisions: Vec<Division>,
    report: Report,
}

impl Checker<'_> {
    /// Counts an anomaly that a fault explains.
    fn tolerate(&mut self, kind: &'static str) {
        *self.report.tolerated.entry(kind).or_default() += 1;
    }

    /// Reports an anomaly that no fault explains.
    fn violation(&mut self, kind: &str, details: String) {
        self.report.violations.push(format!("{kind}: {details}"));
    }

    /// Returns the windows that affected a client between two times.
    fn during(
        &self,
        client: u64,
        from: Timestamp,
        to: Timestamp,
    ) -> impl Iterator<Item = &FaultWindow> {
        self.windows.iter().filter(move |window| {
            window.client.is_none_or(|id| id == client) && window.overlaps(from, to)
        })
    }

    fn during_call(&self, call: &Attempt) -> impl Iterator<Item = &FaultWindow> {
        self.during(call.client, call.invoked, call.returned)
    }

    /// Returns how long a client may have been without service between two times.
    fn outage(&self, client: u64, from: Timestamp, to: Timestamp) -> u64 {
        self.during(client, from, to)
            .filter(|window| window.effect == Effect::Outage)
            .map(|window| window.to.min(to) - window.from.max(from))
            .sum()
    }

    /// Returns what explains the loss of a lock, which its application noticed at `lost`.
    fn witness(&self, loser: &Attempt, lost: Timestamp) -> Option<&'static str> {
        // A renewal is due after a third of the lease, and too late after seven eighths. It takes
        // an outage of over half the lease to cover the time in between.
        let starved = loser.lease.is_some_and(|lease| {
            let renewed = lease.valid_until - lease.duration;
            lease.valid_until <= lost
                && self.outage(loser.client, renewed, lost) >= lease.duration / 2
        });

        // The client detects an expiry by itself, so only a lack of service can explain one.
        let lost_by_client = loser.lost.as_ref().is_some_and(|loss| loss.reason != TAKEN);

        if starved {
            Some("lost without service")
        } else if lost_by_client {
            None
        } else if self.has_rival(loser, lost) {
            Some("lost to a rival")
        } else if self.left_behind(loser) {
            Some("lost with its node")
        } else if self.has_unused_rival(loser, lost) {
            Some("lost to an unused grant")
        } else {
            None
        }
    }

    /// Returns whether a client had to leave the only nodes that had a grant or its renewals.
    fn left_behind(&self, grant: &Attempt) -> bool {
        let end = grant
            .release
            .as_ref()
            .map_or(grant.returned, |release| release.returned);

        self.during(grant.client, grant.invoked, end).any(|window| {
            // A grant from before the window was replicated in time.
            let is_recent = window.from <= grant.returned;
            match window.effect {
                Effect::LeftNode(None) => is_recent,
                Effect::LeftNode(Some(left)) => {
                    is_recent && grant.node().is_none_or(|own| own == left)
                }
                Effect::ChangedSides(at) => {
                    // As in `witness`, it takes half the lease to miss a renewal.
                    let needed_renewal =
                        |lease: Lease| window.from + lease.duration / 2 <= window.to;
                    at <= end && (is_recent || grant.lease.is_some_and(needed_renewal))
                }
                Effect::Outage | Effect::SplitBrain => false,
            }
        })
    }

    /// Returns the other calls that had requested a lost lock's key during a division, each with
    /// that division. Only divisions between the acquire and the loss count.
    fn contenders(
        &self,
        loser: &Attempt,
        lost: Timestamp,
    ) -> impl Iterator<Item = (&Division, &Attempt)> {
        self.divisions
            .iter()
            .filter(move |division| division.window.overlaps(loser.invoked, lost))
            .flat_map(|division| self.history.iter().map(move |call| (division, call)))
            .filter(move |(division, call)| {
                call.key == loser.key
                    && call.invoked <= lost
                    && !std::ptr::eq(*call, loser)
                    && division.window.overlaps(call.invoked, call.returned)
            })
    }

    /// Returns whether applications received grants that outrank a lock (Clustering 19).
    fn has_rival(&self, loser: &Attempt, lost: Timestamp) -> bool {
        let ended_before_acquire =
            |release: &Release| release.outcome == Ok(true) && release.returned < loser.invoked;

        // A call without a grant is no rival, because `None` is less than any token.
        let rivals: Vec<&Attempt> = self
            .contenders(loser, lost)
            .filter(|(division, call)| call.token() > loser.token() && division.made(call, lost))
            .map(|(_, call)| call)
            .filter(|call| !call.release.as_ref().is_some_and(ended_before_acquire))
            .collect();

        !loser.is_compatible(&rivals)
    }

    /// Returns whether another client of the key changed sides. The node that knew that it had
    /// released or abandoned a grant may then be missing from the merge.
    fn has_unused_rival(&self, loser: &Attempt, lost: Timestamp) -> bool {
        self.contenders(loser, lost)
            .flat_map(|(_, call)| self.during_call(call))
            .any(|window| matches!(window.effect, Effect::ChangedSides(at) if at <= lost))
    }

    /// Checks the rules that apply to each call in isolation.
    fn check_calls(&mut self) {
        for attempt in self.history {
            self.check_outcome(attempt);
            self.check_timeout(attempt);
            self.check_release(attempt);
            self.check_loss(attempt);
        }
    }

    /// An acquire fails only because of a fault.
    fn check_outcome(&mut self, attempt: &Attempt) {
        let Outcome::Failed(error) = &attempt.outcome else {
            return;
        };
        if attempt.lost_at().is_some() {
            // `check_loss` covers this failure.
            return;
        }

        if self.excuses_failure(attempt, error) {
            self.tolerate("acquire failed");
        } else {
            self.violation("acquire failed", format!("{error}: {attempt:?}"));
        }
    }

    /// Returns whether an acquire was allowed to fail with `error`.
    fn excuses_failure(&self, attempt: &Attempt, error: &str) -> bool {
        // Tries and short waits can end before the client reaches a new active node (Clients 6).
        let took = attempt.returned - attempt.invoked;
        let gave_up = match attempt.wait_ms {
            None => self.during_call(attempt).next().is_some(),
            Some(wait_ms @ 1..=SHORT_WAIT_MS) => took >= wait_ms * MILLISECOND,
            Some(_) => false,
        };

        let outage = self.outage(attempt.client, attempt.invoked, attempt.returned);
        (gave_up && error.contains("ConnectionFailed")) || (outage > 0 && is_unavailable(error))
    }

    /// A limited wait does not time out before its limit, and does not last much longer.
    fn check_timeout(&mut self, attempt: &Attempt) {
        let Some(wait_ms @ 1..) = attempt.wait_ms else {
            return;
        };
        let wait = wait_ms * MILLISECOND;
        let took = attempt.returned - attempt.invoked;

        if attempt.outcome == Outcome::NotAcquired && took < wait {
            self.violation("early timeout", format!("{attempt:?}"));
        }
        if took > wait + REPLY_GRACE + SLACK {
            self.violation("late timeout", format!("{attempt:?}"));
        }
    }

    /// A release fails only during an outage.
    fn check_release(&mut self, attempt: &Attempt) {
        let Some(release) = &attempt.release else {
            return;
        };
        let Err(error) = &release.outcome else {
            return;
        };

        let outage = self.outage(attempt.client, release.invoked, release.returned);
        if outage > 0 && is_unavailable(error) {
            self.tolerate("release failed");
        } else {
            self.violation("release failed", format!("{error}: {attempt:?}"));
        }
    }

    /// Every lost lock has a witness.
    fn check_loss(&mut self, attempt: &Attempt) {
        let Some(lost) = attempt.lost_at() else {
            return;
        };

        // A set has an entry for each key, and is lost with any of them.
        let witness = self
            .history
            .iter()
            .filter(|entry| entry.client == attempt.client && entry.invoked == attempt.invoked)
            .find_map(|entry| self.witness(entry, lost));

        match witness {
            Some(witness) => self.tolerate(witness),
            None => self.violation("loss without a witness", format!("{attempt:?}")),
        }
    }

    /// No two grants have the same token, whatever the faults.
    fn check_unique_tokens(&mut self, grants: &[&Attempt]) {
        let mut seen = HashSet::new();
        for grant in grants {
            if seen.contains(&grant.token()) {
                self.violation("duplicate token", format!("{grant:?}"));
            }
            seen.insert(grant.token());
        }
    }

    /// The applications that work at the same time have compatible modes. `grants` are those of
    /// one key, in the order of their arrival.
    fn check_exclusion(&mut self, grants: &[&Attempt]) {
        let mut holders: Vec<&Attempt> = Vec::new();
        for &next in grants {
            // A paused client can receive a grant whose lease has already ended.
            if next.works_until() <= next.returned {
                continue;
            }

            holders.retain(|holder| holder.works_until() > next.returned);
            if !next.is_compatible(&holders) {
                self.check_overlap(next, &holders);
            }
            holders.push(next);
        }
    }

    /// An overlap of `next` with incompatible `holders` needs a fault, and ends after the repair.
    fn check_overlap(&mut self, next: &Attempt, holders: &[&Attempt]) {
        let details = || format!("{holders:?}\n  and {next:?}");
        if !self.excuses_overlap(next, holders) {
            self.violation("overlapping holders", details());
            return;
        }

        self.tolerate("overlapping holders");
        if self.outlasts_recovery(next, holders) {
            self.violation("lasting overlap", details());
        }
    }

    /// Returns whether a fault may have hidden the incompatible grants from each other's nodes.
    fn excuses_overlap(&self, next: &Attempt, holders: &[&Attempt]) -> bool {
        // Only the loss of the earlier of two grants explains the later one. `next` arrived last,
        // but a lower token shows that it may have been granted first.
        let mut known = holders.to_vec();
        known.retain(|holder| {
            let next_was_lost = next.token() < holder.token() && self.left_behind(next);
            !next_was_lost && !self.left_behind(holder)
        });

        let made_next = |division: &Division| division.made(next, division.window.to);
        next.is_compatible(&known) || self.divisions.iter().any(made_next)
    }

    /// Returns whether the clients of an overlap still held their locks long after the repair.
    fn outlasts_recovery(&self, next: &Attempt, holders: &[&Attempt]) -> bool {
        let causes = self
            .windows
            .iter()
            .filter(|window| window.from <= next.returned);
        let repaired = causes.map(|window| window.repaired).max().unwrap_or(0);
        let deadline = next.returned.max(repaired + RECOVERY);

        let mut holders = holders.to_vec();
        holders.retain(|holder| holder.is_held_after(deadline));
        next.is_held_after(deadline) && !next.is_compatible(&holders)
    }

    /// No two increments of a fenced counter write the same value.
    fn check_counter(&mut self, grants: &[&Attempt]) {
        let mut seen = HashSet::new();
        for grant in grants {
            let Some(value) = grant.wrote else {
                continue;
            };
            if seen.contains(&value) {
                self.violation("lost update", format!("{grant:?}"));
            }
            seen.insert(value);
        }
    }

    /// A call that starts after a grant of any key has returned gets a greater token.
    fn check_token_order(&mut self, grants: &[&Attempt]) {
        let mut by_start = grants.to_vec();
        by_start.sort_by_key(|grant| grant.invoked);
        let mut by_arrival = by_start.clone();
        by_arrival.sort_by_key(|grant| grant.returned);

        let mut pending = by_arrival.as_slice();
        let mut highest: Option<&Attempt> = None;
        for attempt in by_start {
            // Find the highest token that had arrived when this call started.
            let arrived = pending.partition_point(|grant| grant.returned < attempt.invoked);
            for &grant in &pending[..arrived] {
                if highest.is_none_or(|highest| highest.token() < grant.token()) {
                    highest = Some(grant);
                }
            }
            pending = &pending[arrived..];

            let Some(before) = highest.filter(|before| before.token() > attempt.token()) else {
                continue;
            };
            let in_split_brain = self
                .during_call(attempt)
                .any(|window| window.effect == Effect::SplitBrain);
            if in_split_brain {
                self.tolerate("token regression");
            } else {
                self.violation(
                    "token regression",
                    format!("{before:?}\n  before {attempt:?}"),
                );
            }
        }
    }

    /// One client's requests for a key are granted in submission order.
    fn check_fifo(&mut self, grants: &[&Attempt]) {
        let mut clients: BTreeMap<u64, Vec<&Attempt>> = BTreeMap::new();
        for attempt in grants.iter().filter(|attempt| attempt.sent.is_some()) {
            clients.entry(attempt.client).or_default().push(attempt);
        }

        for queue in clients.values_mut() {
            queue.sort_by_key(|attempt| attempt.invoked);
            for pair in queue.windows(2) {
                self.check_fifo_pair(pair[0], pair[1]);
            }
        }
    }

    /// Checks two consecutive requests. Only a fault between them or an outage may reorder them.
    fn check_fifo_pair(&mut self, first: &Attempt, second: &Attempt) {
        let follows = first.sent.is_some_and(|sent| sent <= second.invoked);
        if !follows || first.token() <= second.token() {
            return;
        }

        let faults = self
            .during(first.client, first.invoked, second.invoked)
            .count();
        let outage = self.outage(first.client, first.invoked, second.returned);
        if faults > 0 || outage > 0 {
            self.tolerate("FIFO violation");
        } else {
            self.violation("FIFO violation", format!("{first:?}\n  after {second:?}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The origin of the tests' times. It leaves room for windows that start earlier.
    const START: Timestamp = 100 * SECOND;
    /// Nanoseconds after `START`, by which every acquire has returned in the tests that use this.
    const AFTER_ALL_CALLS: u64 = 9;
    const NO_WITNESS: &str = "loss without a witness";
    const OVERLAP: &str = "overlapping holders";
    const VALID: [&str; 0] = [];
    /// The lease of every `hold`.
    const LEASE: u64 = 15 * SECOND;

    /// The term and the node of a grant.
    struct Origin {
        term: u64,
        node: u64,
    }

    /// The node that is active at first.
    const FIRST_SIDE: Origin = Origin { term: 1, node: 0 };
    /// The node that takes over during a split brain.
    const SECOND_SIDE: Origin = Origin { term: 2, node: 1 };
    /// The first node, after the merge.
    const MERGED: Origin = Origin { term: 3, node: 0 };

    /// A grant to client 1 and its release. The times are in nanoseconds after `START`.
    fn grant(key: &str, token: u64, [invoked, returned, released]: [u64; 3]) -> Attempt {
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

    /// Returns `attempt` as a call of client 2.
    fn by_other_client(attempt: Attempt) -> Attempt {
        Attempt {
            client: 2,
            ..attempt
        }
    }

    fn violated_rules(history: &[Attempt], windows: &[FaultWindow]) -> Vec<String> {
        let report = check(history, windows);
        let rule = |text: &String| text.split(':').next().unwrap_or_default().to_owned();
        report.violations.iter().map(rule).collect()
    }

    /// A window for all clients. Its times are in seconds after `START`.
    fn window(effect: Effect, from: u64, to: u64) -> FaultWindow {
        FaultWindow::new(effect, at(from), at(to))
    }

    fn at(second: u64) -> Timestamp {
        START + second * SECOND
    }

    /// A hold of the key `a`, with a renewed `LEASE`. Its times are in seconds after `START`.
    fn hold(client: u64, origin: Origin, [invoked, returned, released]: [u64; 3]) -> Attempt {
        // The time of the grant serves as the token's counter.
        let token = (origin.term << TERM_SHIFT) | (origin.node << NODE_SHIFT) | returned;
        let times = [invoked, returned, released].map(|second| second * SECOND);
        Attempt {
            client,
            lease: Some(Lease {
                duration: LEASE,
                valid_until: at(released + 1),
                last_held: at(released),
            }),
            ..grant("a", token, times)
        }
    }

    /// Makes the client of `hold` learn at `second` that it has lost the lock.
    fn lose(mut hold: Attempt, reason: &str, second: u64) -> Attempt {
        hold.lost = Some(Loss {
            at: at(second),
            reason: reason.into(),
        });

        let lease = hold.lease.as_mut().expect("a lease");
        lease.last_held = at(second);
        // Every other reason means that the lease has ended.
        if reason != TAKEN {
            lease.valid_until = at(second);
        }
        hold
    }

    /// A split brain and an outage from second 10 to 20, in which client 2 cannot reach node 0.
    fn division() -> Vec<FaultWindow> {
        let mut left = window(Effect::LeftNode(Some(0)), 10, 20);
        left.client = Some(2);
        vec![
            window(Effect::SplitBrain, 10, 20),
            window(Effect::Outage, 10, 20),
            left,
        ]
    }

    /// Asserts that the history is valid, and that `witness` explains a loss in it.
    #[track_caller]
    fn assert_witness(history: &[Attempt], windows: &[FaultWindow], witness: &str) {
        let report = check(history, windows);
        report.assert_valid(1);
        assert!(report.tolerated.contains_key(witness), "{report}");
    }

    #[test]
    fn accepts_valid_history() {
        let history = [
            grant("a", 1, [0, 1, 2]),
            grant("a", 2, [1, 3, 4]),
            grant("b", 3, [0, 9, 10]),
        ];

        let report = check(&history, &[]);
        assert_eq!(report.violations, Vec::<String>::new());
        assert_eq!(report.calls, 3);
        assert_eq!(report.grants, 3);
        // The grants returned at 1, 3 and 9.
        assert_eq!(report.longest_gap, 6);
    }

    #[test]
    fn detects_each_violation_that_needs_no_fault() {
        let rules = |history: &[Attempt]| violated_rules(history, &[]);
        let valid = grant("a", 1, [0, 1, 2]);

        // Two grants have the same token, even though their keys differ.
        let same_token = [valid.clone(), grant("b", 1, [3, 4, 5])];
        assert_eq!(rules(&same_token), ["duplicate token"]);

        // The second grant arrives at 3, but the first is released only at 5.
        let held_together = [grant("a", 1, [0, 1, 5]), grant("a", 2, [0, 3, 6])];
        assert_eq!(rules(&held_together), [OVERLAP]);

        // A later call gets a lower token. With one client, that would also violate FIFO order.
        let later_is_lower = [
            grant("a", 2, [0, 1, 2]),
            by_other_client(grant("a", 1, [3, 4, 5])),
        ];
        assert_eq!(rules(&later_is_lower), ["token regression"]);

        // A client's second request overtakes its first, which is still waiting.
        let overtaken = [grant("a", 2, [0, 7, 8]), grant("a", 1, [1, 5, 6])];
        assert_eq!(rules(&overtaken), ["FIFO violation"]);

        // Two successive holders write the same value.
        let successive = [valid.clone(), grant("a", 2, [3, 4, 5])];
        let same_value = successive.map(|grant| Attempt {
            wrote: Some(1),
            ..grant
        });
        assert_eq!(rules(&same_value), ["lost update"]);

        // An unlimited wait or a try-acquire fails.
        for wait_ms in [Some(0), None] {
            let mut failed = valid.clone();
            failed.wait_ms = wait_ms;
            failed.outcome = Outcome::Failed("x".into());
            assert_eq!(rules(&[failed]), ["acquire failed"]);
        }

        // A wait of 1 ms times out after 1 ns.
        let mut early = valid.clone();
        early.wait_ms = Some(1);
        early.outcome = Outcome::NotAcquired;
        assert_eq!(rules(&[early]), ["early timeout"]);

        // A wait of 1 ms lasts about a second longer than the checker allows.
        let mut late = valid.clone();
        late.wait_ms = Some(1);
        late.returned += REPLY_GRACE + SLACK + SECOND;
        assert_eq!(rules(&[late]), ["late timeout"]);

        // The client reports a loss.
        let mut lost = valid.clone();
        lost.lost = Some(Loss {
            at: START + 2,
            reason: TAKEN.into(),
        });
        assert_eq!(rules(&[lost]), [NO_WITNESS]);

        // Only the release reveals a loss.
        let mut stale = valid.clone();
        stale.release.as_mut().expect("released").outcome = Ok(false);
        assert_eq!(rules(&[stale]), [NO_WITNESS]);

        // The release fails.
        let mut unreleased = valid;
        unreleased.release.as_mut().expect("released").outcome = Err("x".into());
        assert_eq!(rules(&[unreleased]), ["release failed"]);
    }

    #[test]
    fn overlap_and_token_regression_need_a_matching_fault() {
        // Tokens this small belong to node 0, so its crash excuses the overlap.
        let two = [grant("a", 1, [0, 1, 5]), grant("a", 2, [0, 3, 6])];
        assert_eq!(violated_rules(&two, &[FaultWindow::crash(0, START)]), VALID);

        // The window of this crash starts almost `BEFORE_FAULT` after both releases.
        let far = FaultWindow::crash(0, START + 2 * BEFORE_FAULT);
        assert_eq!(violated_rules(&two, &[far]), [OVERLAP]);

        // Only a split brain excuses a token regression.
        let regression = [
            grant("a", 2, [0, 1, 2]),
            by_other_client(grant("a", 1, [3, 4, 5])),
        ];
        assert_eq!(
            violated_rules(&regression, &[FaultWindow::crash(0, START)]),
            ["token regression"]
        );
        let partition = FaultWindow::partition(START, START + AFTER_ALL_CALLS);
        assert_eq!(violated_rules(&regression, &partition), VALID);
    }

    #[test]
    fn only_compatible_modes_may_overlap() {
        use Mode::{Exclusive, Permit, Shared};

        // Returns the violated rules if all calls start together and hold the key at once.
        let rules = |modes: &[Mode]| {
            let hold = |(&mode, token)| Attempt {
                mode,
                ..grant("a", token, [0, token, AFTER_ALL_CALLS])
            };
            let history: Vec<_> = modes.iter().zip(1..).map(hold).collect();
            violated_rules(&history, &[])
        };

        assert_eq!(rules(&[Shared; 3]), VALID);
        assert_eq!(rules(&[Shared, Exclusive]), [OVERLAP]);
        assert_eq!(rules(&[Exclusive, Shared]), [OVERLAP]);

        let permits = |weight, limit| Permit { weight, limit };
        assert_eq!(rules(&[permits(1, 2); 2]), VALID);
        assert_eq!(rules(&[permits(1, 2); 3]), [OVERLAP]);
        assert_eq!(rules(&[permits(2, 3); 2]), [OVERLAP]);
        assert_eq!(rules(&[permits(1, 2), Shared]), [OVERLAP]);

        // Three permits are valid here, because the lower limit may have been admitted first.
        assert_eq!(rules(&[permits(2, 3), permits(1, 2)]), VALID);

        // That is impossible if it was requested after the other grant.
        let held = |mode, token, invoked| Attempt {
            mode,
            ..grant("a", token, [invoked, invoked + 1, AFTER_ALL_CALLS])
        };
        let history = [held(permits(2, 3), 1, 0), held(permits(1, 2), 2, 2)];
        assert_eq!(violated_rules(&history, &[]), [OVERLAP]);
    }

    /// Two holders get the same token and write the same value, during a partition.
    #[test]
    fn partition_does_not_excuse_broken_fencing() {
        let history = [grant("a", 1, [0, 1, 2]), grant("a", 1, [3, 4, 5])];
        let history = history.map(|grant| Attempt {
            wrote: Some(1),
            ..grant
        });
        let partition = FaultWindow::partition(START, START + AFTER_ALL_CALLS);

        assert_eq!(
            violated_rules(&history, &partition),
            ["duplicate token", "lost update"]
        );
    }

    #[test]
    fn outage_excuses_no_split_brain() {
        let history = [
            lose(hold(1, FIRST_SIDE, [14, 14, 21]), TAKEN, 20),
            hold(2, SECOND_SIDE, [12, 12, 25]),
        ];

        // Each side grants the key, and the lower token arrives later. A division explains that.
        assert_witness(&history, &division(), "lost to a rival");

        // An outage of the same length does not.
        assert_eq!(
            violated_rules(&history, &[window(Effect::Outage, 10, 20)]),
            [NO_WITNESS, "token regression", OVERLAP]
        );
    }

    #[test]
    fn returning_standby_is_no_witness() {
        let history = [lose(hold(1, FIRST_SIDE, [12, 12, 20]), TAKEN, 20)];
        let offline = |node| {
            [
                Effect::SplitBrain,
                Effect::Outage,
                Effect::LeftNode(Some(node)),
            ]
            .map(|effect| window(effect, 10, 20))
        };

        // Node 0 made the grant. Neither the absence of node 1 nor a division without a rival
        // explains the loss.
        assert_eq!(violated_rules(&history, &offline(1)), [NO_WITNESS]);
        assert_eq!(violated_rules(&history, &division()), [NO_WITNESS]);

        // The absence of node 0 does.
        assert_witness(&history, &offline(0), "lost with its node");
    }

    /// Two nodes are active, but no client had a reason to move to the second one.
    #[test]
    fn cut_between_nodes_excuses_no_overlap() {
        let history = [
            hold(1, FIRST_SIDE, [11, 11, 15]),
            hold(2, SECOND_SIDE, [12, 12, 15]),
        ];
        assert_eq!(
            violated_rules(&history, &[window(Effect::SplitBrain, 10, 20)]),
            [OVERLAP]
        );
    }

    #[test]
    fn waiter_is_a_witness_only_if_other_side_may_have_granted_it() {
        // The last grant follows the division, and so shows the checker the term of the merge.
        let with = |waiter| {
            [
                lose(hold(1, FIRST_SIDE, [0, 0, 20]), TAKEN, 20),
                waiter,
                hold(3, MERGED, [30, 30, 31]),
            ]
        };

        // A waiter that was granted after the merge, in term 3, is no rival.
        let successor = hold(2, MERGED, [5, 21, 22]);
        assert_eq!(violated_rules(&with(successor), &division()), [NO_WITNESS]);

        // One whose grant from the other side, in term 2, arrived late is a rival.
        let delayed = hold(2, SECOND_SIDE, [5, 21, 22]);
        assert_witness(&with(delayed), &division(), "lost to a rival");

        // A waiter that gave up explains the loss only if its client changed sides.
        let cancelled = Attempt {
            invoked: at(5),
            returned: at(15),
            ..Attempt::start(2, "a", Some(0))
        };
        let history = with(cancelled);
        let mut windows = division();
        assert_eq!(violated_rules(&history, &windows), [NO_WITNESS]);

        // The client changes sides at second 14, while it is still waiting.
        let of_waiter = windows.iter_mut().find(|window| window.client == Some(2));
        of_waiter.expect("a window of client 2").effect = Effect::ChangedSides(at(14));
        assert_witness(&history, &windows, "lost to an unused grant");
    }

    #[test]
    fn loser_keeps_key_while_it_works() {
        let released_at = |second| {
            [
                lose(hold(1, FIRST_SIDE, [11, 11, second]), TAKEN, 20),
                hold(2, SECOND_SIDE, [12, 12, 22]),
                hold(3, MERGED, [15, 26, 27]),
            ]
        };

        // Client 1 learns of its loss at second 20, but must also have released the lock by second
        // 26, when client 3 is granted.
        assert_witness(&released_at(25), &division(), "lost to a rival");
        assert_eq!(violated_rules(&released_at(30), &division()), [OVERLAP]);
    }

    /// Only the key `a` of the set has a rival, which explains the loss of both keys.
    #[test]
    fn set_is_lost_with_any_key() {
        let contested = lose(hold(1, FIRST_SIDE, [11, 11, 21]), TAKEN, 20);
        let other = Attempt {
            key: "b".into(),
            outcome: Outcome::Granted(1),
            ..contested.clone()
        };
        let history = [contested, other, hold(2, SECOND_SIDE, [12, 12, 22])];

        let report = check(&history, &division());
        assert_eq!(report.tolerated["lost to a rival"], 2);
    }

    #[test]
    fn overlap_ends_after_repair() {
        let notified_at = |second| {
            [
                lose(hold(1, FIRST_SIDE, [11, 11, 35]), TAKEN, second),
                hold(2, SECOND_SIDE, [12, 12, 40]),
            ]
        };

        // The repair is at second 20, and `RECOVERY` is 10 s.
        assert_witness(&notified_at(30), &division(), "lost to a rival");
        assert_eq!(
            violated_rules(&notified_at(31), &division()),
            ["lasting overlap"]
        );
    }

    #[test]
    fn replicated_grant_is_lost_only_with_its_renewals() {
        let history = [
            lose(hold(2, FIRST_SIDE, [0, 0, 25]), TAKEN, 25),
            hold(1, MERGED, [22, 22, 23]),
        ];
        let changed_sides = |from| vec![window(Effect::ChangedSides(at(19)), from, 20)];

        // The grant is much older than each of these faults, so the next node had it.
        for windows in [
            division(),
            vec![FaultWindow::crash(0, at(20))],
            changed_sides(18),
        ] {
            assert_eq!(violated_rules(&history, &windows), [NO_WITNESS, OVERLAP]);
        }

        // Only this window is longer than half of `LEASE`, so that a renewal was due in it.
        assert_witness(&history, &changed_sides(5), "lost with its node");
    }

    #[test]
    fn expiry_needs_half_a_lease_without_service() {
        let expired_at = |second| {
            [
                lose(hold(1, FIRST_SIDE, [0, 0, 25]), "unconfirmed", second),
                hold(2, FIRST_SIDE, [5, 21, 22]),
            ]
        };

        // Half of `LEASE` is 7.5 s. This outage has lasted 8 s by second 20.
        let long = window(Effect::Outage, 12, 25);
        assert_witness(&expired_at(20), &[long], "lost without service");

        // The outage does not excuse the next grant, at second 21, if the lease ends after it.
        assert_eq!(violated_rules(&expired_at(22), &[long]), [OVERLAP]);

        // An outage that has lasted only 7 s is no witness, and neither is another client's.
        let elsewhere = FaultWindow {
            client: Some(2),
            ..long
        };
        for outage in [window(Effect::Outage, 13, 25), elsewhere] {
            assert_eq!(violated_rules(&expired_at(20), &[outage]), [NO_WITNESS]);
        }
    }
}
