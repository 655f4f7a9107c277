//! Which keys are listed as contended, and which become incidents.
//!
//! Consecutive failed waits for a key form a *streak*. Behind one holder, that holder is stuck.
//! Across holders, the key is overloaded if at least one wait in 20 fails, and the failed waits add
//! up to a quarter of the elapsed time. Each of them counts as at least a second.

use super::harness::{HANDOFF, Harness, Pair, STARTUP};
use crate::incidents::{IncidentFilter, IncidentKind};
use crate::locks::WaitFailure::{self, Cancelled, Disconnected, TimedOut};
use crate::locks::{ContendedKey, WaitTotals};
use crate::{Input, SocketId};
use fairlock_protocol::Key;
use std::time::Duration;

const SECOND: u64 = 1000;
const MINUTE: u64 = 60 * SECOND;

/// The length in seconds at which a streak becomes an incident.
const REPORT_AFTER: u64 = 60;
/// The longest time without a failure that continues a streak behind one holder.
const MAX_STUCK_GAP: u64 = 15 * MINUTE;
/// The same for a key that changes hands.
const MAX_OVERLOAD_GAP: u64 = 90 * SECOND;
/// The number of keys for which a node keeps statistics.
const TRACKED_KEYS: usize = 4096;
/// More than twice [`TRACKED_KEYS`].
const FLOOD: u64 = 10_000;
/// The number of a flood's keys that are requested at once.
const BATCH: u64 = 100;
/// The lease in seconds of a flood's holders that stay for the rest of the test.
const LONG_LEASE: &str = "3600";
/// The lease in seconds of a flood's holders that expire soon after their waits have failed.
const SHORT_LEASE: &str = "0.01";
/// The seconds for which failures go on if they must be reported, with a margin.
const LONG_STREAK: u64 = REPORT_AFTER + 10;
/// With this many grants per failure, less than one wait in 20 fails.
const MANY_GRANTS: u64 = 30;

const STUCK: &str = "k: one holder is stuck";
const OVERLOADED: &str = "k: the key is overloaded";

/// A way in which a wait for `k` fails. It takes one second.
type Failure = fn(&mut Scene);

/// Each failure, and what the node counts it as.
const FAILURES: [(Failure, WaitFailure); 4] = [
    (Scene::time_out, TimedOut),
    (Scene::cancel, Cancelled),
    (Scene::kill_waiter, Disconnected),
    (Scene::close_anonymous_waiter, Disconnected),
];

/// A node on which the key `k` is held. `holder` and `waiter` have no client ID, so the node
/// does not close their connections when they are idle.
struct Scene {
    server: Harness,
    holder: SocketId,
    waiter: SocketId,
    token: u64,
    last_client_id: u64,
    flooded_keys: u64,
}

impl Scene {
    fn new() -> Self {
        let mut server = Harness::start(|_| {});
        let holder = server.connect();
        let waiter = server.connect();
        server.request(holder, "H 1 name=holder");
        let token = server.acquire(holder, "A k 86400 - value=note");
        Self {
            server,
            holder,
            waiter,
            token,
            last_client_id: 0,
            flooded_keys: 0,
        }
    }

    /// Makes `k` change hands: `holder` queues a new request, and releases its present grant.
    fn grant(&mut self) {
        let lines = format!("A k 86400 0\nR k {}", self.token);
        let replies = self.server.request(self.holder, &lines);
        self.token = granted_token(&replies);
    }

    fn grant_times(&mut self, count: u64) {
        for _ in 0..count {
            self.grant();
        }
    }

