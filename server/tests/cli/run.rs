//! `fairlock run`: environment, signals, release and exit codes. See `run_lost` for lock loss.

use crate::exit;
use crate::support::{Server, leads_session};
use fairlock_test_support::{Process, TempDir, clean_command, eventually, is_alive, outcome, pid};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::Stdio;

/// The arguments that run a shell script under lock `k`.
fn script(text: &str) -> [&str; 6] {
    ["run", "k", "--", "sh", "-c", text]
}

fn pid_of(text: &str) -> Pid {
    pid(text.trim().parse().expect("pid"))
}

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
        assert_eq!(server.state("k"), (false, 0), "{text}");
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

    let mut lines = outcome.out.lines();
    let token = lines
        .next()
        .and_then(|line| line.strip_prefix("a key "))
        .expect("key and token");
    let state: serde_json::Value =
        serde_json::from_str(lines.next().expect("the state")).expect("JSON");
    assert_eq!(
        (&state["state"], &state["token"]),
        (&"held".into(), &token.into())
    );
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
        assert_eq!(server.state("k"), (false, 0), "{command}");
    }
}

#[test]
fn failed_set_is_released_before_exit() {
    let server = Server::start();
    server.run(&["acquire", "--lease=1h", "z"]);

    // An exit that does not wait loses the releases only in some runs.
    for round in 0..10 {
        let mut command = server.fairlock(["run", "-n", "--lease=1h", "z"]);
        command.args((0..900).map(|number| format!("--also=file:{round}:{number:0400}")));
        command.args(["--", "true"]);
        assert_eq!(outcome(command).code, exit::NOT_ACQUIRED);
    }

    eventually("the releases", || {
        !server.run(&["locks"]).out.contains("file:")
    });
}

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
fn timeout_code_is_configurable() {
    let server = Server::start();
    server.acquire("k");

    for (option, value) in [("--no-wait", None), ("--wait", Some("0.5"))] {
        for (code, custom) in [(exit::NOT_ACQUIRED, None), (3, Some("3")), (0, Some("0"))] {
            let mut args = vec!["run", option];
            args.extend(value);
            args.extend(custom.iter().flat_map(|custom| ["--timeout-code", custom]));
            args.extend(["k", "--", "echo", "it ran"]);
            let outcome = server.run(&args);

            assert_eq!(
                (outcome.code, outcome.out.as_str()),
                (code, ""),
                "{args:?}: {outcome:?}"
            );
            assert_eq!(
                outcome.err.lines().count(),
                usize::from(code != 0),
                "{outcome:?}"
            );
        }
    }
    assert_eq!(server.state("k"), (true, 0));
}

#[test]
fn commands_run_in_fifo_order() {
    let dir = TempDir::new("order");
    let log = dir.file("log");
    let server = Server::start();
    let held = server.acquire("k");

    let mut waiting = Vec::new();
    for number in 1..=5 {
        let text = format!("echo begin {number} >>{log}; echo end {number} >>{log}");
        waiting.push(Process::start(server.fairlock(script(&text))));
        eventually("the request is queued", || {
            server.state("k") == (true, number)
        });
    }

    assert_eq!(server.run(&["release", "k", &held]).code, 0);
    for process in waiting {
        assert_eq!(process.wait().code, 0);
    }

    let expected: String = (1..=5)
        .map(|number| format!("begin {number}\nend {number}\n"))
        .collect();
    assert_eq!(std::fs::read_to_string(&log).expect("read log"), expected);
}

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
        assert_eq!(server.state("k"), (false, 0));
    }
}

#[test]
fn signal_reaches_workers_only_after_the_command_exits() {
    let dir = TempDir::new("workers");
    let server = Server::start();
    let gate = dir.file("gate");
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

    dir.write("gate", "");
    let outcome = process.wait();
    let result = (outcome.code, outcome.out.as_str());
    assert_eq!(result, (4, "exiting\nworker\n"), "{outcome:?}");
}

#[test]
fn close_spares_background_processes_after_a_signal() {
    let server = Server::start();
    let text = "sleep 600 >/dev/null 2>&1 & echo $!; wait";
    let mut process = Process::start(server.fairlock(["run", "-o", "k", "--", "sh", "-c", text]));
    let service = pid_of(&process.line());

    process.signal(Signal::TERM);
    assert_eq!(process.wait().code, exit::killed_by(Signal::TERM));
    assert!(is_alive(service));
    kill_process(service, Signal::KILL).expect("send signal");
}

