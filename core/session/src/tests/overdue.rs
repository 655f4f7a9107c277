//! Releases and cancels that an outage outlasts.
//!
//! Such a request is *overdue* once it has had no confirmation for `RETRANSMIT_TIMEOUT`. Its call
//! fails, but the session keeps the request and sends it again later (Clients 10).

use super::*;

/// A lease that outlasts every outage here.
const LONG_LEASE_MS: u64 = 3_600_000;

/// Breaks every connection and every dial for `time`.
fn stay_down(h: &mut Harness, time: Micros) {
    for _ in 0..time / POLL_INTERVAL {
        for slot in h.slots() {
            h.disconnect(slot);
        }
        h.advance(POLL_INTERVAL);
    }
}

/// Answers the pings on slot 0, declines the releases as `unavailable`, and returns the releases.
fn decline_releases(h: &mut Harness) -> Vec<String> {
    let mut releases = Vec::new();
    for line in h.lines(0) {
        if line.starts_with('R') {
            let request = opcode_and_key(&line);
            h.reply(0, &format!("E {request} unavailable {} no", tag(&line)));
            releases.push(line);
        } else {
            h.reply(0, &line);
        }
    }
    releases
}

/// Confirms releases and cancels until none is left. Returns them sorted and without their tags.
fn confirm_all(h: &mut Harness, slot: PoolSlot) -> Vec<String> {
    let mut requests = Vec::new();
    loop {
        let lines = h.lines(slot);
        if lines.is_empty() {
            break;
        }

        for line in lines {
            let (request, tag) = line.rsplit_once(' ').expect("a tag");
            h.reply(slot, &format!("{} ok {tag}", opcode_and_key(&line)));
            requests.push(request.to_owned());
        }
    }

    requests.sort();
    requests
}

#[test]
fn every_kind_of_release_arrives_after_outage() {
    const SHORT_LEASE_MS: u64 = 1_000;
    // Long enough for any request to time out many times over.
    const OUTAGE: Micros = 12 * RETRANSMIT_TIMEOUT;

    let mut h = Harness::connected(&["a:1"]);
    let released = h.hold("a", LONG_LEASE_MS, false).lock;
    let dropped = h.hold("b", LONG_LEASE_MS, false).lock;
    let lost = h.hold("c", SHORT_LEASE_MS, true).lock;
    let waiting = h.acquire("d", Wait::Forever);

    // The server goes down, and the lock with the short lease is lost.
    stay_down(&mut h, SHORT_LEASE_MS * MS);
    assert_eq!(h.lost, [(lost, LostReason::Unconfirmed)]);

    // During the outage, the application gives up each lock in a different way.
    let release = h.submit(Command::ReleaseLock { lock: released });
    h.session.drop_lock(dropped, h.now);
    h.submit(Command::FinishLock { lock: lost });
    h.cancel(waiting);
    h.submit(Command::Release {
        key: Key::new(b"e").expect("a key"),
        token: token(7),
        force: true,
    });

    stay_down(&mut h, OUTAGE);
    assert_eq!(h.error(release), ErrorKind::ReleaseUnconfirmed);
    assert_eq!(h.session.in_flight(), 0);

    // The server returns, and receives all of them.
    let slot = h.advance_until_dial();
    h.accept(slot);
    let requests = confirm_all(&mut h, slot);
    assert_eq!(
        requests,
        ["C d", "R a 100", "R b 100", "R c 100", "R e 7 force=1"]
    );

    // The overdue release has ended the lock, so a repeated one is no loss.
    let again = h.submit(Command::ReleaseLock { lock: released });
    let line = h.line(slot);
    h.reply(slot, &format!("R a stale {}", tag(&line)));
    assert_eq!(h.result(again), Some(Ok(CallOutcome::Confirmed)));
}

#[test]
fn unavailable_node_receives_one_overdue_release_at_a_time() {
    const KEYS: [&str; 3] = ["a", "b", "c"];
    const INTERVALS_PER_TIMEOUT: u64 = RETRANSMIT_TIMEOUT / RETRANSMIT_INTERVAL;

    // Leave a single connection, in slot 0, which receives all requests.
    let mut h = Harness::connected(&["a:1"]);
    h.disconnect(1);

    let locks = KEYS.map(|key| h.hold(key, LONG_LEASE_MS, false).lock);
    for lock in locks {
        h.session.drop_lock(lock, h.now);
    }

    // The node declines the releases until they have timed out and become overdue.
    for _ in 0..=INTERVALS_PER_TIMEOUT {
        h.advance(RETRANSMIT_INTERVAL);
        decline_releases(&mut h);
    }

    // The releases now take turns. Each is retransmitted alone, until it times out again. The
    // last round of the loop above was interval 0 of the first turn.
    let turns = KEYS.len() as u64;
    for interval in 1..turns * INTERVALS_PER_TIMEOUT {
        h.advance(RETRANSMIT_INTERVAL);
        let releases = decline_releases(&mut h);
        assert_eq!(releases.len(), 1, "interval {interval}: {releases:?}");
    }

    // Only the first timeout of each release is logged.
    let failures = h.logs.iter().filter(|log| log.event == "release_failed");
    assert_eq!(failures.count(), KEYS.len());

    // Once the node has confirmed one release, the others follow at once.
    h.advance(RETRANSMIT_INTERVAL);
    let requests = confirm_all(&mut h, 0);
    assert_eq!(requests, ["R a 100", "R b 100", "R c 100"]);
}

#[test]
fn overdue_release_does_not_keep_a_closed_session() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold("k", LONG_LEASE_MS, false).lock;
    h.submit(Command::ReleaseLock { lock });
    stay_down(&mut h, RETRANSMIT_TIMEOUT + SECOND);

    h.submit(Command::Close);
    assert!(h.finished);

    let again = h.submit(Command::ReleaseLock { lock });
    assert_eq!(h.error(again), ErrorKind::Closed);
}
