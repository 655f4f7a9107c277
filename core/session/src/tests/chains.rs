//! Lock sets whose requests are chained (Lock sets 5).

use super::*;

impl Harness {
    /// Requests the set `a`, `b`, `c` with a lease of 30 s. Returns the slot of its chain, whose
    /// tags are `#1` to `#3`.
    fn send_chain(&mut self, wait: Wait) -> (CallId, PoolSlot) {
        let call = self.submit(acquire_all(["a", "b", "c"], wait));
        let (slot, _) = self.request("A a ");
        assert_eq!(self.lines(slot).len(), 2);
        (call, slot)
    }

    /// Takes the unread requests, and returns their opcodes and keys in sorted order.
    fn requests(&mut self) -> Vec<String> {
        self.session.check_invariants();
        let lines = self.all_lines();
        let mut requests = Vec::from_iter(lines.iter().map(|(_, line)| opcode_and_key(line)));
        requests.sort();
        requests
    }
}

fn acquire_all(keys: impl IntoIterator<Item: AsRef<str>>, wait: Wait) -> Command {
    let keys = keys.into_iter();
    let keys = keys.map(|key| Key::new(key.as_ref().as_bytes()).unwrap());
    Command::AcquireAll {
        keys: keys.collect(),
        options: plain_options(30_000, wait),
    }
}

/// What it took to acquire a set.
struct Cost {
    round_trips: usize,
    requests: usize,
}

/// Acquires the keys `0000` and up. A key whose number `is_busy` is granted after a wait.
fn acquire_numbered(h: Harness, count: usize, is_busy: impl Fn(usize) -> bool) -> Cost {
    acquire_padded(h, count, 4, is_busy)
}

/// Like [`acquire_numbered`], with keys of `width` digits.
fn acquire_padded(
    mut h: Harness,
    count: usize,
    width: usize,
    is_busy: impl Fn(usize) -> bool,
) -> Cost {
    let keys = (0..count).map(|number| format!("{number:0width$}"));
    let call = h.submit(acquire_all(keys, Wait::Forever));

    let mut cost = Cost {
        round_trips: 0,
        requests: 0,
    };
    while !h.results.contains_key(&call) {
        let lines = h.all_lines();
        assert!(!lines.is_empty(), "the call is stuck");
        cost.round_trips += 1;
        cost.requests += lines.len();

        // The grant of a busy key follows the skips of the keys behind it.
        let mut queued = None;
        for (slot, line) in lines {
            let key = line.split(' ').nth(1).unwrap();
            let number: usize = key.parse().unwrap();
            let grant = format!("A {key} {} {}", number + 1, tag(&line));
            if queued.is_some() {
                h.reply(slot, &format!("U {key} {}", tag(&line)));
            } else if is_busy(number) {
                queued = Some((slot, grant));
            } else {
                h.reply(slot, &grant);
            }
        }
        if let Some((slot, grant)) = queued {
            h.reply(slot, &grant);
        }
        h.session.check_invariants();
    }

    h.grant(call);
    assert_eq!(h.session.lock_count(), count);
    assert_eq!(h.session.in_flight(), 0);
    cost
}

#[test]
fn each_request_names_its_predecessor() {
    let mut h = Harness::connected(&["a:1"]);
    h.submit(acquire_all(["a", "b", "c"], wait_ms(4_000)));
    assert_eq!(
        h.lines(1),
        [
            "A a 30 4 #1",
            "A b 30 4 if_granted=1 #2",
            "A c 30 4 if_granted=2 #3"
        ]
    );
}

#[test]
fn free_set_takes_one_round_trip() {
    for count in [2, 100, 1024] {
        let cost = acquire_numbered(Harness::connected(&["a:1"]), count, |_| false);
        assert_eq!(cost.round_trips, 1);
    }
}

#[test]
fn busy_key_takes_one_more_round_trip() {
    for busy in [0, 1, 50] {
        let cost = acquire_numbered(Harness::connected(&["a:1"]), 100, |number| number == busy);
        assert_eq!(cost.round_trips, 2);
    }
}

#[test]
fn busy_keys_cause_a_linear_number_of_requests() {
    let cost = acquire_numbered(Harness::connected(&["a:1"]), 1024, |_| true);
    assert_eq!(cost.round_trips, 1024);
    // Most keys are followed by a chain of 16. Without a limit, the average would be 512.
    assert!(cost.requests < 20 * 1024, "{}", cost.requests);
}

#[test]
fn chain_of_long_keys_is_limited_in_bytes() {
    let mut h = Harness::connected(&["a:1"]);
    let keys = (0..1024).map(|number| format!("{number:0500}"));
    h.submit(acquire_all(keys, Wait::Forever));

    // Each request has a little over 500 bytes, and the limit is 64 KiB.
    let requests = h.all_lines().len();
    assert!((120..130).contains(&requests), "{requests}");

    // Only a busy key shortens the later chains, so each of them has those 64 KiB too.
    let cost = acquire_padded(Harness::connected(&["a:1"]), 1024, 500, |_| false);
    assert_eq!(cost.round_trips, 9);
}