/// Starts `run` in a new session, which has no terminal, as a service manager does.
fn start_service(server: &Server, arguments: &[&str]) -> Process {
    let mut command = clean_command("setsid", [env!("CARGO_BIN_EXE_fairlock")]);
    command.args(arguments);
    command.env("FAIRLOCK_SERVERS", &server.address);
    Process::start(command)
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
    assert_eq!(server.state("k"), (false, 0));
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
    // The shell makes background processes ignore SIGINT. `timeout` starts another group.
    let text = format!(
        "trap 'read line; exit 3' INT; \
         env --default-signal=INT sh {worker} & \
         timeout 600 sh -c 'echo $PPID; exec sleep 600' & wait"
    );

    let mut command = clean_command("setsid", [env!("CARGO_BIN_EXE_fairlock")]);
    command.args(script(&text)).stdin(Stdio::piped());
    command.env("FAIRLOCK_SERVERS", &server.address);
    let mut process = Process::start(command);

    // The two lines arrive in either order. The pid sorts first.
    let mut lines = [process.line(), process.line()];
    lines.sort();
    assert_eq!(lines[1], "ready");
    let outside = pid_of(&lines[0]);

    // The worker is interrupted at once, but the other group only after the command has exited.
    process.signal(Signal::INT);
    assert_eq!(process.line(), "INT");
    assert!(is_alive(outside));

    process.input("exit\n");
    eventually("the other group is interrupted", || !is_alive(outside));

    process.signal(Signal::TERM);
    let outcome = process.wait();
    assert_eq!((outcome.code, outcome.out.as_str()), (3, "TERM\n"));
}

#[test]
fn command_can_start_a_session_without_a_terminal() {
    let server = Server::start();
    let arguments = ["run", "k", "--", "setsid", "sh", "-c", "exit 5"];
    assert_eq!(start_service(&server, &arguments).wait().code, 5);
}

#[test]
fn documented_trap_forwards_the_signal_and_the_exit_code() {
    let guide = include_str!("../../../docs/cli.md");
    let snippet = guide.split("\n\n").find(|block| block.contains("worker &"));
    let worker =
        "worker() { trap 'echo stopped; exit 7' TERM; echo ready; while :; do sleep 0.01; done; }";
    let snippet = snippet.expect("a snippet");
    // The worker and its parent each report that their trap is set.
    let snippet = snippet.replacen("wait $pid", "echo ready; wait $pid", 1);
    let text = format!("set -e; {worker}\n{snippet}");

    let server = Server::start();
    let mut process = Process::start(server.fairlock(script(&text)));
    assert_eq!([process.line(), process.line()], ["ready"; 2]);

    process.signal(Signal::TERM);
    let outcome = process.wait();
    assert_eq!((outcome.code, outcome.out.as_str()), (7, "stopped\n"));
}

/// systemd signals the main process for `KillMode=mixed`, and every process for the default.
#[test]
fn documented_unit_stops_the_command_through_run() {
    let guide = include_str!("../../../docs/cli.md");
    let unit = guide.split("```ini\n").nth(1).expect("a unit");
    let setting = |name| unit.lines().find_map(|line| line.strip_prefix(name));
    assert_eq!(setting("KillMode="), Some("mixed"));
    assert_eq!(setting("After="), Some("network.target fairlock.service"));

    let command = setting("ExecStart=/usr/local/bin/fairlock ").expect("a command");
    let (options, _) = command.split_once(" -- ").expect("a program");
    let text = "trap 'echo cleaned; exit' TERM; echo ready; while :; do sleep 0.01; done";
    let arguments = Vec::from_iter(options.split(' ').chain(["--", "sh", "-c", text]));

    let server = Server::start();
    let mut process = start_service(&server, &arguments);
    assert_eq!(process.line(), "ready");

    process.signal(Signal::TERM);
    assert_eq!(process.wait().out, "cleaned\n");
    assert_eq!(server.state("worker"), (false, 0));
}