    /// Lets one wait per second time out behind the present holder.
    fn stick_for(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.time_out();
        }
    }

    /// Lets one wait per second time out, each behind a new holder.
    fn overload_for(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.grant();
            self.time_out();
        }
    }

    fn time_out(&mut self) {
        self.server.request(self.waiter, "A k 30 0.5");
        self.server.advance(SECOND);
    }

    fn cancel(&mut self) {
        let client = self.connect_with_id();
        self.server.request(client, "A k 30 0 #1");
        self.server.advance(SECOND);
        self.server.request(client, "C k #1");
        self.server.input(Input::Closed(client));
    }

    fn kill_waiter(&mut self) {
        let client = self.connect_with_id();
        self.server.request(client, "A k 30 0 #1");
        self.server.input(Input::Closed(client));
        self.server.advance(SECOND);
    }

    fn close_anonymous_waiter(&mut self) {
        let client = self.server.connect();
        self.server.request(client, "A k 30 0");
        self.server.advance(SECOND);
        self.server.input(Input::Closed(client));
    }

    /// Connects as a new client.
    fn connect_with_id(&mut self) -> SocketId {
        self.last_client_id += 1;
        self.reconnect()
    }

    /// Connects with the latest client ID.
    fn reconnect(&mut self) -> SocketId {
        let client = self.server.connect();
        let hello = format!("H 1 id={:032x}", self.last_client_id);
        self.server.request(client, &hello);
        client
    }

    /// Lets `count` new keys each have one wait, which times out behind a holder with `lease`.
    fn flood(&mut self, count: u64, lease: &str) {
        for _ in 0..count / BATCH {
            let lines: Vec<_> = (self.flooded_keys..self.flooded_keys + BATCH)
                .map(|number| format!("A once{number} {lease} -\nA once{number} 30 0.001"))
                .collect();
            self.server.request(self.waiter, &lines.join("\n"));
            self.flooded_keys += BATCH;

            // The waits of 1 ms time out.
            self.server.advance(5);
        }
    }

    /// Returns the incidents about failed waits, oldest first, as `key: reason`.
    ///
    /// Panics if an incident blames any client but `holder`.
    fn incidents(&self) -> Vec<String> {
        let filter = IncidentFilter {
            kind: Some(IncidentKind::FailedWaits),
            ..IncidentFilter::default()
        };
        let latest = self.server.node.incidents().latest(&filter, usize::MAX);

        let lines = latest.into_iter().rev().map(|(_, incident)| {
            let holder = incident.client.as_ref().expect("a holder");
            assert_eq!(holder.name().encoded(), b"holder");
            let key = incident.key.as_ref().expect("a key").bytes().escape_ascii();
            format!("{key}: {}", incident.reason.as_ref().expect("a reason"))
        });
        lines.collect()
    }

    /// Returns the length of the longest ongoing streak of any key.
    fn streak_seconds(&self) -> u64 {
        let engine = self.server.node.engine();
        engine.longest_failure_streak(self.server.now.time).0 / SECOND
    }
}

/// Returns the ways in which waits have failed, and how often.
fn failed_waits(server: &Harness) -> Vec<(WaitFailure, u64)> {
    let counts = server.node.engine().stats().failed_waits;
    let failures = WaitFailure::ALL.into_iter().zip(counts);
    failures.filter(|&(_, count)| count > 0).collect()
}

/// Returns the token of the grant of `k` among `replies`.
fn granted_token(replies: &str) -> u64 {
    let token = replies.lines().find_map(|line| line.strip_prefix("A k "));
    token.expect(replies).parse().expect(replies)
}

/// Returns all keys with recent waits, the one with the most waiting first.
fn contended(server: &Harness) -> Vec<ContendedKey> {
    let engine = server.node.engine();
    engine.contended_keys(server.now.time, usize::MAX, &[])
}

/// Returns only the key whose ended waits took the most time, and the `queued` keys.
fn most_contended(server: &Harness, queued: &[Key]) -> Vec<ContendedKey> {
    let engine = server.node.engine();
    engine.contended_keys(server.now.time, 1, queued)
}

fn key(name: &str) -> Key {
    Key::new(name.as_bytes()).expect("a key")
}

#[test]
fn stuck_holder_is_reported_once_however_its_waits_fail() {
    const WAITS: u64 = 2 * REPORT_AFTER;

    for (fail, counted_as) in FAILURES {
        let mut scene = Scene::new();
        for second in 0..WAITS {
            fail(&mut scene);
            assert_eq!(
                scene.incidents().is_empty(),
                second < REPORT_AFTER,
                "{second}"
            );
        }

        assert_eq!(scene.incidents(), [STUCK]);
        // The streak is measured from the first failure to the last.
        assert_eq!(scene.streak_seconds(), WAITS - 1);
        assert_eq!(failed_waits(&scene.server), [(counted_as, WAITS)]);

        // Once the key changes hands, the shorter gap ends the streak.
        scene.grant();
        scene.server.advance(MAX_OVERLOAD_GAP + SECOND);
        assert_eq!(scene.streak_seconds(), 0);
    }
}

