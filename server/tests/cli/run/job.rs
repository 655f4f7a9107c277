//! Which processes belong to the job, and how they end with `run` or its watchdog.
//!
//! The watchdog is the parent of the command, so a script prints its pid with `echo $PPID`.

use super::{pid_of, script};
use crate::exit;
use crate::support::{KeyState, Server, leads_session};
use fairlock_test_support::{
    Process, TempDir, binary, clean_command, eventually, is_alive, outcome, skip, skip_without,
};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use std::os::unix::process::{CommandExt, ExitStatusExt};

#[test]
fn close_spares_background_processes_after_a_signal() {
    let server = Server::start();
    let text = "sleep 600 >/dev/null 2>&1 & echo $!; wait";
    // `-o` is short for `--close`.
    let mut process = Process::start(server.fairlock(["run", "-o", "k", "--", "sh", "-c", text]));
    let service = pid_of(&process.line());

    process.signal(Signal::TERM);
    assert_eq!(process.wait().code, exit::killed_by(Signal::TERM));
    assert!(is_alive(service));
    kill_process(service, Signal::KILL).expect("send signal");
}

#[test]
fn background_process_delays_release() {
    let dir = TempDir::new("left-behind");
    let gate = dir.file("gate");
    let server = Server::start();
    let text =
        format!("(while ! [ -e {gate} ]; do sleep 0.01; done) >/dev/null 2>&1 & echo $$; exit 5");
    let mut process = Process::start(server.fairlock(script(&text)));
    let command = pid_of(&process.line());

    // The command exits at once, but its background process runs until the file `gate` exists.
    eventually("the command exits", || !is_alive(command));
    let note = process.wait_for_stderr("command exited");
    assert!(note.contains("holding the lock"), "{note}");
    assert_eq!(server.state("k"), KeyState::HELD);

    dir.write("gate", "");
    assert_eq!(process.wait().code, 5);
    assert_eq!(server.state("k"), KeyState::FREE);
}

#[test]
fn does_not_examine_unrelated_processes() {
    if skip_without("strace") {
        return;
    }
    if outcome(clean_command("strace", ["true"])).code != 0 {
        return skip("scan of processes: strace is not permitted");
    }

    let server = Server::start();
    let mut command = clean_command("strace", ["-f", "--trace=%file"]);
    command.arg(binary());
    command.args(["run", "--servers", &server.address, "k", "--", "true"]);
    let traced = outcome(command);
    assert_eq!(traced.code, 0, "{traced:?}");

    // The trace includes the watchdog. Neither process has listed the process table.
    assert!(traced.err.contains("run-watchdog"), "{}", traced.err);
    assert!(!traced.err.contains(r#""/proc""#), "{}", traced.err);
}

#[test]
fn does_not_wait_for_new_session() {
    let dir = TempDir::new("session");
    let gate = dir.file("gate");
    let server = Server::start();

    // The command exits once its child is in a new session. The child runs until `gate` exists.
    let text = format!(
        "setsid sh -c ': > {gate}.ready; while ! [ -e {gate} ]; do sleep 0.01; done; \
         echo free > {gate}.done' >/dev/null 2>&1 </dev/null & \
         while ! [ -e {gate}.ready ]; do sleep 0.01; done"
    );

    let outcome = server.run(&script(&text));
    assert_eq!((outcome.code, outcome.err.as_str()), (0, ""));
    assert_eq!(server.state("k"), KeyState::FREE);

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
    assert_eq!(server.state("k"), KeyState::FREE);

    let service = pid_of(&outcome.out);
    assert!(is_alive(service));
    kill_process(service, Signal::KILL).expect("send signal");
}

/// A running job with an orphan and with a process in another process group.
struct Job {
    /// `fairlock run`, which leads a new process group.
    run: Process,
    watchdog: Pid,
    /// The command, the orphan and the process in the other group.
    members: [Pid; 3],
}

impl Job {
    fn start(server: &Server) -> Job {
        // The final `exit` keeps the shell from replacing itself with `timeout`.
        let text = "echo $PPID; echo $$; (sleep 600 & echo $!); \
                    timeout 600 sh -c 'echo $$; exec sleep 600'; exit";
        let mut command = server.fairlock(script(text));
        command.process_group(0);
        let mut run = Process::start(command);

        let mut next_pid = || pid_of(&run.line());
        let watchdog = next_pid();
        let members = [next_pid(), next_pid(), next_pid()];
        assert!(members.into_iter().all(is_alive));

        // The watchdog leaves the process group of `run` just after it has started the command.
        eventually("the watchdog has its own session", || {
            leads_session(watchdog)
        });
        Job {
            run,
            watchdog,
            members,
        }
    }
}

#[test]
fn sigterm_reaches_whole_job() {
    let server = Server::start();
    let job = Job::start(&server);

    job.run.signal(Signal::TERM);
    assert_eq!(job.run.wait().code, exit::killed_by(Signal::TERM));
    assert!(!job.members.into_iter().any(is_alive));
}

#[test]
fn sigkill_kills_whole_job() {
    let server = Server::start();
    for kill in [kill_process, kill_process_group] {
        let job = Job::start(&server);

        kill(job.run.pid(), Signal::KILL).expect("send signal");
        eventually("the watchdog exits", || !is_alive(job.watchdog));
        assert!(!job.members.into_iter().any(is_alive));

        // The killed `run` could not release the lock, which the next iteration needs.
        assert_eq!(server.run(&["release", "--force", "k"]).code, 0);
    }
}

#[test]
fn killing_watchdog_kills_whole_job() {
    let server = Server::start();
    let mut job = Job::start(&server);

    kill_process(job.watchdog, Signal::KILL).expect("send signal");
    assert_eq!(
        job.run.status().code(),
        Some(exit::because_of(Signal::KILL))
    );
    assert!(!job.members.into_iter().any(is_alive));
    assert_eq!(server.state("k"), KeyState::FREE);
}

/// The shell starts a child and then becomes `run`. That child is not part of the job.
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
    assert_eq!(server.state("k"), KeyState::HELD);

    // With its limit restored, the watchdog sees the last process exit.
    prlimit(Some(watchdog), Resource::Nofile, limit).expect("set limit");
    kill_process(child, Signal::KILL).expect("send signal");
    assert_eq!(
        process.status().code(),
        Some(exit::because_of(Signal::KILL))
    );
}

#[test]
fn command_dies_with_watchdog_while_run_is_paused() {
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
    // The script reports after 20 of its 300 forks, so that the signal arrives during the rest.
    let text = "for i in $(seq 300); do sleep 600 & [ $i = 20 ] && echo ready; done; wait";
    let mut process = Process::start(server.fairlock(script(text)));
    assert_eq!(process.line(), "ready");

    process.signal(Signal::TERM);
    // A process that missed the signal would keep `run` waiting.
    assert_eq!(process.wait().code, exit::killed_by(Signal::TERM));
}

/// `setsid` takes a descendant out of the job, but not the command itself.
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
    let mut process = Process::start(server.fairlock(script(text)));
    let child = pid_of(&process.line());

    process.signal(Signal::KILL);
    eventually("the child is killed", || !is_alive(child));
}

