//! `fairlock run` stops its command when the lock is lost, even if the server, the command or `run`
//! itself is paused.

use crate::support::{Process, Server, TempDir, eventually, is_alive, pid};
use rustix::process::Signal;
use std::time::{Duration, Instant};

// Both scripts print their pid first.
const HANDLES_SIGTERM: &str =
    "trap 'echo terminated; exit 0' TERM; echo $$; while :; do sleep 0.01; done";

const IGNORES_SIGTERM: &str = "trap '' TERM; echo $$; while :; do sleep 0.01; done";

fn start(server: &Server, options: &[&str], script: &str) -> (Process, rustix::process::Pid) {
    let mut command = server.fairlock(["run"]);
    command.args(options).args(["k", "--", "sh", "-c", script]);
    let mut process = Process::start(command);
    let leader = pid(process.line().parse().expect("pid"));
    (process, leader)
}

fn token(server: &Server) -> String {
    let outcome = server.run(&["inspect", "--json", "k"]);
    let state: serde_json::Value = serde_json::from_str(&outcome.out).expect("JSON");
    state["token"].as_str().expect("held lock").to_owned()
}

#[test]
fn forced_release_stops_command() {
    let server = Server::start();
    for (options, code) in [
        (&["--lease", "3"][..], 74),
        (&["--lease", "3", "--lost-code", "7"], 7),
    ] {
        let (process, leader) = start(&server, options, HANDLES_SIGTERM);
        assert_eq!(server.run(&["release", "k", &token(&server)]).code, 0);
        let outcome = process.wait();
        assert_eq!(
            (outcome.code, outcome.out.as_str()),
            (code, "terminated\n"),
            "{outcome:?}"
        );
        assert!(outcome.err.contains("lost lock k"), "{outcome:?}");
        assert!(!is_alive(leader));
    }
}

#[test]
fn escalates_to_sigkill() {
    let server = Server::start();
    let (process, leader) = start(&server, &["--lease", "3"], IGNORES_SIGTERM);
    assert_eq!(server.run(&["release", "k", &token(&server)]).code, 0);
    let outcome = process.wait();
    assert_eq!(outcome.code, 74, "{outcome:?}");
    assert!(!is_alive(leader));
}

#[test]
fn on_lost_ignore_keeps_running() {
    let dir = TempDir::new("ignore");
    let gate = dir.file("gate");
    let server = Server::start();
    let script = format!("echo $$; while ! [ -e {gate} ]; do sleep 0.01; done; exit 5");
    let (mut process, leader) = start(&server, &["--lease", "1", "--on-lost", "ignore"], &script);
    assert_eq!(server.run(&["release", "k", &token(&server)]).code, 0);
    process.wait_for_stderr("continues without the lock");
    // Outlast the lease to check that the watchdog does not fire either.
    std::thread::sleep(Duration::from_millis(1500));
    assert!(is_alive(leader));
    dir.write("gate", "");
    assert_eq!(process.wait().code, 5);
}

#[test]
fn lease_is_a_limit_without_keep_alive() {
    let server = Server::start();
    let started = Instant::now();
    let (process, leader) = start(
        &server,
        &["--lease", "1", "--no-keep-alive"],
        HANDLES_SIGTERM,
    );
    let outcome = process.wait();
    assert_eq!(
        (outcome.code, outcome.out.as_str()),
        (74, "terminated\n"),
        "{outcome:?}"
    );
    assert!(
        started.elapsed() > Duration::from_millis(800),
        "stopped before the last eighth of the lease"
    );
    assert!(!is_alive(leader));
    let done = server.run(&[
        "run",
        "--lease",
        "0.9",
        "--no-keep-alive",
        "k",
        "--",
        "true",
    ]);
    assert_eq!(done.code, 0, "{done:?}");
}

#[test]
fn paused_server_stops_command_in_time() {
    let server = Server::start();
    for script in [HANDLES_SIGTERM, IGNORES_SIGTERM] {
        let (process, leader) = start(&server, &["--lease", "2"], script);
        server.signal(Signal::STOP);
        let paused = Instant::now();
        eventually("the command exits", || !is_alive(leader));
        let elapsed = paused.elapsed();
        server.signal(Signal::CONT);
        let outcome = process.wait();
        assert_eq!(outcome.code, 74, "{outcome:?}");
        // The lease was last renewed before the pause, so it expires within two seconds of it.
        assert!(
            elapsed < Duration::from_secs(2),
            "the command lived for {elapsed:?}"
        );
        eventually("the lock is free", || server.state("k") == (false, 0));
    }
}