#[test]
fn overloaded_key_is_reported_once_however_its_waits_fail() {
    /// Few enough that more than one wait in 20 fails.
    const GRANTS_PER_FAILURE: u64 = 10;

    for (fail, _) in FAILURES {
        let mut scene = Scene::new();
        for second in 0..REPORT_AFTER + LONG_STREAK {
            scene.grant_times(GRANTS_PER_FAILURE);
            fail(&mut scene);
            assert_eq!(
                scene.incidents().is_empty(),
                second < REPORT_AFTER,
                "{second}"
            );
        }

        assert_eq!(scene.incidents(), [OVERLOADED]);
        // Once an overload is reported, its streak grows only in steps of `REPORT_AFTER`.
        assert_eq!(scene.streak_seconds(), 2 * REPORT_AFTER);

        scene.server.advance(MAX_OVERLOAD_GAP + SECOND);
        assert_eq!(scene.streak_seconds(), 0);
    }
}

/// The failures are further apart than [`MAX_OVERLOAD_GAP`], but within [`MAX_STUCK_GAP`].
#[test]
fn job_that_fails_every_ten_minutes_is_reported_behind_one_holder() {
    const INTERVAL: u64 = 10 * MINUTE;

    let mut scene = Scene::new();
    for _ in 0..3 {
        scene.time_out();
        scene.server.advance(INTERVAL);
    }

    // The streak spans two intervals, each with the second that a wait takes.
    assert_eq!(scene.incidents(), [STUCK]);
    assert_eq!(scene.streak_seconds(), 2 * (INTERVAL + SECOND) / SECOND);

    // The last failure was just over one interval ago, so this exceeds `MAX_STUCK_GAP`.
    scene.server.advance(MAX_STUCK_GAP - INTERVAL);
    assert_eq!(scene.streak_seconds(), 0);
}

#[test]
fn holder_that_sticks_during_an_overload_is_reported_too() {
    let mut scene = Scene::new();
    scene.overload_for(LONG_STREAK);
    scene.stick_for(LONG_STREAK);

    // The overload resumes briefly, and is not reported again.
    scene.overload_for(10);
    assert_eq!(scene.incidents(), [OVERLOADED, STUCK]);
}

#[test]
fn recovery_from_a_stuck_holder_is_no_overload() {
    /// Too short to be an incident, but longer than the 20 s over which an overload is sampled.
    const RECOVERY: u64 = REPORT_AFTER / 2;

    let mut scene = Scene::new();
    scene.stick_for(LONG_STREAK);
    scene.overload_for(RECOVERY);
    assert_eq!(scene.incidents(), [STUCK]);
}

#[test]
fn sparse_failures_across_a_change_of_holder_are_not_reported() {
    let mut scene = Scene::new();
    scene.time_out();

    // With the second that `time_out` takes, two failures behind the same holder are 2 s less than
    // `REPORT_AFTER` apart.
    scene.server.advance((REPORT_AFTER - 3) * SECOND);
    scene.time_out();

    // The next failure, behind another holder, comes 6 s later. The three then span more than
    // `REPORT_AFTER`, but their waits take far too little of that time for an overload.
    scene.grant();
    scene.server.advance(5 * SECOND);
    scene.time_out();
    assert_eq!(scene.incidents(), [""; 0]);
}

