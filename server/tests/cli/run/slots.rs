//! `fairlock run --slots`.

use crate::exit;
use crate::support::{KeyState, Server, expect_exit};
use fairlock_test_support::{Cluster, Process, TempDir, eventually, fairlock};
use rustix::process::Signal;
use std::process::Stdio;

/// Starts a job in one of two slots of `gpu`. It prints its slot, and runs until its input ends.
fn start_job(server: &Server, options: &[&str]) -> Process {
    let mut command = server.fairlock(["run", "--slots=2"]);
    command.args(options);
    command.args(["gpu", "--", "sh", "-c", "echo $FAIRLOCK_SLOT; exec cat"]);
    command.stdin(Stdio::piped());
    Process::start(command)
}

fn finish(mut job: Process) {
    job.close_input();
    let outcome = job.wait();
    assert_eq!(outcome.code, 0, "{outcome:?}");
}

fn wait_for_waiters(server: &Server, key: &str, waiters: u64) {
    eventually("the requests are queued", || {
        server.state(key) == KeyState::with_waiters(waiters)
    });
}

#[test]
fn jobs_get_the_free_slots_in_order_of_arrival() {
    let server = Server::start();
    let mut first = start_job(&server, &[]);
    assert_eq!(first.line(), "0");
    let mut second = start_job(&server, &[]);
    assert_eq!(second.line(), "1");

    // Further jobs are refused, or queue.
    let refusal = "run -n --slots=2 gpu -- true";
    expect_exit(&server, refusal, exit::NOT_ACQUIRED);
    let mut third = start_job(&server, &[]);
    wait_for_waiters(&server, "gpu", 1);
    let mut fourth = start_job(&server, &[]);
    wait_for_waiters(&server, "gpu", 2);

    finish(second);
    assert_eq!(third.line(), "1");
    finish(first);
    assert_eq!(fourth.line(), "0");

    finish(third);
    finish(fourth);
    for key in ["gpu", "gpu:slot:0", "gpu:slot:1"] {
        assert_eq!(server.state(key), KeyState::FREE, "{key}");
    }
}

#[test]
fn job_receives_the_key_and_the_token_of_its_slot() {
    let server = Server::start();
    let binary = env!("CARGO_BIN_EXE_fairlock");
    let text = format!("echo $FAIRLOCK_KEY; {binary} renew $FAIRLOCK_KEY $FAIRLOCK_TOKEN");

    let outcome = server.run(&["run", "--slots=4", "gpu", "--", "sh", "-c", &text]);
    assert_eq!(outcome.code, 0, "{outcome:?}");
    assert!(outcome.out.starts_with("gpu:slot:0\n"), "{outcome:?}");
}

/// A dead holder leaves this state if its permit expires before its slot.
#[test]
fn job_queues_for_a_slot_that_is_held_without_a_permit() {
    let server = Server::start();
    expect_exit(&server, "acquire --lease=1h gpu:slot:0", 0);
    let mut first = start_job(&server, &[]);
    assert_eq!(first.line(), "1");

    // A job that gives up returns its permit, despite its minimum hold.
    for wait in ["--no-wait", "--wait=2"] {
        let line = format!("run {wait} --min-hold=1h --lease=1h --slots=2 gpu -- true");
        let message = expect_exit(&server, &line, exit::NOT_ACQUIRED);
        assert!(message.contains("every slot is held"), "{message}");
    }

    // So does one that is interrupted.
    let interrupted = start_job(&server, &["--min-hold=1h", "--lease=1h"]);
    wait_for_waiters(&server, "gpu:slot:1", 1);
    interrupted.signal(Signal::TERM);
    assert_eq!(interrupted.wait().out, "");
    wait_for_waiters(&server, "gpu:slot:1", 0);

    // The second job has the free permit, and the third must not overtake it.
    let mut second = start_job(&server, &[]);
    wait_for_waiters(&server, "gpu:slot:1", 1);
    let mut third = start_job(&server, &[]);
    wait_for_waiters(&server, "gpu", 1);
    finish(first);
    assert_eq!(second.line(), "1");

    expect_exit(&server, "release --force gpu:slot:0", 0);
    assert_eq!(third.line(), "0");
    finish(second);
    finish(third);
}

#[test]
fn wait_for_a_slot_does_not_count_towards_max_hold() {
    let server = Server::start();

    // The slot outlasts a permit that is renewed for only 1 s, and then has 4 s left.
    expect_exit(&server, "acquire --lease=8 gpu:slot:0", 0);
    let line = "run --lease=4 --max-hold=1 --slots=1 gpu -- true";
    expect_exit(&server, line, 0);
}

#[test]
fn eviction_of_either_grant_stops_the_job() {
    let server = Server::start();
    for key in ["gpu", "gpu:slot:0"] {
        let mut job = start_job(&server, &[]);
        assert_eq!(job.line(), "0");

        expect_exit(&server, &format!("evict {key}"), 0);
        eventually("the job is stopped", || job.has_exited());
        let outcome = job.wait();
        assert_eq!(outcome.code, exit::LOST, "{outcome:?}");
        assert!(outcome.err.contains("evicted"), "{outcome:?}");

        for key in ["gpu", "gpu:slot:0"] {
            eventually("the key is free", || server.state(key) == KeyState::FREE);
        }
    }
}

#[test]
fn nested_job_without_a_slot_left_is_a_deadlock() {
    let server = Server::start();
    let binary = env!("CARGO_BIN_EXE_fairlock");
    let line = format!("run --slots=1 gpu -- {binary} run --slots=1 gpu -- true");

    let message = expect_exit(&server, &line, exit::USAGE);
    assert!(message.contains("deadlock: an enclosing"), "{message}");
}

#[test]
fn rejects_invalid_slots() {
    let server = Server::start();
    let longest_key = "k".repeat(fairlock::__internal::protocol::limits::KEY_BYTES);
    for (arguments, expected) in [
        ("--slots=0 gpu", "1..=1024"),
        ("--slots=1025 gpu", "1..=1024"),
        ("--slots=2 --limit=2 gpu", "--limit"),
        ("--slots=2 --shared gpu", "--shared"),
        ("--slots=2 --also=disk gpu", "--also"),
        (&format!("--slots=2 {longest_key}"), "`:slot:0` appended"),
    ] {
        let message = expect_exit(&server, &format!("run {arguments} -- true"), exit::USAGE);
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn no_two_jobs_share_a_slot_through_a_failover() {
    const JOBS: usize = 64;
    /// `mkdir` fails if another running job has the same number.
    const JOB: &str = "mkdir $FAIRLOCK_SLOT && sleep 0.1 && rmdir $FAIRLOCK_SLOT";

    let mut cluster = Cluster::start_with(3, &["--cluster-mode=raft"]);
    let directory = TempDir::new("slots");
    let start = |_| {
        let mut command = fairlock(["run", "--slots=8", "--retry-for=1m", "gpu"]);
        command.args(["--", "sh", "-c", JOB]);
        command.env("FAIRLOCK_SERVERS", cluster.list());
        command.current_dir(directory.path());
        Process::start(command)
    };
    let jobs: Vec<_> = (0..JOBS).map(start).collect();

    // The last jobs have only just started, so they are queued or about to be.
    cluster.kill(0);
    for job in jobs {
        let outcome = job.wait();
        assert_eq!(outcome.code, 0, "{outcome:?}");
    }
}
