//! `fairlock evict`, and a user's `max_hold`.

use crate::exit;
use crate::support::{KeyState, Server, expect_exit};
use fairlock_test_support::{
    Cluster, Outcome, Process, TempDir, eventually, fairlock, outcome, wait_for,
};
use std::process::Stdio;

/// Prints `started`. After SIGTERM it prints `stopping`, and exits once it has read a line.
const STOPS_SLOWLY: &str =
    "trap 'echo stopping; read -r line; exit 0' TERM; echo started; while :; do sleep 0.01; done";

/// A user whose locks are evicted by their first renewal.
const LIMITED_USER: &str = r#"
    [[user]]
    name = "app"
    secret = "pw"
    key_prefixes = [""]
    max_lease = 10
    max_hold = 0.5
"#;

/// Runs a command line that must succeed, and returns its output.
fn succeed(server: &Server, line: &str) -> String {
    let arguments: Vec<_> = line.split(' ').collect();
    let outcome = server.run(&arguments);
    assert_eq!(outcome.code, 0, "{line}: {outcome:?}");
    outcome.out
}

#[test]
fn evicted_job_does_not_overlap_its_successor() {
    // With these leases, only a release can free the key during the test.
    let server = Server::start();
    let job = ["run", "--lease=1h", "k", "--", "sh", "-c", STOPS_SLOWLY];
    let mut command = server.fairlock(job);
    command.stdin(Stdio::piped());
    let mut holder = Process::start(command);
    assert_eq!(holder.line(), "started");
    let successor = Process::start(server.fairlock(["run", "k", "--", "echo", "next"]));
    eventually("the successor waits", || {
        server.state("k") == KeyState::with_waiters(1)
    });

    let report = succeed(&server, "evict k");
    assert!(
        report.starts_with("evicted k; it is free in at most "),
        "{report}"
    );

    // The job is still running, and the successor is still waiting.
    assert_eq!(holder.line(), "stopping");
    assert_eq!(server.state("k"), KeyState::with_waiters(1));

    holder.input("\n");
    let evicted = holder.wait();
    assert_eq!(evicted.code, exit::LOST, "{evicted:?}");
    assert!(
        evicted.err.contains("lost lock k: it was evicted"),
        "{evicted:?}"
    );
    assert_eq!(successor.wait().out, "next\n");
}

#[test]
fn evicted_job_has_time_to_clean_up() {
    // After a forced release, this lease would leave the job 0.5 s. The key is safe for over 5 s.
    let server = Server::start();
    let script =
        "trap 'sleep 1; echo saved; exit 0' TERM; echo started; while :; do sleep 0.01; done";
    let job = ["run", "--lease=8", "k", "--", "sh", "-c", script];
    let mut holder = Process::start(server.fairlock(job));
    assert_eq!(holder.line(), "started");

    succeed(&server, "evict k");
    let evicted = holder.wait();
    assert!(evicted.out.contains("saved"), "{evicted:?}");
    assert_eq!(evicted.code, exit::LOST, "{evicted:?}");
    assert_eq!(server.state("k"), KeyState::FREE);
}

#[test]
fn max_hold_frees_a_key_unaided() {
    let dir = TempDir::new("max-hold");
    let users = dir.write("users.toml", LIMITED_USER);
    let server = Server::start_with(&["--users-file", &users], &[("FAIRLOCK_SECRET", "root")]);
    let as_app = |arguments: &[&str]| {
        let mut command = server.fairlock(arguments);
        command.env("FAIRLOCK_SECRET", "app:pw");
        Process::start(command)
    };

    let hung = "echo started; exec sleep 600";
    let mut holder = as_app(&["run", "--lease=6", "k", "--", "sh", "-c", hung]);
    assert_eq!(holder.line(), "started");
    let successor = as_app(&["run", "--lease=10", "k", "--", "echo", "next"]);

    let evicted = holder.wait();
    assert_eq!(evicted.code, exit::LOST, "{evicted:?}");
    assert!(
        evicted.err.contains("evicted after the user's max_hold"),
        "{evicted:?}"
    );
    assert_eq!(successor.wait().out, "next\n");

    server.signal(rustix::process::Signal::TERM);
    let log = server.process().wait().err;
    assert!(
        log.contains("lock evicted") && log.contains("max_hold was reached"),
        "{log}"
    );
}

#[test]
fn release_of_an_evicted_token_reports_that_it_freed_the_key() {
    let server = Server::start();
    let token = succeed(&server, "acquire --lease=1h k");
    succeed(&server, "evict k");

    let release = format!("release k {}", token.trim());
    let report = expect_exit(&server, &release, 0);
    assert!(
        report.contains("released lock k") && report.contains("evicted"),
        "{report}"
    );
    assert_eq!(server.state("k"), KeyState::FREE);

    let report = expect_exit(&server, &release, exit::LOST);
    assert!(report.contains("is not held"), "{report}");
}

