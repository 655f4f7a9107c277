//! The course of a `run`: the wait for the lock, its lease and its release, and the command's
//! environment and exit code.

use super::script;
use crate::exit;
use crate::support::{KeyState, Server};
use fairlock_test_support::{Process, TempDir, eventually, outcome};
use rustix::process::Signal;
use std::process::Stdio;

#[test]
fn propagates_exit_code_and_releases() {
    let server = Server::start();
    for (text, code) in [
        ("exit 0", 0),
        ("exit 3", 3),
        ("exit 255", 255),
        ("kill -TERM $$", exit::because_of(Signal::TERM)),
        ("kill -KILL $$", exit::because_of(Signal::KILL)),
    ] {
        let outcome = server.run(&script(text));
        assert_eq!((outcome.code, outcome.err.as_str()), (code, ""), "{text}");
        assert_eq!(server.state("k"), KeyState::FREE, "{text}");
    }
}

#[test]
fn exports_key_and_token() {
    let server = Server::start();
    let binary = env!("CARGO_BIN_EXE_fairlock");
    let text =
        format!("echo $FAIRLOCK_KEY $FAIRLOCK_TOKEN; {binary} inspect --json \"$FAIRLOCK_KEY\"");
    let outcome = server.run(&["run", "a key", "--", "sh", "-c", &text]);
    assert_eq!(outcome.code, 0, "{outcome:?}");

    // The exported token is the one that the server reports for the key.
    let mut lines = outcome.out.lines();
    let token = lines
        .next()
        .and_then(|line| line.strip_prefix("a key "))
        .expect("key and token");
    let state = lines.next().expect("the state");
    let state: serde_json::Value = serde_json::from_str(state).expect("JSON");
    assert_eq!(state["state"], "held");
    assert_eq!(state["token"], token);
}

#[test]
fn command_inherits_stdin() {
    let server = Server::start();
    let mut command = server.fairlock(["run", "k", "--", "cat"]);
    command.stdin(Stdio::piped());
    let mut process = Process::start(command);

    process.input("through\n");
    process.close_input();
    let outcome = process.wait();
    assert_eq!((outcome.code, outcome.out.as_str()), (0, "through\n"));
}

/// The job never ran, so not even `--min-hold` may keep the key.
#[test]
fn spawn_failure_releases_lock() {
    let dir = TempDir::new("not-executable");
    let file = dir.write("file", "no program");
    let server = Server::start();

    for (command, code) in [
        ("/no/such/command", exit::NOT_FOUND),
        ("no-such-command-at-all", exit::NOT_FOUND),
        (file.as_str(), exit::NOT_EXECUTABLE),
        ("/", exit::NOT_EXECUTABLE),
    ] {
        let outcome = server.run(&["run", "--min-hold=1h", "k", "--", command]);
        assert_eq!(outcome.code, code, "{outcome:?}");
        assert!(outcome.err.contains(command), "{outcome:?}");
        assert_eq!(outcome.err.lines().count(), 1, "{outcome:?}");
        assert_eq!(server.state("k"), KeyState::FREE, "{command}");
    }
}

#[test]
fn failed_set_is_released_before_exit() {
    // An exit that does not wait for the releases loses them only in some runs. Many long keys and
    // several rounds make that likely. The exact values do not matter.
    const ROUNDS: usize = 10;
    const KEYS: usize = 900;
    const KEY_DIGITS: usize = 400;

    let server = Server::start();
    server.run(&["acquire", "--lease=1h", "z"]);

    // The set acquires `z` last, and so fails with all other keys to release.
    for round in 0..ROUNDS {
        let mut command = server.fairlock(["run", "-n", "--lease=1h", "z"]);
        for number in 0..KEYS {
            command.arg(format!("--also=file:{round}:{number:0KEY_DIGITS$}"));
        }
        command.args(["--", "true"]);
        assert_eq!(outcome(command).code, exit::NOT_ACQUIRED);
    }

    eventually("the releases", || {
        !server.run(&["locks"]).out.contains("file:")
    });
}

#[test]
fn timeout_code_is_configurable() {
    let server = Server::start();
    server.acquire("k");

    for wait in [&["--no-wait"][..], &["--wait", "0.5"]] {
        for (option, code) in [
            (&[][..], exit::NOT_ACQUIRED),
            (&["--timeout-code", "3"], 3),
            (&["--timeout-code", "0"], 0),
        ] {
            let args = [&["run"][..], wait, option, &["k", "--", "echo", "it ran"]].concat();
            let outcome = server.run(&args);

            assert_eq!(
                (outcome.code, outcome.out.as_str()),
                (code, ""),
                "{args:?}: {outcome:?}"
            );
            // With code 0, the timeout is no error and is not reported.
            assert_eq!(
                outcome.err.lines().count(),
                usize::from(code != 0),
                "{outcome:?}"
            );
        }
    }
    assert_eq!(server.state("k"), KeyState::HELD);
}

#[test]
fn commands_run_in_fifo_order() {
    const COMMANDS: u64 = 5;

    let dir = TempDir::new("order");
    let log = dir.file("log");
    let server = Server::start();
    let held = server.acquire("k");

    let mut waiting = Vec::new();
    for number in 1..=COMMANDS {
        let text = format!("echo begin {number} >>{log}; echo end {number} >>{log}");
        waiting.push(Process::start(server.fairlock(script(&text))));
        eventually("the request is queued", || {
            server.state("k") == KeyState::with_waiters(number)
        });
    }

    assert_eq!(server.run(&["release", "k", &held]).code, 0);
    for process in waiting {
        assert_eq!(process.wait().code, 0);
    }

    let expected: String = (1..=COMMANDS)
        .map(|number| format!("begin {number}\nend {number}\n"))
        .collect();
    assert_eq!(std::fs::read_to_string(&log).expect("read log"), expected);
}

#[test]
fn renews_lease() {
    let server = Server::start();
    // The command outlasts the lease by half.
    let text = "sleep 4.5; echo $FAIRLOCK_TOKEN";
    let outcome = server.run(&["run", "--lease", "3", "k", "--", "sh", "-c", text]);
    assert_eq!((outcome.code, outcome.err.as_str()), (0, ""), "{outcome:?}");
    assert_eq!(server.state("k"), KeyState::FREE);
}

#[test]
fn rejects_lease_above_server_limit() {
    let server = Server::start_with(&["--max-lease", "5"], &[]);
    let outcome = server.run(&["run", "--lease", "6", "k", "--", "true"]);
    assert_eq!(outcome.code, exit::USAGE, "{outcome:?}");
    assert!(outcome.err.contains("max_lease"), "{outcome:?}");
}