/// One reader suffices to block a writer, whereas a semaphore makes progress through its other
/// permits.
#[test]
fn one_old_reader_is_stuck_but_one_old_permit_is_not() {
    let cases: [(_, _, &[&str]); 2] = [
        ("mode=shared", "", &["other: one holder is stuck"]),
        ("limit=2", " limit=2", &[]),
    ];
    for (hold_options, wait_options, incidents) in cases {
        let mut scene = Scene::new();
        let Scene { holder, waiter, .. } = scene;
        let server = &mut scene.server;

        // One holder stays throughout, while others come and go. The failures span more than
        // `REPORT_AFTER`.
        server.acquire(holder, &format!("A other 3600 - {hold_options}"));
        for _ in 0..3 {
            server.acquire(holder, &format!("A other 5 - {hold_options}"));
            server.request(waiter, &format!("A other 30 1{wait_options}"));
            server.advance(MINUTE);
        }

        assert_eq!(failed_waits(&scene.server), [(TimedOut, 3)]);
        assert_eq!(scene.incidents(), incidents);
    }
}

#[test]
fn writer_is_stuck_while_readers_only_leave() {
    let mut scene = Scene::new();
    let Scene { holder, waiter, .. } = scene;

    // One reader expires between any two attempts of the writer, and the last outlives them all.
    for lease in [40, 80, 120, 160] {
        scene
            .server
            .acquire(holder, &format!("A other {lease} - mode=shared"));
    }

    // The attempts at 0, 45 and 90 s span more than `REPORT_AFTER`.
    for _ in 0..3 {
        scene.server.request(waiter, "A other 30 1");
        scene.server.advance(45 * SECOND);
    }
    assert_eq!(scene.incidents(), ["other: one holder is stuck"]);
}

#[test]
fn streak_continues_from_one_stuck_holder_to_the_next() {
    let mut scene = Scene::new();

    // Two holders keep the key for long enough to be reported, and the third does not.
    for second in 1..2 * LONG_STREAK + REPORT_AFTER {
        if second % LONG_STREAK == 0 {
            scene.grant();
        }
        scene.time_out();
        assert_eq!(
            scene.streak_seconds() >= REPORT_AFTER,
            second > REPORT_AFTER,
            "{second}"
        );
    }
    assert_eq!(scene.incidents(), [STUCK, STUCK]);
}

#[test]
fn stampede_every_minute_is_an_overload() {
    let mut scene = Scene::new();

    // The failed waits add up to 50 s of each minute. The rounds are within `MAX_OVERLOAD_GAP` of
    // each other, and three of them outlast `REPORT_AFTER`.
    for _ in 0..3 {
        scene.grant();
        scene
            .server
            .request(scene.waiter, &["A k 30 1"; 50].join("\n"));
        scene.server.advance(MINUTE);
    }
    assert_eq!(scene.incidents(), [OVERLOADED]);
}

#[test]
fn key_with_long_holds_and_few_failures_can_be_overloaded() {
    let mut scene = Scene::new();

    // Each hold of 45 s is too short to count as stuck, but one wait fails after 40 s of it.
    // The three failures span more than `REPORT_AFTER`.
    for _ in 0..3 {
        scene.server.request(scene.waiter, "A k 30 40");
        scene.server.advance(45 * SECOND);
        scene.grant();
    }
    assert_eq!(scene.incidents(), [OVERLOADED]);
}

#[test]
fn long_holder_is_stuck_only_after_six_cancellations() {
    /// A cancellation is weaker evidence than a timeout, of which two suffice.
    const CANCELLATIONS: u64 = 6;

    let mut scene = Scene::new();

    // Any two cancellations span more than `REPORT_AFTER`, so only their number decides.
    for count in 1..=CANCELLATIONS {
        scene.cancel();
        assert_eq!(
            scene.streak_seconds() >= REPORT_AFTER,
            count == CANCELLATIONS
        );
        scene.server.advance(MINUTE);
    }
    assert_eq!(scene.incidents(), [STUCK]);
}

#[test]
fn occasional_failures_are_not_reported() {
    /// With this pause after each failure, the failed waits take less than a quarter of the time.
    const PAUSE: u64 = 20 * SECOND;

    // Too few of the waits fail, or the failed ones take too little of the time, or both.
    for (grants, pause) in [(MANY_GRANTS, 0), (MANY_GRANTS, PAUSE), (1, PAUSE)] {
        let mut scene = Scene::new();
        for _ in 0..LONG_STREAK {
            scene.grant_times(grants);
            scene.time_out();
            scene.server.advance(pause);
            assert!(scene.streak_seconds() < REPORT_AFTER);
        }

        assert_eq!(scene.incidents(), [""; 0]);
    }
}

