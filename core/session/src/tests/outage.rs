//! Locks and calls that outlast an outage.

use super::*;

/// Runs a server that confirms every request while `is_up` returns true.
fn serve(h: &mut Harness, is_up: impl Fn(Timestamp) -> bool, until: Timestamp) {
    while h.now < until {
        let up = is_up(h.now);
        for slot in h.slots() {
            let Some(socket) = h.sockets.get(&slot) else {
                continue;
            };
            match (socket.connected, up) {
                (true, false) => h.disconnect(slot),
                (false, false) => h.refuse(slot),
                (false, true) => {
                    h.accept(slot);
                }
                (true, true) => {}
            }
        }

        if up {
            for (slot, line) in h.all_lines() {
                let fields: Vec<&str> = line.split(' ').collect();
                let reply = match fields[0] {
                    opcode @ ("K" | "R" | "C") => {
                        format!("{opcode} {} ok {}", fields[1], tag(&line))
                    }
                    "P" => line.clone(),
                    other => panic!("{other}"),
                };
                if h.sockets.contains_key(&slot) {
                    h.reply(slot, &reply);
                }
            }
        }

        h.advance(MS);
    }
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn keep_alive_survives_short_restart() {
    let mut lost = Vec::new();
    for lease in [1_000, 2_000, 3_000, 4_000, 5_000, 6_000] {
        let mut losses = 0;
        for seed in 0..50 {
            let mut h = Harness::with(&["a:1"], |config| config.seed = seed);
            h.accept_all();
            h.hold("k", lease, true);

            // The server is down for 50 ms. The seeds spread that over one interval of renewal.
            let down_at = h.now + seed * lease * MS / (3 * 50);
            let outage = down_at..down_at + 50 * MS;
            serve(
                &mut h,
                |now| !outage.contains(&now),
                down_at + 2 * lease * MS,
            );
            losses += usize::from(!h.lost.is_empty());
        }
        lost.push((lease, losses));
    }

    assert!(
        lost.iter().all(|(_, losses)| *losses == 0),
        "lost of 50: {lost:?}"
    );
}

#[test]
fn release_survives_two_restarts() {
    let mut failed = 0;
    for seed in 0..50 {
        let mut h = Harness::with(&["a:1"], |config| config.seed = seed);
        h.accept_all();
        let grant = h.hold("k", 60_000, false);

        let begin = h.now;
        let call = h.submit(Command::ReleaseLock { lock: grant.lock });
        // The second outage covers the time of the regular reconnect.
        let second_outage =
            begin + EARLIEST_RECONNECT - 100 * MS..begin + LATEST_RECONNECT + 50 * MS;
        let is_down = |now| now < begin + 50 * MS || second_outage.contains(&now);
        serve(&mut h, |now| !is_down(now), begin + 6 * SECOND);
        failed += usize::from(h.result(call) != Some(Ok(CallOutcome::Confirmed)));
    }

    assert_eq!(failed, 0, "failed releases out of 50");
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn waiting_call_finds_starting_server() {
    // In milliseconds: the outage, `retry_for`, and the longest delay after the server has started.
    // The client redials after a quarter of the outage so far, but after 100 ms at its start and
    // near the end of `retry_for`. Each delay has a margin of 10 ms.
    for (outage, retry_for, delay) in [
        (10, 3_000, 110),
        (1_000, 3_000, 260),
        (2_850, 3_000, 110),
        (8_000, 10_000, 2_010),
        (9_850, 10_000, 110),
    ] {
        for seed in 0..50 {
            let mut h = Harness::with(&["a:1"], |config| {
                config.seed = seed;
                config.retry_for = Duration::from_millis(retry_for);
            });

            let up_at = h.now + outage * MS;
            let call = h.submit(Command::Connect);
            serve(&mut h, |now| now >= up_at, up_at + delay * MS);

            let result = h.result(call);
            assert_eq!(
                result,
                Some(Ok(CallOutcome::Done)),
                "{outage} ms, seed {seed}"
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

    let call = h.acquire("k", Wait::Forever);
    h.advance(SECOND);

    // The node crashes, and the load balancer switches to the next one.
    for slot in [1, 0] {
        h.disconnect(slot);
    }
    h.advance(BACKOFF_STEP);
    h.connect(1);
    h.reply(1, &hello("n1:1"));

    assert_eq!(h.result(call), None);
    assert!(h.line(1).starts_with("A k 30 0 #1."));
}

#[test]
fn observer_survives_outage() {
    let mut h = Harness::connected(&["a:1"]);
    let call = h.submit(Command::Observe {
        key: Key::new(b"e").unwrap(),
        known: Some(token(7)),
    });

    h.advance(600 * SECOND);
    assert_eq!(h.result(call), None);

    while h.sockets.is_empty() {
        h.advance(MS);
    }
    h.accept_all();
    let (slot, line) = h.request("O e 7");

    h.cancel(call);
    assert_eq!(h.line(slot), format!("C e {}", tag(&line)));
}