/// The child has left the session, but its parent has not, so SIGTERM makes it part of the job.
#[test]
fn sigterm_stops_child_in_another_session() {
    let server = Server::start();
    let text = "setsid sh -c 'echo $$; exec sleep 600' & wait";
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

/// Unlike SIGTERM, SIGHUP does not pull a process in another session into the job.
#[test]
fn reload_by_sighup_leaves_daemon_outside_job() {
    let server = Server::start();
    // SIGHUP sets the variable `exit`, so the command leaves its loop and exits normally.
    let text =
        "trap exit=1 HUP; setsid sh -c 'echo $$; exec sleep 60' & until [ $exit ]; do :; done";
    let mut process = Process::start(server.fairlock(script(text)));
    let daemon = pid_of(&process.line());

    process.signal(Signal::HUP);
    assert_eq!(process.status().code(), Some(0));
    assert!(is_alive(daemon));
    kill_process(daemon, Signal::KILL).expect("send signal");
}

/// The watchdog pauses the job while it sends a signal. No parent may notice that, because `su` and
/// `runuser` suspend themselves when they see that their child has stopped.
#[test]
fn parent_does_not_see_its_child_paused() {
    // A single round rarely hits the race. The count is a compromise with the test's duration.
    const ROUNDS: usize = 50;

    let server = Server::start();
    // With `set -m`, bash also stops waiting for a child that is paused, and reports that in `$?`.
    let text = r#"bash -c 'set -m; trap : TERM; sh -c "echo; exec sleep 60"; echo $?' & wait"#;
    let terminated = format!("{}\n", exit::because_of(Signal::TERM));

    for _ in 0..ROUNDS {
        let mut process = Process::start(server.fairlock(script(text)));
        process.line();
        process.signal(Signal::TERM);
        assert_eq!(process.wait().out, terminated);
    }
}

/// A command substitution ends only when every process has closed the pipe. The watchdog inherits
/// the pipe, so it must not stay behind with a process that `--close` leaves running.
#[test]
fn watchdog_does_not_hold_stdout_after_close() {
    let server = Server::start();
    let binary = env!("CARGO_BIN_EXE_fairlock");
    let job = "sleep 600 >/dev/null 2>&1 & echo $! >&2; echo inner";
    let text = format!("out=$({binary} run --close k -- sh -c '{job}'); echo \"<$out>\"");
    let mut command = clean_command("sh", ["-c", &text]);
    command.env("FAIRLOCK_SERVERS", &server.address);

    let outcome = outcome(command);
    assert_eq!(outcome.out, "<inner>\n", "{outcome:?}");

    let service = pid_of(&outcome.err);
    assert!(is_alive(service));
    kill_process(service, Signal::KILL).expect("send signal");
}
