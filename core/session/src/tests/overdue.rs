//! Releases and cancels that an outage outlasts.
//!
//! Such a request is *overdue* once it has had no confirmation for `RETRANSMIT_TIMEOUT`. Its call
//! fails, but the session keeps the request and sends it again later (Clients 10).

use super::*;

/// Refuses every connection for `time`.
fn stay_down(h: &mut Harness, time: Micros) {
    for _ in 0..time / (10 * MS) {
        for slot in h.slots() {
            h.disconnect(slot);
        }
        h.advance(10 * MS);
    }
}

/// Accepts the next connection, and returns its slot.
fn come_back(h: &mut Harness) -> PoolSlot {
    while h.sockets.is_empty() {
        h.advance(MS);
    }
    let slot = *h.sockets.keys().next().expect("a dial");
    h.accept(slot);
    slot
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
    let mut h = Harness::connected(&["a:1"]);
    let released = h.hold("a", 3_600_000, false).lock;
    let dropped = h.hold("b", 3_600_000, false).lock;
    let lost = h.hold("c", 1_000, true).lock;
    let waiting = h.acquire("d", Wait::Forever);

    stay_down(&mut h, SECOND);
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

    stay_down(&mut h, 60 * SECOND);
    assert_eq!(h.error(release), ErrorKind::ReleaseUnconfirmed);
    assert_eq!(h.session.in_flight(), 0);

    // The server returns, and receives all of them.
    let slot = come_back(&mut h);
    assert_eq!(
        confirm_all(&mut h, slot),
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
    let mut h = Harness::connected(&["a:1"]);
    h.disconnect(1);
    for lock in ["a", "b", "c"].map(|key| h.hold(key, 3_600_000, false).lock) {
        h.session.drop_lock(lock, h.now);
    }

    // The releases become overdue when their timeout has passed.
    let rounds_until_overdue = RETRANSMIT_TIMEOUT / RETRANSMIT_INTERVAL;
    for round in 0..4 * rounds_until_overdue {
        h.advance(RETRANSMIT_INTERVAL);
        let mut releases = 0;
        for line in h.lines(0) {
            if line.starts_with('R') {
                releases += 1;
                let request = opcode_and_key(&line);
                h.reply(0, &format!("E {request} unavailable {} no", tag(&line)));
            } else {
                h.reply(0, &line);
            }
        }
        if round > rounds_until_overdue {
            assert_eq!(releases, 1, "round {round}");
        }
    }

    let failures = h.logs.iter().filter(|log| log.event == "release_failed");
    assert_eq!(failures.count(), 3);

    h.advance(RETRANSMIT_INTERVAL);
    assert_eq!(confirm_all(&mut h, 0), ["R a 100", "R b 100", "R c 100"]);
}

#[test]
fn overdue_release_does_not_keep_a_closed_session() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold("k", 3_600_000, false).lock;
    h.submit(Command::ReleaseLock { lock });
    stay_down(&mut h, RETRANSMIT_TIMEOUT + SECOND);

    h.submit(Command::Close);
    assert!(h.finished);

    let again = h.submit(Command::ReleaseLock { lock });
    assert_eq!(h.error(again), ErrorKind::Closed);
}
