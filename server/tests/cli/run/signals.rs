//! How `run` forwards signals to its command.

use super::{pid_of, script};
use crate::exit;
use crate::support::{KeyState, Server};
use fairlock_test_support::{Process, TempDir, clean_command, eventually, is_alive, outcome};
use rustix::process::{Signal, kill_process_group};
use std::process::{Command, Stdio};
use std::time::Duration;

#[test]
fn forwards_signals() {
    let server = Server::start();
    for (name, signal) in [
        ("INT", Signal::INT),
        ("TERM", Signal::TERM),
        ("HUP", Signal::HUP),
        ("QUIT", Signal::QUIT),
        ("USR1", Signal::USR1),
        ("USR2", Signal::USR2),
    ] {
        let text = format!(
            "trap 'echo got {name}; exit 9' {name}; echo ready; while :; do sleep 0.01; done"
        );
        let mut process = Process::start(server.fairlock(script(&text)));
        assert_eq!(process.line(), "ready");

        process.signal(signal);
        let outcome = process.wait();
        assert_eq!(
            (outcome.code, outcome.out.as_str()),
            (9, format!("got {name}\n").as_str()),
            "{outcome:?}"
        );
        assert_eq!(server.state("k"), KeyState::FREE);
    }
}

/// A process of the job that shares the process group of `run` may have signalled that whole group,
/// so its signal is not forwarded. A signal from any other process of the job must be.
#[test]
fn forwards_signal_from_its_job() {
    let server = Server::start();
    // `timeout` leaves the process group of `run`, even if the tests have a terminal.
    // The command reads the pid of `run` from its input, and signals it.
    let text = "read run; timeout 100 sh -c \"kill $run; exec sleep 100\" & wait";
    let mut command = server.fairlock(script(text));
    command.stdin(Stdio::piped());
    let mut process = Process::start(command);

    process.input(&format!("{}\n", process.pid().as_raw_pid()));
    assert_eq!(process.wait().code, exit::killed_by(Signal::TERM));
}

#[test]
fn signal_cancels_wait() {
    let server = Server::start();
    let token = server.acquire("k");

    // `run` ends by the signal itself only for SIGINT and SIGTERM.
    for (signal, code) in [
        (Signal::INT, exit::killed_by(Signal::INT)),
        (Signal::TERM, exit::killed_by(Signal::TERM)),
        (Signal::HUP, exit::because_of(Signal::HUP)),
        (Signal::QUIT, exit::because_of(Signal::QUIT)),
        (Signal::USR1, exit::because_of(Signal::USR1)),
    ] {
        let process = Process::start(server.fairlock(script("echo it ran")));
        eventually("the request is queued", || {
            server.state("k") == KeyState::with_waiters(1)
        });

        // SIGWINCH does not end the wait.
        process.signal(Signal::WINCH);
        process.signal(signal);
        let outcome = process.wait();
        assert_eq!(
            (outcome.code, outcome.out.as_str()),
            (code, ""),
            "{outcome:?}"
        );
        assert_eq!(server.state("k"), KeyState::HELD);
    }

    assert_eq!(server.run(&["release", "k", &token]).code, 0);
}

#[test]
fn ignored_signal_keeps_lock() {
    // Time for `run` to act on a signal. It exceeds the 100 ms in which a repetition is dropped.
    const REACTION_TIME: Duration = Duration::from_millis(200);

    let dir = TempDir::new("ignores");
    let gate = dir.file("gate");
    let server = Server::start();
    let text =
        format!("trap '' TERM; echo ready; while ! [ -e {gate} ]; do sleep 0.01; done; exit 6");
    let mut process = Process::start(server.fairlock(script(&text)));
    assert_eq!(process.line(), "ready");

    // Not even a second signal makes `run` give up on its command.
    for _ in 0..2 {
        process.signal(Signal::TERM);
        std::thread::sleep(REACTION_TIME);
        assert_eq!(server.state("k"), KeyState::HELD);
        assert!(!process.has_exited());
    }

    dir.write("gate", "");
    assert_eq!(process.wait().code, 6);
}