#[test]
fn holders_are_selected_by_token_or_prefix() {
    let server = Server::start();
    let first = succeed(&server, "acquire --lease=1h --shared x:doc");
    let first = first.trim();
    succeed(&server, "acquire --lease=1h --shared x:doc");
    succeed(&server, "acquire --lease=1h y:job");
    let evicted = |key| {
        succeed(&server, &format!("inspect {key}"))
            .matches("state    evicted")
            .count()
    };

    let report = succeed(&server, &format!("evict x:doc {first}"));
    let expected = format!("evicted token {first}; it holds x:doc for at most ");
    assert!(report.starts_with(&expected), "{report}");

    // Without `--yes`, the command only prints a heading and the two holders.
    assert_eq!(succeed(&server, "evict --prefix x:").lines().count(), 3);
    assert_eq!(evicted("x:doc"), 1);

    let report = succeed(&server, "evict --prefix x: --yes");
    assert!(
        report.starts_with("evicted 2 of 2 locks; they are free in at most "),
        "{report}"
    );
    assert_eq!([evicted("x:doc"), evicted("y:job")], [2, 0]);

    for line in ["evict free", "evict y:job 1", "evict --user nobody --yes"] {
        expect_exit(&server, line, exit::LOST);
    }
    for line in ["evict", "evict --yes", "evict y:job --prefix y:"] {
        expect_exit(&server, line, exit::USAGE);
    }
}

#[test]
fn evicted_lock_shows_when_its_key_is_free() {
    let server = Server::start();
    succeed(&server, "acquire --lease=10m --min-hold=10h k");
    let inspect = || -> serde_json::Value {
        serde_json::from_str(&succeed(&server, "inspect --json k")).expect("JSON")
    };
    let valid = inspect();
    assert!(
        valid["evicted"] == false && valid["free_in"].is_null(),
        "{valid}"
    );

    // `min_hold` outlasts the lease, so it decides.
    succeed(&server, "evict k");
    let text = succeed(&server, "inspect k");
    assert!(text.contains("state    evicted\n"), "{text}");
    assert!(text.contains("free     in at most 9h59m"), "{text}");

    let table = succeed(&server, "locks");
    assert!(
        table.contains(" evicted ") && table.contains(" 9h59m"),
        "{table}"
    );

    let refusal = server.run(&["acquire", "--wait=0.01", "k"]).err;
    assert!(
        refusal.contains("(evicted; it holds the key for at most 35"),
        "{refusal}"
    );

    // `state` and `remaining` keep their meaning.
    let json = inspect();
    assert!(
        json["evicted"] == true && json["state"] == "outranked",
        "{json}"
    );
    assert!(
        json["remaining"].as_f64().expect("seconds") <= 600.0,
        "{json}"
    );
    assert!(
        json["free_in"].as_f64().expect("seconds") > 35_000.0,
        "{json}"
    );
}

#[test]
fn key_that_only_min_hold_keeps_is_not_called_evicted() {
    let server = Server::start();
    let token = succeed(&server, "acquire --min-hold=10h k");
    succeed(&server, &format!("release k {}", token.trim()));

    let report = succeed(&server, "evict k");
    let expected = "k had no holder to evict; min_hold keeps it for 9h59m";
    assert!(report.starts_with(expected), "{report}");
}

#[test]
fn eviction_survives_failover_and_restart() {
    let modes = [
        "--cluster-mode=priority",
        #[cfg(feature = "raft")]
        "--cluster-mode=raft",
    ];
    for mode in modes {
        let mut cluster = Cluster::stopped(3, &[mode]);
        (0..3).for_each(|node| cluster.start_node(node));
        let servers = cluster.list();
        // Repeats a command for as long as no node is active.
        let run = |arguments: &[&str]| -> Outcome {
            wait_for("an active node", || {
                let mut command = fairlock(arguments);
                command.env("FAIRLOCK_SERVERS", &servers);
                Some(outcome(command)).filter(|outcome| outcome.code != exit::UNREACHABLE)
            })
        };

        let token = run(&["acquire", "--retry-for=60", "--lease=1h", "k"]).out;
        assert_eq!(run(&["evict", "k"]).code, 0);

        // Each node restarts in turn, including the active one.
        for node in 0..3 {
            cluster.stop(node);
            cluster.start_node(node);

            let holder = run(&["inspect", "k"]);
            assert!(
                holder.out.contains("state    evicted\n"),
                "{mode}: {holder:?}"
            );
        }
        assert_eq!(run(&["renew", "k", token.trim()]).code, exit::LOST);
    }
}