#[test]
fn cancelled_chain_pauses_chains_until_the_next_grant() {
    // The node answers nothing, as in an outage, and the caller gives up.
    let mut h = Harness::connected(&["a:1"]);
    let (call, _) = h.send_chain(Wait::Forever);
    h.cancel(call);
    assert_eq!(h.requests(), ["C a", "C b", "C c"]);

    // Another call could only add to the cancels that must be repeated.
    h.submit(acquire_all(["x", "y", "z"], Wait::Forever));
    let [(slot, line)] = h.all_lines().try_into().unwrap();
    assert_eq!(opcode_and_key(&line), "A x");

    h.reply(slot, &format!("A x 1 {}", tag(&line)));
    assert_eq!(h.requests(), ["A y", "A z"]);
}

#[test]
fn refusal_releases_earlier_keys_and_cancels_nothing() {
    for refusal in ["T b #2", "E A b busy #2 quota", "E A b denied #2 no"] {
        let mut h = Harness::connected(&["a:1"]);
        let (call, slot) = h.send_chain(Wait::No);
        h.reply(slot, "A a 1 #1");
        h.reply(slot, refusal);
        h.reply(slot, "U c #3");

        let result = h.result(call).unwrap();
        assert!(!matches!(result, Ok(CallOutcome::Acquired { .. })));
        assert_eq!(h.requests(), ["R a"]);
    }
}

#[test]
fn cancellation_withdraws_the_chain_on_its_connection() {
    let mut h = Harness::connected(&["a:1"]);
    let (call, slot) = h.send_chain(Wait::Forever);
    h.cancel(call);

    let mut cancels = h.lines(slot);
    cancels.sort();
    assert_eq!(cancels, ["C a #1", "C b #2", "C c #3"]);

    // A grant that has crossed its cancel is released too.
    h.reply(slot, "A c 3 #3");
    assert_eq!(h.requests(), ["R c"]);
}

#[test]
fn late_grant_of_a_chain_ends_its_minimum_hold() {
    let mut h = Harness::connected(&["a:1"]);
    let mut command = acquire_all(["a", "b"], Wait::Forever);
    if let Command::AcquireAll { options, .. } = &mut command {
        options.min_hold = Some(Millis(60_000));
    }
    let call = h.submit(command);
    h.cancel(call);

    h.reply(1, "A b 2 #2");
    h.request("R b 2 force=1 ");
}

#[test]
fn skipped_requests_are_not_cancelled() {
    let mut h = Harness::connected(&["a:1"]);
    let (call, slot) = h.send_chain(Wait::Forever);
    h.reply(slot, "U b #2");
    h.cancel(call);
    assert_eq!(h.requests(), ["C a"]);
}

#[test]
fn request_that_is_skipped_after_a_grant_is_resent() {
    let mut h = Harness::connected(&["a:1"]);
    let (call, slot) = h.send_chain(Wait::No);
    h.reply(slot, "A a 1 #1");
    h.reply(slot, "U b #2");
    h.reply(slot, "U c #3");

    h.respond("A b 30 - #4", "A b 2");
    h.respond("A c 30 - if_granted=4 ", "A c 3");
    h.grant(call);
}

#[test]
fn chained_request_that_fails_early_is_resent_in_its_turn() {
    let mut h = Harness::connected(&["a:1"]);
    let (call, slot) = h.send_chain(Wait::Forever);

    // The node has room to defer only two of the requests.
    h.reply(slot, "E A c unavailable #3 full");
    h.reply(slot, "A a 1 #1");
    assert!(h.requests().is_empty());

    h.reply(slot, "A b 2 #2");
    h.respond("A c 30 0 #4", "A c 3");
    h.grant(call);
}

#[test]
fn retry_cancels_the_chain_and_does_not_overtake_the_cancel() {
    let mut h = Harness::connected(&["a:1"]);
    let (call, slot) = h.send_chain(Wait::No);
    h.reply(slot, "A a 1 #1");
    h.disconnect(slot);

    // The request for `b` is retried without a chain. The cancel of `c` stays unanswered.
    h.request("C c #3.1");
    let (slot, _) = h.request("A b 30 - #2.1");
    assert!(!h.requests().contains(&"A c".to_owned()));

    // The new request for `c` must not find the key held by the chained one.
    h.reply(slot, "A b 2 #2.1");
    let lines = h.lines(slot);
    assert_eq!(lines[0], "C c #3.1");
    assert!(lines[1].starts_with("A c 30 - #"), "{lines:?}");

    h.reply(slot, &format!("A c 4 {}", tag(&lines[1])));
    h.grant(call);
}

#[test]
fn later_grants_are_given_back_if_the_first_has_ended() {
    let mut h = Harness::connected(&["a:1"]);
    let (_, slot) = h.send_chain(Wait::Forever);

    // The retry for `a` may have to wait, and the set must not hold `b` or `c` meanwhile.
    h.reply(slot, "E A a unavailable #1 the grant has ended");
    h.reply(slot, "A b 2 #2");
    assert_eq!(h.requests(), ["A a", "C b", "C c", "R b"]);
}

