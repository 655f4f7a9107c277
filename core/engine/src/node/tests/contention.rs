//! Which keys are listed as contended, and which become incidents.
//!
//! Consecutive failed waits for a key form a *streak*. Behind one holder, that holder is stuck.
//! Across holders, the key is overloaded if at least one wait in 20 fails, and the failed waits add
//! up to a quarter of the elapsed time. Each of them counts as at least a second.

use super::harness::{Harness, Pair, STARTUP};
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
    /// Numbers the client IDs and the keys of a flood.
    serial: u64,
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
            serial: 0,
        }
    }

    /// Makes `k` change hands: `holder` queues a new request, and releases its present grant.
    fn grant(&mut self) {
        let lines = format!("A k 86400 0\nR k {}", self.token);
        self.token = granted_token(&self.server.request(self.holder, &lines));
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
        self.serial += 1;
        self.reconnect()
    }

    /// Connects with the latest client ID.
    fn reconnect(&mut self) -> SocketId {
        let client = self.server.connect();
        self.server
            .request(client, &format!("H 1 id={:032x}", self.serial));
        client
    }

    /// Lets `count` new keys each have one wait, which times out behind a holder with `lease`.
    fn flood(&mut self, count: u64, lease: &str) {
        for _ in 0..count / 100 {
            let lines = (self.serial..self.serial + 100)
                .map(|number| format!("A once{number} {lease} -\nA once{number} 30 0.001"));
            self.serial += 100;
            let lines = lines.collect::<Vec<_>>().join("\n");
            self.server.request(self.waiter, &lines);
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

fn contended(server: &Harness, limit: usize, queued: &[Key]) -> Vec<ContendedKey> {
    let engine = server.node.engine();
    engine.contended_keys(server.now.time, limit, queued)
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
    for (fail, _) in FAILURES {
        let mut scene = Scene::new();
        for second in 0..2 * REPORT_AFTER + 10 {
            (0..10).for_each(|_| scene.grant());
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
    let mut scene = Scene::new();
    for _ in 0..3 {
        scene.time_out();
        scene.server.advance(10 * MINUTE);
    }

    // The streak spans two intervals, each of ten minutes plus the second that a wait takes.
    assert_eq!(scene.incidents(), [STUCK]);
    assert_eq!(scene.streak_seconds(), 2 * (10 * 60 + 1));

    // Ten minutes have already passed since the last failure.
    scene.server.advance(MAX_STUCK_GAP - 10 * MINUTE);
    assert_eq!(scene.streak_seconds(), 0);
}

#[test]
fn holder_that_sticks_during_an_overload_is_reported_too() {
    let mut scene = Scene::new();
    for second in 0..150 {
        // The key changes hands for 70 s, and then stops for as long. Both exceed `REPORT_AFTER`.
        if !(70..140).contains(&second) {
            scene.grant();
        }
        scene.time_out();
    }
    assert_eq!(scene.incidents(), [OVERLOADED, STUCK]);
}

#[test]
fn recovery_from_a_stuck_holder_is_no_overload() {
    let mut scene = Scene::new();
    for second in 0..100 {
        // The first holder stays for longer than `REPORT_AFTER`, and then the key changes hands.
        if second > 70 {
            scene.grant();
        }
        scene.time_out();
    }
    assert_eq!(scene.incidents(), [STUCK]);
}

#[test]
fn sparse_failures_across_a_change_of_holder_are_not_reported() {
    let mut scene = Scene::new();
    scene.time_out();

    // Two failures behind the same holder are just under a minute apart.
    scene.server.advance(57 * SECOND);
    scene.time_out();

    // The next failure, behind another holder, comes more than a minute after the first.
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

        // One holder stays throughout, while others come and go.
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
    for second in 1..200 {
        // Each holder keeps the key for long enough to be reported.
        if second % 70 == 0 {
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

    // The failed waits add up to 50 s of each minute. Three rounds outlast `REPORT_AFTER`.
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
    for _ in 0..3 {
        scene.server.request(scene.waiter, "A k 30 40");
        scene.server.advance(45 * SECOND);
        scene.grant();
    }
    assert_eq!(scene.incidents(), [OVERLOADED]);
}

#[test]
fn few_cancellations_do_not_make_a_long_holder_stuck() {
    let mut scene = Scene::new();
    // A cancellation is weaker evidence than a timeout: it takes six instead of two.
    for count in 1..=6 {
        scene.cancel();
        assert_eq!(scene.streak_seconds() >= REPORT_AFTER, count == 6);
        scene.server.advance(MINUTE);
    }
    assert_eq!(scene.incidents(), [STUCK]);
}

#[test]
fn occasional_failures_are_not_reported() {
    // With 30 grants per failure, too few waits fail. With a pause of 20 s, the failed waits take
    // too little of the time.
    for (grants, pause) in [(30, 0), (30, 20 * SECOND), (1, 20 * SECOND)] {
        let mut scene = Scene::new();
        for _ in 0..70 {
            (0..grants).for_each(|_| scene.grant());
            scene.time_out();
            scene.server.advance(pause);
            assert!(scene.streak_seconds() < REPORT_AFTER);
        }

        assert_eq!(scene.incidents(), [""; 0]);
    }
}

#[test]
fn deployment_does_not_make_later_failures_look_frequent() {
    let mut scene = Scene::new();

    // A client with 500 waiters is killed.
    let client = scene.connect_with_id();
    for tag in 1..=500 {
        scene.server.request(client, &format!("A k 30 0 #{tag}"));
    }
    scene.server.input(Input::Closed(client));
    scene.server.advance(SECOND);
    assert_eq!(failed_waits(&scene.server), [(Disconnected, 500)]);

    // Later, only one wait in 31 fails, which is below the threshold of one in 20.
    scene.server.advance(70 * SECOND);
    for _ in 0..20 {
        (0..30).for_each(|_| scene.grant());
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
    assert_eq!(contended(&scene.server, 10, &[]), []);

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
    assert_eq!(contended(&scene.server, 10, &[])[0].recent.granted, 1);
}

#[test]
fn handoff_fails_no_wait_and_clears_the_table() {
    let mut pair = Pair::new(|_| {});
    pair.run(STARTUP);

    // One wait times out, and another is still queued at the handoff.
    let client = pair.nodes[0].connect();
    pair.nodes[0].request(client, "A k 30 0\nA k 30 0.1\nA k 30 0");
    pair.run(200);
    assert_eq!(contended(&pair.nodes[0], 10, &[]).len(), 1);

    pair.nodes[0].input(Input::Shutdown);
    pair.run(100);
    assert!(pair.nodes[0].read(client).contains("M "));
    assert_eq!(contended(&pair.nodes[0], 10, &[]), []);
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

    let rows = contended(&scene.server, 1, &[key("new")]);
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
    assert_eq!(contended(&scene.server, 1, &[])[0].recent.granted, 2);

    // Only the second grant remains.
    scene.server.advance(2 * MINUTE);
    let rows = contended(&scene.server, 10, &[]);
    assert_eq!(
        rows.iter().map(summary).collect::<Vec<_>>(),
        ["k: 0 s, 1 granted, 0 failed, 0 waiting"]
    );
    assert_eq!(rows[0].recent.waited(), Duration::ZERO);
}

#[test]
fn keys_with_one_wait_do_not_hide_an_overloaded_key() {
    let mut scene = Scene::new();
    scene.flood(FLOOD, "3600");
    for _ in 0..REPORT_AFTER + 10 {
        scene.flood(100, "3600");
        scene.grant();
        scene.time_out();
    }

    assert_eq!(scene.incidents(), [OVERLOADED]);
    assert_eq!(contended(&scene.server, 1, &[])[0].key, key("k"));
    // The table of contended keys is full.
    assert_eq!(
        contended(&scene.server, usize::MAX, &[]).len(),
        TRACKED_KEYS
    );
}

#[test]
fn keys_with_one_wait_do_not_hide_a_stuck_job() {
    let mut scene = Scene::new();
    scene.time_out();

    // The holders of the first flood expire. Those of the second stay, so they may be stuck too.
    scene.flood(FLOOD, "0.01");
    scene.server.advance(9 * MINUTE);
    scene.flood(FLOOD, "3600");

    scene.time_out();
    assert_eq!(scene.incidents(), [STUCK]);
}

#[test]
fn keys_with_several_failures_do_not_hide_a_stuck_job() {
    let mut scene = Scene::new();
    scene.time_out();

    // Each of 10,000 keys has three waits that time out.
    for batch in 0..100 {
        let lines = (0..100).map(|number| {
            let wait = format!("\nA other{batch}:{number} 30 0.001");
            format!("A other{batch}:{number} 0.004 -{}", wait.repeat(3))
        });
        let lines = lines.collect::<Vec<_>>().join("\n");
        scene.server.request(scene.waiter, &lines);
        scene.server.advance(10);
    }

    scene.server.advance(MINUTE);
    scene.time_out();
    assert_eq!(scene.incidents(), [STUCK]);
}
