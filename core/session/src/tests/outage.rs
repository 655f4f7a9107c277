//! Locks and calls that outlast an outage.

use super::*;

/// The number of random seeds per scenario. The seed decides the jitter of the reconnects.
const SEEDS: u64 = 50;
/// How long the server is down for a quick restart.
const RESTART: Micros = 50 * MS;

/// Plays a server until the time `until`. It is down whenever `is_down` returns true.
fn serve(h: &mut Harness, is_down: impl Fn(Timestamp) -> bool, until: Timestamp) {
    while h.now < until {
        if is_down(h.now) {
            drop_connections(h);
        } else {
            h.accept_all();
            confirm_requests(h);
        }
        h.advance(MS);
    }
}

/// Breaks the established connections, and refuses the dials.
fn drop_connections(h: &mut Harness) {
    for slot in h.slots() {
        if h.sockets[&slot].connected {
            h.disconnect(slot);
        } else {
            h.refuse(slot);
        }
    }
}

/// Answers the pings, and confirms the renewals, releases and cancels.
fn confirm_requests(h: &mut Harness) {
    for (slot, line) in h.all_lines() {
        let reply = match &line[..1] {
            "K" | "R" | "C" => format!("{} ok {}", opcode_and_key(&line), tag(&line)),
            "P" => line,
            _ => panic!("unexpected request: {line}"),
        };
        h.reply(slot, &reply);
    }
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn keep_alive_survives_short_restart() {
    for lease_ms in [1_000, 2_000, 3_000, 4_000, 5_000, 6_000] {
        let lease = lease_ms * MS;
        let renewal_interval = lease / 3;

        for seed in 0..SEEDS {
            let mut h = Harness::with(&["a:1"], |config| config.seed = seed);
            h.accept_all();
            h.hold("k", lease_ms, true);

            // The seeds also spread the restarts evenly over one renewal interval.
            let down_at = h.now + renewal_interval * seed / SEEDS;
            let outage = down_at..down_at + RESTART;
            // After two leases, the lock is still held only if the renewals have resumed.
            let until = down_at + 2 * lease;
            serve(&mut h, |now| outage.contains(&now), until);

            assert_eq!(h.lost, [], "lease of {lease_ms} ms, seed {seed}");
        }
    }
}

/// A release that waited for the regular reconnect would run into the second outage, and would time
/// out before the reconnect after that.
#[test]
fn release_reaches_server_between_two_outages() {
    for seed in 0..SEEDS {
        let mut h = Harness::with(&["a:1"], |config| config.seed = seed);
        h.accept_all();
        let grant = h.hold("k", 60_000, false);

        // The second outage covers every possible time of the regular reconnect, with margins.
        let begin = h.now;
        let first_outage = begin..begin + RESTART;
        let second_outage =
            begin + EARLIEST_RECONNECT - 2 * RESTART..begin + LATEST_RECONNECT + RESTART;
        let is_down = |now| first_outage.contains(&now) || second_outage.contains(&now);

        let call = h.submit(Command::ReleaseLock { lock: grant.lock });
        serve(&mut h, is_down, begin + RETRANSMIT_TIMEOUT + SECOND);
        let result = h.result(call);
        assert_eq!(result, Some(Ok(CallOutcome::Confirmed)), "seed {seed}");
    }
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn waiting_call_finds_starting_server() {
    // Allows for the steps of `serve`.
    const MARGIN: Micros = 10 * MS;
    const LONG_RETRY_FOR: Micros = 10 * SECOND;
    // The rest of `retry_for` after the longest outages. It leaves time for one more dial.
    const TIME_LEFT: Micros = MIN_RECONNECT_DELAY * 3 / 2;

    // The client redials after a quarter of the outage so far, but after `MIN_RECONNECT_DELAY` at
    // the start of the outage and near the end of `retry_for`.
    for (outage, retry_for, redial_delay) in [
        (10 * MS, RETRY_FOR, MIN_RECONNECT_DELAY),
        (SECOND, RETRY_FOR, SECOND / 4),
        (RETRY_FOR - TIME_LEFT, RETRY_FOR, MIN_RECONNECT_DELAY),
        (8 * SECOND, LONG_RETRY_FOR, 8 * SECOND / 4),
        (
            LONG_RETRY_FOR - TIME_LEFT,
            LONG_RETRY_FOR,
            MIN_RECONNECT_DELAY,
        ),
    ] {
        for seed in 0..SEEDS {
            let mut h = Harness::with(&["a:1"], |config| {
                config.seed = seed;
                config.retry_for = Duration::from_micros(retry_for);
            });

            let up_at = h.now + outage;
            let call = h.submit(Command::Connect);
            serve(&mut h, |now| now < up_at, up_at + redial_delay + MARGIN);

            let result = h.result(call);
            assert_eq!(
                result,
                Some(Ok(CallOutcome::Done)),
                "outage of {} ms, seed {seed}",
                outage / MS
            );
        }
    }
}

#[test]
fn call_survives_crash_behind_load_balancer() {
    let hello = |node: &str| {
        format!("H 1 role=active node={node} active={node} peers=n0:1,n1:1,n2:1 server=0")
    };
    let mut h = Harness::new(&["svc:1"]);
    for slot in [0, 1] {
        h.connect(slot);
        h.reply(slot, &hello("n0:1"));
    }

    // The request waits in the queue of `n0:1`, on slot 1.
    let call = h.acquire("k", Wait::Forever);
    h.advance(SECOND);

    // The node crashes, and the load balancer switches to the next one.
    for slot in [1, 0] {
        h.disconnect(slot);
    }
    h.advance(BACKOFF_STEP);
    h.connect(1);
    h.reply(1, &hello("n1:1"));

    // The new node receives a retry.
    assert_eq!(h.result(call), None);
    assert!(h.line(1).starts_with("A k 30 0 #1."));
}

/// Unlike an acquire, an observer does not give up after `retry_for`.
#[test]
fn observer_survives_outage() {
    // Far longer than any timeout of the session.
    const OUTAGE: Micros = 600 * SECOND;

    // The request `O key token` waits until the leader has another token.
    let mut h = Harness::connected(&["a:1"]);
    let call = h.submit(Command::Observe {
        key: Key::new(b"e").unwrap(),
        known: Some(token(7)),
    });
    h.request("O e 7");

    // The server falls silent, so the connections and all later dials time out.
    h.advance(OUTAGE);
    assert!(h.sockets.values().all(|socket| !socket.connected));
    assert_eq!(h.result(call), None);

    // The client is still dialing. It repeats the request when the server returns.
    h.advance_until_dial();
    h.accept_all();
    let (slot, line) = h.request("O e 7");

    // The call can still be cancelled.
    h.cancel(call);
    assert_eq!(h.line(slot), format!("C e {}", tag(&line)));
}