#[test]
fn ignored_signal_keeps_lock() {
    let dir = TempDir::new("ignores");
    let gate = dir.file("gate");
    let server = Server::start();
    let text =
        format!("trap '' TERM; echo ready; while ! [ -e {gate} ]; do sleep 0.01; done; exit 6");
    let mut process = Process::start(server.fairlock(script(&text)));
    assert_eq!(process.line(), "ready");

    process.signal(Signal::TERM);
    process.signal(Signal::TERM);
    assert_eq!(server.state("k"), (true, 0));
    assert!(!process.has_exited());

    dir.write("gate", "");
    assert_eq!(process.wait().code, 6);
}

#[test]
fn signal_cancels_wait() {
    let server = Server::start();
    let token = server.acquire("k");

    for (signal, code) in [
        (Signal::INT, exit::killed_by(Signal::INT)),
        (Signal::TERM, exit::killed_by(Signal::TERM)),
        (Signal::HUP, exit::because_of(Signal::HUP)),
        (Signal::QUIT, exit::because_of(Signal::QUIT)),
        (Signal::USR1, exit::because_of(Signal::USR1)),
    ] {
        let process = Process::start(server.fairlock(script("echo it ran")));
        eventually("the request is queued", || server.state("k") == (true, 1));

        // SIGWINCH does not end the wait.
        process.signal(Signal::WINCH);
        process.signal(signal);
        let outcome = process.wait();
        assert_eq!(
            (outcome.code, outcome.out.as_str()),
            (code, ""),
            "{outcome:?}"
        );
        assert_eq!(server.state("k"), (true, 0));
    }

    assert_eq!(server.run(&["release", "k", &token]).code, 0);
}

#[test]
fn background_process_delays_release() {
    let dir = TempDir::new("left-behind");
    let gate = dir.file("gate");
    let server = Server::start();
    let text =
        format!("(while ! [ -e {gate} ]; do sleep 0.01; done) >/dev/null 2>&1 & echo $$; exit 5");
    let mut process = Process::start(server.fairlock(script(&text)));
    let leader = pid_of(&process.line());

    eventually("the command exits", || !is_alive(leader));
    let note = process.wait_for_stderr("command exited");
    assert!(note.contains("holding the lock"), "{note}");
    assert_eq!(server.state("k"), (true, 0));

    dir.write("gate", "");
    assert_eq!(process.wait().code, 5);
    assert_eq!(server.state("k"), (false, 0));
}

#[test]
fn does_not_wait_for_new_session() {
    let dir = TempDir::new("session");
    let gate = dir.file("gate");
    let server = Server::start();
    let text = format!(
        "setsid sh -c ': > {gate}.ready; while ! [ -e {gate} ]; do sleep 0.01; done; \
         echo free > {gate}.done' >/dev/null 2>&1 </dev/null & \
         while ! [ -e {gate}.ready ]; do sleep 0.01; done"
    );

    let outcome = server.run(&script(&text));
    assert_eq!((outcome.code, outcome.err.as_str()), (0, ""));
    assert_eq!(server.state("k"), (false, 0));

    dir.write("gate", "");
    eventually("the process in the new session finishes", || {
        dir.path().join("gate.done").exists()
    });
}

#[test]
fn close_leaves_background_process_running() {
    let server = Server::start();
    let text = "sleep 600 >/dev/null 2>&1 & echo $!; exit 5";
    let outcome = server.run(&["run", "--close", "k", "--", "sh", "-c", text]);
    assert_eq!((outcome.code, outcome.err.as_str()), (5, ""));
    assert_eq!(server.state("k"), (false, 0));

    let service = pid_of(&outcome.out);
    assert!(is_alive(service));
    kill_process(service, Signal::KILL).expect("send signal");
}

/// Starts a job with an orphan and with a process in another process group. Returns `run`, the
/// watchdog and the members, beginning with the command.
fn start_tree(server: &Server) -> (Process, Pid, [Pid; 3]) {
    let text = "echo $PPID; echo $$; (sleep 600 & echo $!); \
                timeout 600 sh -c 'echo $$; exec sleep 600'; exit";
    let mut command = server.fairlock(script(text));
    command.process_group(0);
    let mut process = Process::start(command);
    let mut next_pid = || pid_of(&process.line());
    let watchdog = next_pid();
    let members = [next_pid(), next_pid(), next_pid()];
    assert!(members.into_iter().all(is_alive));

    // It leaves the group just after starting the command.
    eventually("the watchdog has its own session", || {
        leads_session(watchdog)
    });
    (process, watchdog, members)
}

