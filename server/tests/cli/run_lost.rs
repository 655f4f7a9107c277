//! What `fairlock run` does when it loses its lock, and when the server, the watchdog or `run`
//! itself is paused or killed.

use crate::exit;
use crate::support::{KeyState, Server, leads_session};
use fairlock_test_support::{Process, TempDir, eventually, is_alive, pid};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use std::io::{ErrorKind, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::time::{Duration, Instant};

/// Prints its pid, and then runs until SIGTERM, which it reports.
const HANDLES_SIGTERM: &str =
    "trap 'echo terminated; exit 0' TERM; echo $$; while :; do sleep 0.01; done";

/// Prints its pid, and then runs until it is killed.
const IGNORES_SIGTERM: &str = "trap '' TERM; echo $$; while :; do sleep 0.01; done";

/// Scripts with their leases in seconds. SIGTERM comes about 1/8 of the lease before the expiry and
/// SIGKILL 1/16, so each script has a margin of about 0.5 s for scheduling delays.
const SCRIPTS_AND_LEASES: [(&str, u64); 2] = [(HANDLES_SIGTERM, 4), (IGNORES_SIGTERM, 8)];

/// The lease for tests that take the lock away from `run`. SIGKILL follows SIGTERM after 1/16 of
/// the lease, which leaves a handler almost 0.2 s.
const SHORT_LEASE: &str = "3";

/// Runs `script` under lock `k`. Returns `run`, which leads a new process group, and the pid that
/// the script prints first.
fn start(server: &Server, options: &[&str], script: &str) -> (Process, Pid) {
    let mut command = server.fairlock(["run"]);
    command.args(options).args(["k", "--", "sh", "-c", script]);
    command.process_group(0);
    let mut process = Process::start(command);
    let first_pid = pid(process.line().parse().expect("pid"));
    (process, first_pid)
}

/// Returns a command line that runs `script` in another shell, which expands its variables.
fn in_new_shell(script: &str) -> String {
    format!("sh -c \"{}\"", script.replace('$', "\\$"))
}

/// Takes lock `k` from its holder by releasing the holder's token.
fn release_by_token(server: &Server) {
    let outcome = server.run(&["inspect", "--json", "k"]);
    let state: serde_json::Value = serde_json::from_str(&outcome.out).expect("JSON");
    let token = state["token"].as_str().expect("held lock");
    assert_eq!(server.run(&["release", "k", token]).code, 0);
}

#[test]
fn killed_run_frees_its_key_after_the_disconnect_delay() {
    const DELAY: Duration = Duration::from_secs(2);

    let server = Server::start();
    let delay = DELAY.as_secs().to_string();
    let options = ["--lease", "1h", "--release-after-disconnect", &delay];
    let (process, command) = start(&server, &options, IGNORES_SIGTERM);

    // The wait covers the delay on a busy machine, and is far shorter than the lease.
    let killed_at = Instant::now();
    process.signal(Signal::KILL);
    assert_eq!(server.run(&["acquire", "--wait", "20", "k"]).code, 0);
    assert!(killed_at.elapsed() >= DELAY);
    assert!(!is_alive(command));
}

/// A paused `run` would not notice that its connections break, so the watchdog must not wait for
/// the end of the lease.
#[test]
fn disconnect_delay_stops_command_of_paused_run_before_the_lease_ends() {
    let server = Server::start();
    let options = ["--lease", "1h", "--release-after-disconnect", "2"];
    let (mut process, _) = start(&server, &options, HANDLES_SIGTERM);

    process.signal(Signal::STOP);
    assert_eq!(process.line(), "terminated");
    process.signal(Signal::CONT);
    assert_eq!(process.wait().code, exit::LOST);
}

#[test]
fn release_by_another_client_stops_command() {
    let server = Server::start();
    for (options, code) in [
        // No renewal is due, so only the server's notification can stop this one.
        (&["--lease", "1h"][..], exit::LOST),
        (&["--lease", SHORT_LEASE, "--lost-code", "7"], 7),
    ] {
        let (process, command) = start(&server, options, HANDLES_SIGTERM);

        release_by_token(&server);
        let outcome = process.wait();
        assert_eq!(
            (outcome.code, outcome.out.as_str()),
            (code, "terminated\n"),
            "{outcome:?}"
        );
        assert!(outcome.err.contains("lost lock k"), "{outcome:?}");
        assert!(!is_alive(command));
    }
}

#[test]
fn escalates_to_sigkill() {
    let server = Server::start();
    let (process, command) = start(&server, &["--lease", SHORT_LEASE], IGNORES_SIGTERM);

    release_by_token(&server);
    let outcome = process.wait();
    assert_eq!(outcome.code, exit::LOST, "{outcome:?}");
    assert!(!is_alive(command));
}

#[test]
fn loss_stops_a_child_in_another_session() {
    let server = Server::start();
    for child_script in [HANDLES_SIGTERM, IGNORES_SIGTERM] {
        let script = format!("setsid {} & wait", in_new_shell(child_script));
        let (mut process, child) = start(&server, &["--lease", SHORT_LEASE], &script);

        release_by_token(&server);
        assert_eq!(process.status().code(), Some(exit::LOST));
        assert!(!is_alive(child));
    }
}

/// A server may still have the grant of a lost lock, so `run` tries to release it before exiting.
/// Here the server is gone, and the error message proves the attempt.
#[test]
fn waits_for_the_release_after_a_loss() {
    let server = Server::start();
    // The short disconnect delay, not the lease, ends the lock once the server is gone.
    let options = ["--lease", "1h", "--release-after-disconnect", "1"];
    let (mut process, command) = start(&server, &options, HANDLES_SIGTERM);

    server.signal(Signal::KILL);
    eventually("the job is stopped", || !is_alive(command));
    process.wait_for_stderr("cannot release the lost lock");
    assert_eq!(process.wait().code, exit::LOST);
}

#[test]
fn loss_names_the_option_that_ended_the_renewals() {
    let server = Server::start();
    // With either option, the renewals end before the lease of 1 s does, and the lock expires.
    for option in [&["--max-hold", "0.1"][..], &["--no-keep-alive"]] {
        let options = [&["--lease", "1"], option].concat();
        let (process, _) = start(&server, &options, HANDLES_SIGTERM);

        let outcome = process.wait();
        let option_name = option[0];
        assert!(outcome.err.contains(option_name), "{outcome:?}");
    }
}

#[test]
fn on_lost_ignore_keeps_running() {
    let dir = TempDir::new("ignore");
    let gate = dir.file("gate");
    let server = Server::start();
    let script = format!("echo $$; while ! [ -e {gate} ]; do sleep 0.01; done; exit 5");
    let (mut process, command) = start(&server, &["--lease", "1", "--on-lost", "ignore"], &script);

    release_by_token(&server);
    process.wait_for_stderr("continues without the lock");
    // Outlast the lease of 1 s by half, to check that the watchdog does not fire either.
    std::thread::sleep(Duration::from_millis(1500));
    assert!(is_alive(command));

    dir.write("gate", "");
    assert_eq!(process.wait().code, 5);
}

#[test]
fn lease_is_a_limit_without_keep_alive() {
    // SIGTERM is due after about 7/8 of the lease of 1 s, which is 875 ms. This is rounded down.
    const EARLIEST_STOP: Duration = Duration::from_millis(800);

    let server = Server::start();
    let started = Instant::now();
    let (process, command) = start(
        &server,
        &["--lease", "1", "--no-keep-alive"],
        HANDLES_SIGTERM,
    );

    let outcome = process.wait();
    assert_eq!(
        (outcome.code, outcome.out.as_str()),
        (exit::LOST, "terminated\n"),
        "{outcome:?}"
    );
    assert!(
        started.elapsed() > EARLIEST_STOP,
        "stopped before the last eighth of the lease"
    );
    assert!(!is_alive(command));

    // A lease below 1 s is too short to renew, but is accepted without renewals.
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
    for (script, lease) in SCRIPTS_AND_LEASES {
        let (process, command) = start(&server, &["--lease", &lease.to_string()], script);

        server.signal(Signal::STOP);
        let paused = Instant::now();
        eventually("the command exits", || !is_alive(command));
        let elapsed = paused.elapsed();
        server.signal(Signal::CONT);

        let outcome = process.wait();
        assert_eq!(outcome.code, exit::LOST, "{outcome:?}");
        // The lease was last renewed before the pause, so it expires within a lease of it.
        assert!(
            elapsed < Duration::from_secs(lease),
            "the command lived for {elapsed:?}"
        );
        eventually("the lock is free", || server.state("k") == KeyState::FREE);
    }
}

#[test]
fn wait_on_paused_server_is_bounded() {
    // The client's connect timeout and retry period are 3 s each. The rest is for a busy machine.
    const GIVE_UP_LIMIT: Duration = Duration::from_secs(10);

    let server = Server::start();

    // `--wait` bounds the wait.
    server.signal(Signal::STOP);
    let started = Instant::now();
    let outcome = server.run(&["run", "--wait", "0.5", "k", "--", "echo", "it ran"]);
    assert_eq!(outcome.code, exit::UNREACHABLE, "{outcome:?}");
    assert_eq!(outcome.out, "");
    assert!(started.elapsed() < GIVE_UP_LIMIT, "{:?}", started.elapsed());
    server.signal(Signal::CONT);

    // A signal ends an unlimited wait, although its cancellation gets no reply.
    server.acquire("k");
    let waiting = Process::start(server.fairlock(["run", "k", "--", "echo", "it ran"]));
    eventually("the request is queued", || {
        server.state("k") == KeyState::with_waiters(1)
    });

    server.signal(Signal::STOP);
    let started = Instant::now();
    waiting.signal(Signal::INT);
    let outcome = waiting.wait();
    server.signal(Signal::CONT);

    assert_eq!(
        (outcome.code, outcome.out.as_str()),
        (exit::killed_by(Signal::INT), ""),
        "{outcome:?}"
    );
    assert!(started.elapsed() < GIVE_UP_LIMIT, "{:?}", started.elapsed());
    eventually("the queue is empty", || server.state("k") == KeyState::HELD);
}

#[test]
fn watchdog_covers_paused_run() {
    let server = Server::start();
    for (script, lease) in SCRIPTS_AND_LEASES {
        let (process, command) = start(&server, &["--lease", &lease.to_string()], script);

        process.signal(Signal::STOP);
        let stopped = Instant::now();
        eventually("the command exits", || !is_alive(command));
        let elapsed = stopped.elapsed();

        process.signal(Signal::CONT);
        let outcome = process.wait();
        assert_eq!(outcome.code, exit::LOST, "{outcome:?}");
        assert!(
            elapsed < Duration::from_secs(lease),
            "the command lived for {elapsed:?}"
        );
    }
}

#[test]
fn watchdog_covers_paused_process_group() {
    let server = Server::start();
    // timeout(1) moves to another process group, which keeps running.
    let inner = in_new_shell(IGNORES_SIGTERM);
    let script = format!("timeout 600 {inner} & echo $PPID; wait");
    // The watchdog acts only when the lease is about to expire, so the lease is short.
    let (mut process, first) = start(&server, &["--lease", "2"], &script);

    // The pids of the watchdog and of the inner shell arrive in either order.
    let second = pid(process.line().parse().expect("pid"));
    let pids = [first, second];
    eventually("the watchdog has its own session", || {
        pids.into_iter().any(leads_session)
    });

    kill_process_group(process.pid(), Signal::STOP).expect("send signal");
    eventually("the job and the watchdog exit", || {
        !pids.into_iter().any(is_alive)
    });
    process.signal(Signal::CONT);
    assert_eq!(process.wait().code, exit::LOST);
}

/// Only the watchdog signals the job, so `run` must resume it to stop the command.
#[test]
fn paused_watchdog_is_resumed() {
    let server = Server::start();
    let (process, watchdog) = start(
        &server,
        &["--lease", SHORT_LEASE],
        "echo $PPID; exec sleep 600",
    );

    kill_process(watchdog, Signal::STOP).expect("send signal");
    assert_eq!(server.run(&["release", "--force", "k"]).code, 0);
    assert_eq!(process.wait().code, exit::LOST);
}

#[test]
fn loss_stops_background_process_despite_close() {
    let server = Server::start();
    let script = "(trap '' TERM; exec sh -c 'echo $$; exec sleep 600') & wait";
    let (mut process, child) = start(&server, &["--lease", SHORT_LEASE, "--close"], script);

    assert_eq!(server.run(&["release", "--force", "k"]).code, 0);
    assert_eq!(process.status().code(), Some(exit::LOST));
    assert!(!is_alive(child));
}

/// Fills the socket's buffer, so that every further write blocks until the peer reads.
fn fill(socket: &mut UnixStream) {
    socket.set_nonblocking(true).expect("set mode");
    loop {
        match socket.write(&[0; 1024]) {
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => break,
            Err(error) => panic!("cannot fill the socket: {error}"),
        }
    }
    socket.set_nonblocking(false).expect("set mode");
}

#[test]
fn blocked_stderr_neither_delays_sigterm_nor_prevents_exit() {
    // Without help from `run`, the watchdog would act after 7/8 of the lease, or almost 8 s.
    const LEASE: &str = "9s";
    const SIGTERM_LIMIT: Duration = Duration::from_secs(7);

    let server = Server::start();
    let (mut stderr, _unread) = UnixStream::pair().expect("socket pair");
    fill(&mut stderr);

    // The command exits at once, and leaves the handler in the background.
    let script = format!("({HANDLES_SIGTERM}) 2>/dev/null &");
    let mut command = server.fairlock(["run", "--lease", LEASE, "k", "--", "sh", "-c", &script]);
    command.stderr(OwnedFd::from(stderr));
    let mut process = Process::start(command);
    process.line();

    assert_eq!(server.run(&["release", "--force", "k"]).code, 0);
    let released = Instant::now();
    assert_eq!(process.line(), "terminated");
    assert!(released.elapsed() < SIGTERM_LIMIT);
    assert_eq!(process.status().code(), Some(exit::LOST));
}

/// A pause of `run` that is far shorter than the lease is no reason to stop the command.
#[test]
fn survives_short_pause() {
    let dir = TempDir::new("moment");
    let gate = dir.file("gate");
    let server = Server::start();
    let script = format!("echo $$; while ! [ -e {gate} ]; do sleep 0.01; done; exit 5");
    let (process, command) = start(&server, &["--lease", "20"], &script);

    process.signal(Signal::STOP);
    std::thread::sleep(Duration::from_millis(200));
    process.signal(Signal::CONT);

    assert!(is_alive(command));
    dir.write("gate", "");
    let outcome = process.wait();
    assert_eq!((outcome.code, outcome.err.as_str()), (5, ""), "{outcome:?}");
}

/// A stopped process runs its handler only if it also receives SIGCONT.
#[test]
fn stopped_command_receives_sigterm() {
    let server = Server::start();
    let (process, command) = start(&server, &["--lease", SHORT_LEASE], HANDLES_SIGTERM);

    kill_process(command, Signal::STOP).expect("send signal");
    release_by_token(&server);
    let outcome = process.wait();
    assert_eq!(
        (outcome.code, outcome.out.as_str()),
        (exit::LOST, "terminated\n"),
        "{outcome:?}"
    );
}

#[test]
fn server_crash_stops_command() {
    let server = Server::start();
    // `run` stops the command only when the lease is about to expire, so the lease is short.
    let (process, command) = start(&server, &["--lease", "2"], HANDLES_SIGTERM);

    drop(server);
    let outcome = process.wait();
    assert_eq!(outcome.code, exit::LOST, "{outcome:?}");
    assert!(!is_alive(command));
}

/// The command releases the lock itself and exits at once, so `run` may learn of the loss only from
/// its own release.
#[test]
fn reports_loss_just_before_the_command_exits() {
    let server = Server::start();
    let script = format!(
        "{} release k $FAIRLOCK_TOKEN",
        env!("CARGO_BIN_EXE_fairlock")
    );
    let outcome = server.run(&["run", "k", "--", "sh", "-c", &script]);
    assert_eq!(outcome.code, exit::LOST, "{outcome:?}");
    assert!(outcome.err.contains("lost lock k"), "{outcome:?}");
}
