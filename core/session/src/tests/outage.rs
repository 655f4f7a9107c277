//! Locks and releases during short outages and overload.

use super::*;

/// Runs a server that confirms every request while `is_up` returns true.
fn serve(h: &mut Harness, is_up: impl Fn(Timestamp) -> bool, until: Timestamp) {
    while h.now < until {
        let up = is_up(h.now);
        for index in h.sockets.keys().copied().collect::<Vec<_>>() {
            let Some(socket) = h.sockets.get(&index) else {
                continue;
            };
            match (socket.connected, up) {
                (true, false) => h.disconnect(index),
                (false, false) => h.refuse(index),
                (false, true) => {
                    h.accept(index);
                }
                (true, true) => {}
            }
        }

        if up {
            for (index, line) in h.all_lines() {
                let fields: Vec<&str> = line.split(' ').collect();
                let reply = match fields[0] {
                    "K" | "R" | "C" => format!("{} {} ok {}", fields[0], fields[1], tag(&line)),
                    "P" => line.clone(),
                    other => panic!("{other}"),
                };
                if h.sockets.contains_key(&index) {
                    h.reply(index, &reply);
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
        let mut times = 0;
        for seed in 0..50 {
            let mut h = Harness::with(&["a:1"], |config| config.seed = seed);
            h.accept_all();
            h.hold("k", lease, true);

            // The server is down for 50 ms. The seeds spread that over one interval of renewal.
            let gone = h.now + seed * lease * MS / 150;
            let until = gone + 2 * lease * MS;
            serve(&mut h, |now| !(gone..gone + 50 * MS).contains(&now), until);
            times += usize::from(!h.lost.is_empty());
        }
        lost.push((lease, times));
    }

    assert!(
        lost.iter().all(|(_, times)| *times == 0),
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
        let down =
            |now| now < begin + 50 * MS || (begin + 2_600 * MS..begin + 3_350 * MS).contains(&now);
        serve(&mut h, |now| !down(now), begin + 6 * SECOND);
        failed += usize::from(h.result(call) != Some(Ok(CallOutcome::Confirmed)));
    }

    assert_eq!(failed, 0, "failed releases out of 50");
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn waiting_call_finds_starting_server() {
    // The outage, `retry_for`, and the longest delay after the server has started.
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
    for index in [0, 1] {
        h.connect(index);
        h.reply(index, &hello("n0:1"));
    }

    let call = h.acquire("k", Wait::Forever);
    h.advance(SECOND);

    // The node crashes, and the load balancer switches to the next one.
    for index in [1, 0] {
        h.disconnect(index);
    }
    h.advance(20 * MS);
    h.connect(1);
    h.reply(1, &hello("n1:1"));

    assert_eq!(h.result(call), None);
    assert!(h.line(1).starts_with("A k 30 0 #1."));
}

#[test]
fn full_session_accepts_release_and_close() {
    let mut h = Harness::connected(&["a:1"]);
    let grant = h.hold("k", 60_000, false);
    for _ in 0..crate::session::MAX_IN_FLIGHT {
        h.acquire("k", Wait::Forever);
    }

    let releasing = h.submit(Command::ReleaseLock { lock: grant.lock });
    let closing = h.submit(Command::Close);
    assert_eq!((h.result(releasing), h.result(closing)), (None, None));
}