#[test]
fn failover_cancels_the_chain() {
    for is_announced in [false, true] {
        let mut h = Harness::connected(&["a:1"]);
        let (call, slot) = h.send_chain(Wait::Forever);

        // The node may have passed all three grants on to `b:1`, which is still being dialed.
        if is_announced {
            h.reply(slot, "N b:1");
        } else {
            for subject in ["a b:1 #1", "b b:1 #2", "c b:1 #3"] {
                h.reply(slot, &format!("M A {subject}"));
            }
        }
        h.accept_all();

        h.respond("C b #2.1", "C b ok");
        h.respond("C c #3.1", "C c ok");
        h.respond("A a 30 0 #1", "A a 1");
        h.respond("A b 30 0 #", "A b 4");
        h.respond("A c 30 0 if_granted=", "A c 5");
        h.grant(call);
        h.session.check_invariants();
    }
}

#[test]
fn grant_that_needs_confirmation_cancels_the_chain() {
    let mut h = Harness::connected(&["a:1"]);
    let (_, slot) = h.send_chain(Wait::Forever);

    // The reply takes more than an eighth of the lease.
    h.now += 4 * SECOND;
    h.reply(slot, "A a 1 #1");
    let (slot, renewal) = h.request("K a ");
    assert_eq!(h.requests(), ["C b", "C c"]);

    // The grants of another chain would be as late, so `c` does not follow `b`.
    h.reply(1, "C b ok #2");
    h.reply(1, "C c ok #3");
    h.reply(slot, &format!("K a ok {}", tag(&renewal)));
    assert_eq!(h.requests(), ["A b", "C b"]);
}

#[test]
fn chain_does_not_overtake_a_release_on_another_connection() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold("b", 30_000, false).lock;
    h.submit(Command::ReleaseLock { lock });
    let (release_slot, _) = h.request("R b ");

    h.submit(acquire_all(["a", "b", "c"], Wait::No));
    let (slot, _) = h.request("A a ");
    assert_ne!(slot, release_slot);
    assert!(h.requests().is_empty());
}

#[test]
fn silent_server_fails_a_chain_as_early_as_a_single_request() {
    for wait in [Wait::No, wait_ms(2_000), Wait::Forever] {
        let outcome = |keys: &[&str]| {
            let mut h = Harness::connected(&["a:1"]);
            let call = h.submit(acquire_all(keys, wait));
            let (error, time) = failure(&mut h, call);
            (error.kind().clone(), time)
        };
        assert_eq!(outcome(&["a", "b", "c"]), outcome(&["a"]));
    }
}

#[test]
fn set_chains_again_after_a_retry() {
    let mut h = Harness::connected(&["a:1"]);
    let (call, slot) = h.send_chain(Wait::No);
    h.disconnect(slot);
    h.respond("C b #2.1", "C b ok");
    h.respond("C c #3.1", "C c ok");
    h.respond("A a 30 - #1.1", "A a 1");

    // Each request follows the cancel of the earlier one for its key.
    let lines = Vec::from_iter(h.all_lines().into_iter().map(|(_, line)| line));
    assert_eq!(
        lines,
        [
            "C b #2.1",
            "A b 30 - #4",
            "C c #3.1",
            "A c 30 - if_granted=4 #5"
        ]
    );

    h.reply(0, "A b 2 #4");
    h.reply(0, "A c 3 #5");
    h.grant(call);
}

#[test]
fn key_of_two_cancelled_chains_repeats_both_cancels() {
    let mut h = Harness::connected(&["a:1"]);
    let (_, slot) = h.send_chain(Wait::No);
    h.disconnect(slot);
    h.respond("A a 30 - #1.1", "A a 1");

    // The second chain is interrupted too.
    let (slot, _) = h.request("A c 30 - if_granted=4 #5");
    h.disconnect(slot);
    h.accept_all();
    let (slot, _) = h.request("A b 30 - #4.1");
    h.all_lines();

    h.reply(slot, "A b 2 #4.1");
    let lines = Vec::from_iter(h.all_lines().into_iter().map(|(_, line)| line));
    assert_eq!(lines[..2], ["C c #3.1", "C c #5.1"]);
    assert!(lines[2].starts_with("A c "), "{lines:?}");
}

#[test]
fn chained_requests_are_limited_in_sum() {
    const SETS: usize = 20;
    const MAX_CHAINED: usize = 8192;

    let mut h = Harness::connected(&["a:1"]);
    for set in 0..SETS {
        let keys = (0..1000).map(|number| format!("{set}:{number:03}"));
        h.submit(acquire_all(keys, Wait::Forever));
    }
    let lines = h.all_lines();
    assert_eq!(lines.len(), SETS + MAX_CHAINED);

    // The skips of the first set leave room for a chain of the last, which has had none.
    let (slot, skipped) = lines
        .iter()
        .find(|(_, l)| l.starts_with("A 0:001"))
        .unwrap();
    h.reply(*slot, &format!("U 0:001 {}", tag(skipped)));
    let (slot, first) = lines.iter().find(|(_, l)| l.starts_with("A 19:")).unwrap();
    h.reply(*slot, &format!("A 19:000 1 {}", tag(first)));
    assert_eq!(h.requests().len(), 999);
}