#[test]
fn sigterm_reaches_whole_job() {
    let server = Server::start();
    let (process, _, members) = start_tree(&server);

    process.signal(Signal::TERM);
    assert_eq!(process.wait().code, exit::killed_by(Signal::TERM));
    assert!(!members.into_iter().any(is_alive));
}

#[test]
fn sigkill_kills_whole_job() {
    let server = Server::start();
    for kill in [kill_process, kill_process_group] {
        let (process, watchdog, members) = start_tree(&server);

        kill(process.pid(), Signal::KILL).expect("send signal");
        eventually("the watchdog exits", || !is_alive(watchdog));
        assert!(!members.into_iter().any(is_alive));
        assert_eq!(server.run(&["release", "--force", "k"]).code, 0);
    }
}

#[test]
fn killing_watchdog_kills_whole_job() {
    let server = Server::start();
    let (mut process, watchdog, members) = start_tree(&server);

    kill_process(watchdog, Signal::KILL).expect("send signal");
    assert_eq!(
        process.status().code(),
        Some(exit::because_of(Signal::KILL))
    );
    assert!(!members.into_iter().any(is_alive));
    assert_eq!(server.state("k"), (false, 0));
}

#[test]
fn killing_watchdog_spares_inherited_children() {
    let server = Server::start();
    let binary = env!("CARGO_BIN_EXE_fairlock");
    let text =
        format!("sleep 600 & echo $!; exec {binary} run k -- sh -c 'echo $PPID; exec sleep 600'");
    let mut command = clean_command("sh", ["-c", &text]);
    command.env("FAIRLOCK_SERVERS", &server.address);
    let mut process = Process::start(command);
    let inherited = pid_of(&process.line());
    let watchdog = pid_of(&process.line());

    kill_process(watchdog, Signal::KILL).expect("send signal");
    assert_eq!(
        process.status().code(),
        Some(exit::because_of(Signal::KILL))
    );
    assert!(is_alive(inherited));
    kill_process(inherited, Signal::KILL).expect("send signal");
}

#[test]
fn keeps_lock_while_processes_cannot_be_listed() {
    use rustix::process::{Resource, Rlimit, getrlimit, prlimit};

    let server = Server::start();
    let mut process =
        Process::start(server.fairlock(script("echo $PPID; echo $$; sleep 600 & echo $!; wait")));
    let watchdog = pid_of(&process.line());
    let command = pid_of(&process.line());
    let child = pid_of(&process.line());

    // Without file descriptors, the watchdog cannot read `/proc`.
    let no_files = Rlimit {
        current: Some(0),
        ..getrlimit(Resource::Nofile)
    };
    let limit = prlimit(Some(watchdog), Resource::Nofile, no_files).expect("set limit");
    kill_process(command, Signal::KILL).expect("send signal");
    process.wait_for_stderr("holding the lock");
    assert_eq!(server.state("k"), (true, 0));

    prlimit(Some(watchdog), Resource::Nofile, limit).expect("set limit");
    kill_process(child, Signal::KILL).expect("send signal");
    assert_eq!(
        process.status().code(),
        Some(exit::because_of(Signal::KILL))
    );
}

#[test]
fn command_dies_with_run_and_watchdog() {
    let server = Server::start();
    let mut process =
        Process::start(server.fairlock(script("echo $PPID; echo $$; exec sleep 600")));
    let watchdog = pid_of(&process.line());
    let command = pid_of(&process.line());

    // A stopped `run` cannot react to the death of the watchdog.
    process.signal(Signal::STOP);
    kill_process(watchdog, Signal::KILL).expect("send signal");
    eventually("the command exits", || !is_alive(command));
}

#[test]
fn signal_reaches_processes_that_are_being_forked() {
    let server = Server::start();
    let text = "for i in $(seq 300); do sleep 600 & [ $i = 20 ] && echo ready; done; wait";
    let mut process = Process::start(server.fairlock(script(text)));
    assert_eq!(process.line(), "ready");

    process.signal(Signal::TERM);
    // A process that missed the signal would keep `run` waiting.
    assert_eq!(process.wait().code, exit::killed_by(Signal::TERM));
}

#[test]
fn command_cannot_leave_job() {
    let server = Server::start();
    let text = "sleep 600 & echo $!; wait";
    let mut process =
        Process::start(server.fairlock(["run", "k", "--", "setsid", "sh", "-c", text]));
    let child = pid_of(&process.line());

    process.signal(Signal::TERM);
    assert_eq!(process.status().signal(), Some(Signal::TERM.as_raw()));
    assert!(!is_alive(child));
}

