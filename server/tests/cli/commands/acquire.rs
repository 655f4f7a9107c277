//! `acquire`, `renew` and `release`, and the options that `run` shares with `acquire`.

use super::json;
use crate::exit;
use crate::support::{KeyState, Server, expect_exit};
use fairlock::__internal::protocol::limits::VALUE_BYTES;
use fairlock_test_support::{Process, eventually, outcome};
use rustix::process::Signal;

#[test]
fn token_renews_and_releases_its_lock_and_is_then_stale() {
    /// The renewed lease in seconds. It far exceeds the default of 30.
    const LEASE: f64 = 100.0;
    /// The seconds that may pass between the renewal and the query.
    const MAX_ELAPSED: f64 = 10.0;

    let server = Server::start();
    let token = server.acquire("order:42");
    // A double cannot hold every integer of this size, so JSON must carry tokens as strings.
    assert!(
        token.parse::<u64>().is_ok_and(|token| token > 1 << 53),
        "{token}"
    );
    assert_eq!(server.state("order:42"), KeyState::HELD);

    let renewed = server.run(&["renew", "--lease", &LEASE.to_string(), "order:42", &token]);
    assert_eq!(
        (renewed.code, renewed.out.as_str(), renewed.err.as_str()),
        (0, "", "")
    );

    // The renewal has replaced the lease, and kept the token.
    let state = json(&server.run(&["inspect", "--json", "order:42"]).out);
    let remaining = state["remaining"].as_f64().expect("seconds");
    assert!(remaining > LEASE - MAX_ELAPSED, "{state}");
    assert_eq!(state["token"], token);

    let released = server.run(&["release", "order:42", &token]);
    assert_eq!(
        (released.code, released.out.as_str(), released.err.as_str()),
        (0, "", "")
    );
    assert_eq!(server.state("order:42"), KeyState::FREE);

    // The token is now stale.
    for command in ["release", "renew"] {
        let stale = server.run(&[command, "order:42", &token]);
        assert_eq!(stale.code, exit::LOST, "{stale:?}");
        assert!(
            stale.err.contains(&token) && stale.err.contains("order:42"),
            "{stale:?}"
        );
    }
}

#[test]
fn acquire_and_run_publish_a_value() {
    let server = Server::start();
    assert_eq!(server.run(&["acquire", "--value", "job 7", "k"]).code, 0);
    let state = json(&server.run(&["inspect", "--json", "k"]).out);
    assert_eq!(state["value"], "job 7");

    // The command lists its own lock. The value is in the last column.
    let binary = env!("CARGO_BIN_EXE_fairlock");
    let listed = server.run(&["run", "--value=note", "l", "--", binary, "locks"]);
    assert!(listed.out.ends_with("  note\n"), "{listed:?}");

    // A value above the limit is rejected.
    let long = "v".repeat(VALUE_BYTES + 1);
    assert_eq!(
        server.run(&["acquire", "--value", &long, "m"]).code,
        exit::USAGE
    );
}

#[test]
fn acquire_fails_on_held_lock() {
    let server = Server::start();
    server.acquire("k");
    for args in [
        &["acquire", "--no-wait", "k"][..],
        &["acquire", "--wait", "0.5", "k"],
    ] {
        let outcome = server.run(args);
        assert_eq!(
            (outcome.code, outcome.out.as_str()),
            (exit::NOT_ACQUIRED, ""),
            "{args:?}: {outcome:?}"
        );
        assert_eq!(outcome.err.lines().count(), 1, "{args:?}: {outcome:?}");
    }
    assert_eq!(server.state("k"), KeyState::HELD);
}

#[test]
fn waiter_acquires_after_release() {
    let server = Server::start();
    // The lease outlasts the test, so its expiry cannot wake the waiter.
    let first = expect_exit(&server, "acquire --lease=1h k", 0);
    let first = first.trim_end();
    let waiting = Process::start(server.fairlock(["acquire", "k"]));
    eventually("the request is queued", || {
        server.state("k") == KeyState::with_waiters(1)
    });

    assert_eq!(server.run(&["release", "k", first]).code, 0);
    let outcome = waiting.wait();
    assert_eq!(outcome.code, 0, "{outcome:?}");
    let first: u64 = first.parse().expect("a token");
    let second: u64 = outcome.out.trim_end().parse().expect("a token");
    assert!(second > first);
}

#[test]
fn signal_cancels_acquire() {
    let server = Server::start();
    server.acquire("k");

    // After cancelling, the command raises SIGINT and SIGTERM again. After SIGHUP, it exits.
    for (signal, code) in [
        (Signal::INT, exit::killed_by(Signal::INT)),
        (Signal::TERM, exit::killed_by(Signal::TERM)),
        (Signal::HUP, exit::because_of(Signal::HUP)),
    ] {
        let waiting = Process::start(server.fairlock(["acquire", "k"]));
        eventually("the request is queued", || {
            server.state("k") == KeyState::with_waiters(1)
        });

        waiting.signal(signal);
        assert_eq!(waiting.wait().code, code);
        assert_eq!(server.state("k"), KeyState::HELD);
    }
}

/// Nobody has learned the token, so the key must be freed despite `--min-hold`.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
fn acquire_releases_on_output_error() {
    let server = Server::start();
    let full = std::fs::OpenOptions::new()
        .write(true)
        .open("/dev/full")
        .expect("open /dev/full");
    let mut command = server.fairlock(["acquire", "--min-hold=1h", "k"]);
    command.stdout(full);
    let outcome = outcome(command);
    assert_eq!(outcome.code, exit::FAILED, "{outcome:?}");
    assert_eq!(server.state("k"), KeyState::FREE);
}

/// The options of `flock(1)` keep their meaning, so that scripts are easy to port.
#[test]
fn accepts_flock_options() {
    let server = Server::start();
    server.acquire("k");
    for (line, code) in [
        ("run -n k -- true", exit::NOT_ACQUIRED),
        ("run -nE1 k -- true", 1),
        ("run -w 500ms -E 0 k -- false", 0),
        ("run --nonblock --conflict-exit-code 4 k -- true", 4),
        (
            "run --exclusive --timeout 0.1 k -- true",
            exit::NOT_ACQUIRED,
        ),
        ("run -xo --nb k -- true", exit::NOT_ACQUIRED),
        ("acquire -w 0.5 -E 9 k", 9),
        ("acquire -n -E 0 k", 0),
    ] {
        let output = expect_exit(&server, line, code);
        // A conflict is silent exactly if its exit code is 0.
        assert_eq!(output.is_empty(), code == 0, "{line}: {output}");
    }
}