#[test]
fn deployment_does_not_make_later_failures_look_frequent() {
    /// Enough failures to keep the overall share above one in 20 for the rest of the test.
    const WAITERS: u64 = 500;

    let mut scene = Scene::new();

    // A client with many waiters is killed.
    let client = scene.connect_with_id();
    for tag in 1..=WAITERS {
        scene.server.request(client, &format!("A k 30 0 #{tag}"));
    }
    scene.server.input(Input::Closed(client));
    scene.server.advance(SECOND);
    assert_eq!(failed_waits(&scene.server), [(Disconnected, WAITERS)]);

    // The next failure is within `MAX_OVERLOAD_GAP`, so it continues the streak.
    scene.server.advance(LONG_STREAK * SECOND);

    // For several times `REPORT_AFTER`, too few waits fail for an overload.
    for _ in 0..20 {
        scene.grant_times(MANY_GRANTS);
        scene.time_out();
        scene.server.advance(10 * SECOND);
    }
    assert_eq!(scene.incidents(), [""; 0]);
}

#[test]
fn tries_and_campaigns_behind_a_leader_are_not_waits() {
    let mut scene = Scene::new();
    let Scene { holder, waiter, .. } = scene;
    let token = scene.server.acquire(holder, "A led 3600 - campaign=1");

    // Tries for `k` fail, and campaigns for `led` time out, for longer than `REPORT_AFTER`.
    for _ in 0..10 {
        scene
            .server
            .request(waiter, "A k 30 -\nA led 30 5 campaign=1");
        scene.server.advance(10 * SECOND);
    }

    // A campaign that succeeds is not counted either.
    scene.server.request(waiter, "A led 30 0 campaign=1");
    scene.server.request(holder, &format!("R led {token}"));
    assert_eq!(failed_waits(&scene.server), []);
    assert_eq!(contended(&scene.server), []);

    // A campaign behind a plain lock is a wait, and so is an acquire behind a leader.
    scene
        .server
        .request(waiter, "A k 30 1 campaign=1\nA led 30 1");
    scene.server.advance(2 * SECOND);
    assert_eq!(failed_waits(&scene.server), [(TimedOut, 2)]);
}

#[test]
fn retry_and_cancelled_grant_are_not_failures() {
    let mut scene = Scene::new();

    // A waiter reconnects and retries.
    let first = scene.connect_with_id();
    scene.server.request(first, "A k 30 0 #1");
    scene.server.input(Input::Closed(first));
    let second = scene.reconnect();
    scene.server.request(second, "A k 30 0 #1.1");
    scene.server.advance(SECOND);

    // It is granted the key, and cancels the grant.
    let release = format!("R k {}", scene.token);
    scene.server.request(scene.holder, &release);
    scene.server.read(second);
    assert_eq!(scene.server.request(second, "C k #1.1"), "C k ok #1.1");

    assert_eq!(failed_waits(&scene.server), []);
    assert_eq!(contended(&scene.server)[0].recent.granted, 1);
}

#[test]
fn handoff_fails_no_wait_and_clears_the_contended_keys() {
    let mut pair = Pair::new(|_| {});
    pair.run(STARTUP);

    // One wait times out, and another is still queued at the handoff.
    let client = pair.nodes[0].connect();
    pair.nodes[0].request(client, "A k 30 0\nA k 30 0.1\nA k 30 0");
    pair.run(SECOND);
    assert_eq!(contended(&pair.nodes[0]).len(), 1);

    pair.nodes[0].input(Input::Shutdown);
    pair.run(HANDOFF);
    assert!(pair.nodes[0].read(client).ends_with("\nM A k b:1"));
    assert_eq!(contended(&pair.nodes[0]), []);
    assert_eq!(failed_waits(&pair.nodes[0]), [(TimedOut, 1)]);
}