/// As under `nohup`, the command inherits a signal that the caller of `run` ignores.
#[test]
fn ignored_signals_stay_ignored() {
    let server = Server::start();
    let binary = env!("CARGO_BIN_EXE_fairlock");
    let text = format!("trap '' HUP; exec {binary} run k -- sh -c 'kill -HUP $$; echo alive'");
    let mut command = clean_command("sh", ["-c", &text]);
    command.env("FAIRLOCK_SERVERS", &server.address);

    let outcome = outcome(command);
    assert_eq!(
        (outcome.code, outcome.out.as_str()),
        (0, "alive\n"),
        "{outcome:?}"
    );
}

/// With SIGCHLD ignored, the kernel would discard the command's exit code.
#[test]
fn works_with_sigchld_ignored() {
    let server = Server::start();
    let binary = env!("CARGO_BIN_EXE_fairlock");
    let text = format!("trap '' CHLD; exec {binary} run k -- sh -c 'exit 8'");
    let mut command = clean_command("bash", ["-c", &text]);
    command.env("FAIRLOCK_SERVERS", &server.address);

    let outcome = outcome(command);
    assert_eq!(outcome.code, 8, "{outcome:?}");
}

#[test]
fn signal_reaches_workers_only_after_the_command_exits() {
    let dir = TempDir::new("workers");
    let server = Server::start();
    let gate = dir.file("gate");

    // The command handles both signals and keeps running. Its worker would exit on either.
    let text = format!(
        "trap 'echo supervisor' TERM USR1; \
         sh -c 'trap \"echo worker; exit\" TERM USR1; echo ready; while :; do sleep 0.01; done' & \
         while ! [ -e {gate} ]; do sleep 0.01; done; echo exiting; exit 4"
    );
    let mut process = Process::start(server.fairlock(script(&text)));
    assert_eq!(process.line(), "ready");

    for signal in [Signal::TERM, Signal::USR1] {
        process.signal(signal);
        assert_eq!(process.line(), "supervisor");
    }

    // Once the command has exited, the worker receives the SIGTERM.
    dir.write("gate", "");
    let outcome = process.wait();
    let result = (outcome.code, outcome.out.as_str());
    assert_eq!(result, (4, "exiting\nworker\n"), "{outcome:?}");
}

#[test]
fn documented_trap_forwards_the_signal_and_the_exit_code() {
    let guide = include_str!("../../../../docs/cli.md");
    let snippet = guide.split("\n\n").find(|block| block.contains("worker &"));
    let snippet = snippet.expect("a snippet");

    // The worker and its parent each report that their trap is set.
    let worker =
        "worker() { trap 'echo stopped; exit 7' TERM; echo ready; while :; do sleep 0.01; done; }";
    let snippet = snippet.replacen("wait $pid", "echo ready; wait $pid", 1);
    let text = format!("set -e; {worker}\n{snippet}");

    let server = Server::start();
    let mut process = Process::start(server.fairlock(script(&text)));
    assert_eq!([process.line(), process.line()], ["ready"; 2]);

    process.signal(Signal::TERM);
    let outcome = process.wait();
    assert_eq!((outcome.code, outcome.out.as_str()), (7, "stopped\n"));
}

/// Returns a command that runs in a new session, which has no terminal, as a service does.
fn service(server: &Server, arguments: &[&str]) -> Command {
    let mut command = clean_command("setsid", [env!("CARGO_BIN_EXE_fairlock")]);
    command.args(arguments);
    command.env("FAIRLOCK_SERVERS", &server.address);
    command
}

fn start_service(server: &Server, arguments: &[&str]) -> Process {
    Process::start(service(server, arguments))
}

#[test]
fn group_signal_reaches_the_command_once() {
    let dir = TempDir::new("group");
    let gate = dir.file("gate");
    let server = Server::start();
    let text = format!(
        "trap 'echo TERM' TERM; trap 'echo USR1' USR1; echo ready; \
         while ! [ -e {gate} ]; do sleep 0.001; done"
    );
    let mut process = start_service(&server, &script(&text));
    assert_eq!(process.line(), "ready");

    kill_process_group(process.pid(), Signal::TERM).expect("send signal");
    assert_eq!(process.line(), "TERM");

    // A copy of the first signal would be forwarded before this one.
    process.signal(Signal::USR1);
    assert_eq!(process.line(), "USR1");

    dir.write("gate", "");
    let outcome = process.wait();
    assert_eq!((outcome.out.as_str(), outcome.err.as_str()), ("", ""));
}