#[test]
fn wait_on_paused_server_is_bounded() {
    let server = Server::start();
    server.signal(Signal::STOP);
    let started = Instant::now();
    let outcome = server.run(&["run", "--wait", "0.5", "k", "--", "echo", "it ran"]);
    assert!(matches!(outcome.code, 69 | 75), "{outcome:?}");
    assert_eq!(outcome.out, "");
    assert!(
        started.elapsed() < Duration::from_secs(10),
        "{:?}",
        started.elapsed()
    );
    server.signal(Signal::CONT);

    server.acquire("k");
    let waiting = Process::start(server.fairlock(["run", "k", "--", "echo", "it ran"]));
    eventually("the request is queued", || server.state("k") == (true, 1));
    server.signal(Signal::STOP);
    let started = Instant::now();
    waiting.signal(Signal::INT);
    let outcome = waiting.wait();
    server.signal(Signal::CONT);
    assert_eq!(
        (outcome.code, outcome.out.as_str()),
        (130, ""),
        "{outcome:?}"
    );
    assert!(
        started.elapsed() < Duration::from_secs(10),
        "{:?}",
        started.elapsed()
    );
    eventually("the queue is empty", || server.state("k") == (true, 0));
}

#[test]
fn watchdog_covers_paused_run() {
    let server = Server::start();
    for script in [HANDLES_SIGTERM, IGNORES_SIGTERM] {
        let (process, leader) = start(&server, &["--lease", "2"], script);
        process.signal(Signal::STOP);
        let stopped = Instant::now();
        eventually("the command exits", || !is_alive(leader));
        let elapsed = stopped.elapsed();
        process.signal(Signal::CONT);
        let outcome = process.wait();
        assert_eq!(outcome.code, 74, "{outcome:?}");
        assert!(
            elapsed < Duration::from_secs(2),
            "the command lived for {elapsed:?}"
        );
    }
}

#[test]
fn survives_short_pause() {
    let dir = TempDir::new("moment");
    let gate = dir.file("gate");
    let server = Server::start();
    let script = format!("echo $$; while ! [ -e {gate} ]; do sleep 0.01; done; exit 5");
    let (process, leader) = start(&server, &["--lease", "20"], &script);
    process.signal(Signal::STOP);
    std::thread::sleep(Duration::from_millis(200));
    process.signal(Signal::CONT);
    assert!(is_alive(leader));
    dir.write("gate", "");
    let outcome = process.wait();
    assert_eq!((outcome.code, outcome.err.as_str()), (5, ""), "{outcome:?}");
}

#[test]
fn stopped_command_receives_sigterm() {
    let server = Server::start();
    let (process, leader) = start(&server, &["--lease", "3"], HANDLES_SIGTERM);
    rustix::process::kill_process(leader, Signal::STOP).expect("send signal");
    assert_eq!(server.run(&["release", "k", &token(&server)]).code, 0);
    let outcome = process.wait();
    assert_eq!(
        (outcome.code, outcome.out.as_str()),
        (74, "terminated\n"),
        "{outcome:?}"
    );
}

#[test]
fn server_crash_stops_command() {
    let server = Server::start();
    let (process, leader) = start(&server, &["--lease", "2"], HANDLES_SIGTERM);
    drop(server);
    let outcome = process.wait();
    assert_eq!(outcome.code, 74, "{outcome:?}");
    assert!(!is_alive(leader));
}

#[test]
fn reports_loss_detected_at_release() {
    let server = Server::start();
    let script = format!(
        "{} release k $FAIRLOCK_TOKEN",
        env!("CARGO_BIN_EXE_fairlock")
    );
    let outcome = server.run(&["run", "k", "--", "sh", "-c", &script]);
    assert_eq!(outcome.code, 74, "{outcome:?}");
    assert!(outcome.err.contains("lost lock k"), "{outcome:?}");
}