#[test]
fn keys_are_ranked_by_their_recent_waiting() {
    let mut scene = Scene::new();
    let Scene { holder, waiter, .. } = scene;

    // Waits for `k` and `less` time out, and one for `k` is granted. Two for `new` go on for 4 s.
    scene.server.request(holder, "A less 3600 -\nA new 3600 -");
    scene.server.request(waiter, "A k 30 2\nA less 30 1");
    scene.server.advance(3 * SECOND);
    scene.grant();
    scene.server.request(waiter, "A new 30 0\nA new 30 0");
    scene.server.advance(4 * SECOND);

    let rows = most_contended(&scene.server, &[key("new")]);
    let summary = |row: &ContendedKey| {
        let WaitTotals {
            granted, failed, ..
        } = row.recent;
        let waited = row.recent.waited().as_secs();
        let key = row.key.bytes().escape_ascii();
        let waiters = row.waiters;
        format!("{key}: {waited} s, {granted} granted, {failed} failed, {waiters} waiting")
    };
    let expected = [
        "new: 8 s, 0 granted, 0 failed, 2 waiting",
        "k: 2 s, 1 granted, 1 failed, 0 waiting",
    ];
    assert_eq!(rows.iter().map(summary).collect::<Vec<_>>(), expected);

    // The totals cover the last five minutes, so they still include the first grant.
    scene.server.advance(3 * MINUTE);
    scene.grant();
    assert_eq!(most_contended(&scene.server, &[])[0].recent.granted, 2);

    // Five minutes have now passed since the earlier waits, so only the second grant remains.
    scene.server.advance(2 * MINUTE);
    let rows = contended(&scene.server);
    assert_eq!(
        rows.iter().map(summary).collect::<Vec<_>>(),
        ["k: 0 s, 1 granted, 0 failed, 0 waiting"]
    );
    assert_eq!(rows[0].recent.waited(), Duration::ZERO);
}

#[test]
fn keys_with_one_wait_do_not_hide_an_overloaded_key() {
    let mut scene = Scene::new();
    scene.flood(FLOOD, LONG_LEASE);

    // New keys keep arriving while `k` is overloaded.
    for _ in 0..LONG_STREAK {
        scene.flood(BATCH, LONG_LEASE);
        scene.grant();
        scene.time_out();
    }

    assert_eq!(scene.incidents(), [OVERLOADED]);
    assert_eq!(most_contended(&scene.server, &[])[0].key, key("k"));
    // The table of contended keys is full.
    assert_eq!(contended(&scene.server).len(), TRACKED_KEYS);
}

#[test]
fn keys_with_one_wait_do_not_hide_a_stuck_job() {
    let mut scene = Scene::new();
    scene.time_out();

    // The holders of the first flood expire. Those of the second stay, so they may be stuck too.
    // By then, the failure of `k` has left the totals of five minutes, but its streak continues,
    // because the gap is within `MAX_STUCK_GAP`.
    scene.flood(FLOOD, SHORT_LEASE);
    scene.server.advance(9 * MINUTE);
    scene.flood(FLOOD, LONG_LEASE);

    scene.time_out();
    assert_eq!(scene.incidents(), [STUCK]);
}

#[test]
fn keys_with_several_failures_do_not_hide_a_stuck_job() {
    let mut scene = Scene::new();
    scene.time_out();

    // Each key has three waits that time out after 1 ms, and so more failures than `k`. Its lease
    // of 4 ms then ends before the next batch.
    for batch in 0..FLOOD / BATCH {
        let lines = (0..BATCH).map(|number| {
            let hold = format!("A other{batch}:{number} 0.004 -");
            let wait = format!("A other{batch}:{number} 30 0.001");
            format!("{hold}\n{wait}\n{wait}\n{wait}")
        });
        let lines = lines.collect::<Vec<_>>().join("\n");
        scene.server.request(scene.waiter, &lines);
        scene.server.advance(10);
    }

    // The second failure of `k` is more than `REPORT_AFTER` after the first.
    scene.server.advance(MINUTE);
    scene.time_out();
    assert_eq!(scene.incidents(), [STUCK]);
}
