//! Hold times, flock(1) options, connection options and the short help.

use crate::exit;
use crate::support::Server;
use fairlock_test_support::{Process, TempDir, fairlock, outcome};

/// Runs a command line, checks its exit code, and returns its stdout followed by its stderr.
#[track_caller]
fn expect(server: &Server, line: &str, code: i32) -> String {
    let output = outcome(server.fairlock(line.split(' ')));
    assert_eq!(output.code, code, "{line}: {output:?}");
    output.out + &output.err
}

#[test]
fn min_hold_runs_job_once() {
    let server = Server::start();
    let job = "run -n -E 0 --min-hold 1h k -- echo ran";
    assert_eq!(expect(&server, job, 0), "ran\n");
    // The minimum hold time keeps the key, so the second job is skipped.
    assert_eq!(expect(&server, job, 0), "");

    expect(&server, "release --force k", 0);
    assert!(expect(&server, "release --force k", exit::LOST).ends_with("lock k is not held\n"));

    // The key is free after the minimum hold time, long before the lease would end.
    expect(&server, "run --lease 1h --min-hold 200ms k -- true", 0);
    expect(&server, "acquire k", 0);
}

#[test]
fn min_hold_survives_restart() {
    let dir = TempDir::new("min-hold");
    // The job runs only on the first server. The first restart reads a segment, and the second one
    // a snapshot if it was completed.
    for code in [0, exit::NOT_ACQUIRED, exit::NOT_ACQUIRED] {
        let mut server = Process::start(fairlock([
            "--listen=127.0.0.1:0",
            "--data-dir",
            &dir.file("data"),
        ]));
        let servers = server
            .line()
            .trim_end()
            .replace("listening on ", "--servers=");

        let job = outcome(fairlock([
            &servers,
            "run",
            "-n",
            "--min-hold=1h",
            "k",
            "--",
            "true",
        ]));
        assert_eq!(job.code, code, "{job:?}");
    }
}

#[test]
fn min_hold_is_limited_by_max_lease() {
    let dir = TempDir::new("units");
    let file = dir.write("units.toml", "max_lease = \"1.5m\"");
    for arguments in [["--max-lease", "1.5m"], ["--config", &file]] {
        let server = Server::start_with(&arguments, &[]);
        let refused = server.run(&["acquire", "--min-hold", "91s", "k"]);
        assert!(
            refused
                .err
                .contains("min_hold exceeds max_lease of 90 seconds"),
            "{refused:?}"
        );
        expect(&server, "acquire --min-hold 90s k", 0);
    }
}

#[test]
fn max_hold_stops_command() {
    let output = expect(
        &Server::start(),
        "run --lease 3s --max-hold 100ms k -- sleep 600",
        exit::LOST,
    );
    assert!(output.contains("lost lock k"), "{output}");
}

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
        // A conflict is silent exactly if its exit code is 0.
        assert_eq!(expect(&server, line, code).is_empty(), code == 0, "{line}");
    }
}

#[test]
fn applies_name_and_namespace() {
    let server = Server::start();
    expect(&server, "--namespace app: acquire --name deployer job", 0);
    assert!(expect(&server, "inspect app:job", 0).contains("deployer"));

    server.acquire("other");
    let mut command = server.fairlock(["locks"]);
    command.env("FAIRLOCK_NAMESPACE", "app:");
    let listed = outcome(command).out;
    assert!(
        listed.contains("job") && !listed.contains("app:") && !listed.contains("other"),
        "{listed}"
    );

    expect(&server, "release --force --namespace app: job", 0);
}

#[test]
fn url_in_environment_carries_secret() {
    let server = Server::start_with(&[], &[("FAIRLOCK_SECRET", "open/sesame")]);
    for line in ["status", "locks", "bench --workload single --seconds 50ms"] {
        for (secret, code) in [("open%2Fsesame", 0), ("wrong-sesame", exit::REFUSED)] {
            let mut command = fairlock(line.split(' '));
            command.env(
                "FAIRLOCK_SERVERS",
                format!("fairlock://{secret}@{}", server.address),
            );
            let output = outcome(command);
            assert_eq!(output.code, code, "{line}: {output:?}");
            assert!(!format!("{output:?}").contains("sesame"), "{output:?}");
        }
    }
}

#[test]
fn short_help_omits_uncommon_options() {
    for (command, common, uncommon) in [
        ("serve", "--peers", "--max-connections"),
        ("run", "--servers", "--ca-file"),
    ] {
        let short = outcome(fairlock([command, "-h"])).out;
        let long = outcome(fairlock([command, "--help"])).out;

        // The short help fits on a screen.
        assert!(short.lines().count() <= 40, "{short}");
        assert!(
            short.contains(common) && !short.contains(uncommon),
            "{short}"
        );
        assert!(long.contains(uncommon), "{long}");
    }
}