#[test]
fn killing_run_kills_child_in_another_session() {
    let server = Server::start();
    // This is how `su -c` runs its command.
    let text = "setsid sh -c 'echo $$; exec sleep 600' & wait";
    let mut process = Process::start(server.fairlock(["run", "k", "--", "sh", "-c", text]));
    let child = pid_of(&process.line());

    process.signal(Signal::KILL);
    eventually("the child is killed", || !is_alive(child));
}

#[test]
fn sigterm_stops_child_in_another_session() {
    let server = Server::start();
    let text = "setsid sh -c 'echo $$; exec sleep 60' & wait";
    let mut process = Process::start(server.fairlock(script(text)));
    let child = pid_of(&process.line());

    process.signal(Signal::TERM);
    assert_eq!(process.status().signal(), Some(Signal::TERM.as_raw()));
    assert!(!is_alive(child));
}

/// A build tool such as Gradle starts its daemon like this, and forwards no signal to it.
#[test]
fn sigterm_stops_daemon_of_tool_in_script() {
    let server = Server::start();
    let mut command = server.fairlock(script(r#"sh -c "$TOOL" & wait"#));
    command.env("TOOL", "setsid sh -c 'echo $$; exec sleep 600' & wait");
    let mut process = Process::start(command);
    let daemon = pid_of(&process.line());

    process.signal(Signal::TERM);
    assert_eq!(process.status().signal(), Some(Signal::TERM.as_raw()));
    assert!(!is_alive(daemon));
}

#[test]
fn reload_by_sighup_leaves_daemon_outside_job() {
    let server = Server::start();
    let text =
        "trap exit=1 HUP; setsid sh -c 'echo $$; exec sleep 60' & until [ $exit ]; do :; done";
    let mut process = Process::start(server.fairlock(script(text)));
    let daemon = pid_of(&process.line());

    process.signal(Signal::HUP);
    assert_eq!(process.status().code(), Some(0));
    assert!(is_alive(daemon));
    kill_process(daemon, Signal::KILL).expect("kill");
}

/// `su` and `runuser` suspend themselves when they see that their child has stopped.
#[test]
fn parent_does_not_see_its_child_paused() {
    let server = Server::start();
    let text = r#"bash -c 'set -m; trap : TERM; sh -c "echo; exec sleep 60"; echo $?' & wait"#;
    // The race is rare. Each round must report SIGTERM (143), and not a stop.
    for _ in 0..50 {
        let mut process = Process::start(server.fairlock(script(text)));
        process.line();
        process.signal(Signal::TERM);
        assert_eq!(process.wait().out, "143\n");
    }
}

#[test]
fn nested_run_forwards_signal_once() {
    let server = Server::start();
    // The command appends an `x` to `n` for each SIGTERM, and allows time for a duplicate.
    let text = "trap 'n=x$n' TERM; echo $PPID; until [ $n ]; do :; done; sleep 0.5; echo $n";
    let binary = env!("CARGO_BIN_EXE_fairlock");
    let mut command = server.fairlock(["run", "outer", "--", binary]);
    command.args(script(text));
    let mut process = Process::start(command);
    let watchdog = pid_of(&process.line());
    eventually("the watchdog has its own session", || {
        leads_session(watchdog)
    });

    process.signal(Signal::TERM);
    assert_eq!(process.wait().out, "x\n");
}

#[test]
fn renews_lease() {
    let server = Server::start();
    // The command outlasts the lease by half.
    let text = "sleep 4.5; echo $FAIRLOCK_TOKEN";
    let outcome = server.run(&["run", "--lease", "3", "k", "--", "sh", "-c", text]);
    assert_eq!((outcome.code, outcome.err.as_str()), (0, ""), "{outcome:?}");
    assert_eq!(server.state("k"), (false, 0));
}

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
fn watchdog_does_not_hold_stdout() {
    let server = Server::start();
    let binary = env!("CARGO_BIN_EXE_fairlock");
    let mut command = clean_command(
        "sh",
        ["-c", &format!("echo \"<$({binary} run k -- echo inner)>\"")],
    );
    command.env("FAIRLOCK_SERVERS", &server.address);
    assert_eq!(outcome(command).out, "<inner>\n");
}

#[test]
fn locks_can_be_nested() {
    let server = Server::start();
    let binary = env!("CARGO_BIN_EXE_fairlock");
    let text = format!(
        "echo $FAIRLOCK_KEY; {binary} run inner -- sh -c 'echo $FAIRLOCK_KEY; exit 4'; \
         echo $? $FAIRLOCK_KEY"
    );
    let outcome = server.run(&["run", "outer", "--", "sh", "-c", &text]);
    assert_eq!(
        (outcome.code, outcome.out.as_str()),
        (0, "outer\ninner\n4 outer\n"),
        "{outcome:?}"
    );
}

#[test]
fn wait_limits_the_deadlock_check_during_an_outage() {
    let server = Server::start();
    let mut nested = server.fairlock(["run", "--wait=0.2", "--retry-for=1h", "k", "--", "true"]);
    nested
        .env("FAIRLOCK_KEY", "outer")
        .env("FAIRLOCK_TOKENS", "1");

    server.process().kill();
    assert_eq!(outcome(nested).code, exit::UNREACHABLE);
}

#[test]
fn deadlock_check_does_not_use_up_the_wait() {
    let server = Server::start();
    assert_eq!(server.run(&["acquire", "--lease=1h", "k"]).code, 0);
    let binary = env!("CARGO_BIN_EXE_fairlock");

    for inner in ["run --wait=2 k -- true", "acquire --wait=2 k"] {
        let script = format!("{binary} {inner}");
        let nested = server.run(&["run", "outer", "--", "sh", "-c", &script]);
        assert!(nested.err.contains("timed out after 2s"), "{nested:?}");
    }
}

#[test]
fn self_deadlock_frees_the_other_keys() {
    let server = Server::start();
    let binary = env!("CARGO_BIN_EXE_fairlock");
    let script = format!("{binary} run --min-hold=1h --lease=1h a --also k -- true");
    let refused = server.run(&["run", "k", "--", "sh", "-c", &script]);
    assert_eq!(refused.code, exit::USAGE);
    assert_eq!(server.state("a"), (false, 0));
}

#[test]
fn detects_self_deadlock() {
    let server = Server::start();
    let binary = env!("CARGO_BIN_EXE_fairlock");
    let inside = |inner: &str| {
        let text = format!("{binary} {inner}; echo $?");
        server.run(&["run", "k", "--", "sh", "-c", &text])
    };
    let indirect = format!("run a -- {binary} run b -- {binary} acquire k");

    for inner in [
        "run k -- true",
        "run --wait 1h k -- true",
        "acquire k",
        "acquire --wait 1h k",
        &indirect,
    ] {
        let refused = inside(inner);
        assert_eq!(refused.out, "64\n", "{refused:?}");
        assert!(
            refused.err.contains("deadlock: an enclosing"),
            "{refused:?}"
        );
    }

    // A request that does not wait cannot deadlock.
    for inner in ["run --no-wait k -- true", "acquire --no-wait k"] {
        let timed_out = inside(inner);
        assert_eq!(timed_out.out, "75\n", "{timed_out:?}");
    }

    // Permits deadlock only if the enclosing commands leave too few of them.
    let permit = format!("run --limit 2 gpu -- {binary}");
    assert_eq!(inside(&format!("{permit} {permit} status")).code, 0);
    let refused = inside(&format!("{permit} {permit} {permit} status"));
    assert_eq!(refused.out, "64\n", "{refused:?}");
    let refused = inside(&format!("{permit} run --limit 2 --weight 2 gpu -- true"));
    assert_eq!(refused.out, "64\n", "{refused:?}");
    let raised = inside(&format!("{permit} run --limit 3 --weight 2 gpu -- true"));
    assert_eq!(raised.out, "0\n", "{raised:?}");

    // An inherited token that holds nothing is no deadlock.
    let mut other = server.fairlock(["run", "k", "--", "true"]);
    other.env("FAIRLOCK_KEY", "k").env("FAIRLOCK_TOKEN", "1");
    assert_eq!(outcome(other).code, 0);
}

#[test]
fn rejects_lease_above_server_limit() {
    let server = Server::start_with(&["--max-lease", "5"], &[]);
    let outcome = server.run(&["run", "--lease", "6", "k", "--", "true"]);
    assert_eq!(outcome.code, exit::USAGE, "{outcome:?}");
}