/// Bash ignores a SIGINT that its foreground command survives, so both must receive the signal.
#[test]
fn sigint_stops_a_script_without_a_terminal() {
    let server = Server::start();
    let text = "sh -c 'echo ready; exec sleep 600'; echo next step";
    let mut process = start_service(&server, &["run", "k", "--", "bash", "-c", text]);
    assert_eq!(process.line(), "ready");

    kill_process_group(process.pid(), Signal::INT).expect("send signal");
    let outcome = process.wait();
    assert_eq!(
        (outcome.code, outcome.out.as_str()),
        (exit::killed_by(Signal::INT), "")
    );
    assert_eq!(server.state("k"), KeyState::FREE);
}

#[test]
fn sigint_reaches_each_process_once_without_a_terminal() {
    let dir = TempDir::new("interrupt");
    let server = Server::start();
    let worker = dir.write(
        "worker",
        "trap 'echo INT' INT; trap 'echo TERM; exit' TERM; echo ready; \
         while :; do sleep 0.01; done",
    );

    // After SIGINT, the command reads a line before it exits. The shell makes background processes
    // ignore SIGINT, which `env` undoes for the worker. `timeout` starts another process group.
    let text = format!(
        "trap 'read line; exit 3' INT; \
         env --default-signal=INT sh {worker} & \
         timeout 600 sh -c 'echo $PPID; exec sleep 600' & wait"
    );

    let mut command = service(&server, &script(&text));
    command.stdin(Stdio::piped());
    let mut process = Process::start(command);

    // The worker's line and the pid of `timeout` arrive in either order. The pid sorts first.
    let mut lines = [process.line(), process.line()];
    lines.sort();
    assert_eq!(lines[1], "ready");
    let other_group = pid_of(&lines[0]);

    // The worker is interrupted at once, but the other group only after the command has exited.
    process.signal(Signal::INT);
    assert_eq!(process.line(), "INT");
    assert!(is_alive(other_group));

    process.input("exit\n");
    eventually("the other group is interrupted", || !is_alive(other_group));

    // End the worker. A second SIGINT would have printed another line before `TERM`.
    process.signal(Signal::TERM);
    let outcome = process.wait();
    assert_eq!((outcome.code, outcome.out.as_str()), (3, "TERM\n"));
}

/// `setsid` forks if it leads a process group, which would lose the command's exit code.
#[test]
fn command_can_start_a_session_without_a_terminal() {
    let server = Server::start();
    let arguments = ["run", "k", "--", "setsid", "sh", "-c", "exit 5"];
    assert_eq!(start_service(&server, &arguments).wait().code, 5);
}

/// systemd signals the main process for `KillMode=mixed`, and every process for the default.
#[test]
fn documented_unit_stops_the_command_through_run() {
    let guide = include_str!("../../../../docs/cli.md");
    let unit = guide.split("```ini\n").nth(1).expect("a unit");
    let setting = |name| unit.lines().find_map(|line| line.strip_prefix(name));
    assert_eq!(setting("KillMode="), Some("mixed"));
    assert_eq!(setting("After="), Some("network.target fairlock.service"));

    // Run the documented command, a campaign for the key `worker`, with a script as its program.
    let command = setting("ExecStart=/usr/local/bin/fairlock ").expect("a command");
    let (options, _) = command.split_once(" -- ").expect("a program");
    let text = "trap 'echo cleaned; exit' TERM; echo ready; while :; do sleep 0.01; done";
    let arguments = Vec::from_iter(options.split(' ').chain(["--", "sh", "-c", text]));

    let server = Server::start();
    let mut process = start_service(&server, &arguments);
    assert_eq!(process.line(), "ready");

    process.signal(Signal::TERM);
    assert_eq!(process.wait().out, "cleaned\n");
    assert_eq!(server.state("worker"), KeyState::FREE);
}
