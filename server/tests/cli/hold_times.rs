//! `--min-hold` and `--max-hold`.

use crate::exit;
use crate::support::{Server, expect_exit};
use fairlock_test_support::{Process, TempDir, fairlock, outcome};

#[test]
fn min_hold_keeps_key_until_it_ends_or_release_is_forced() {
    let server = Server::start();

    // With `-n -E 0`, a job whose key is held is skipped without an error.
    let job = "run -n -E 0 --min-hold 1h k -- echo ran";
    assert_eq!(expect_exit(&server, job, 0), "ran\n");
    // The minimum hold time keeps the key, so the second job is skipped.
    assert_eq!(expect_exit(&server, job, 0), "");

    // A forced release ends the minimum hold time, so a second one finds the key free.
    expect_exit(&server, "release --force k", 0);
    let output = expect_exit(&server, "release --force k", exit::LOST);
    assert!(output.ends_with("lock k is not held\n"), "{output}");

    // The key is free after the minimum hold time, long before the lease would end.
    expect_exit(&server, "run --lease 1h --min-hold 200ms k -- true", 0);
    expect_exit(&server, "acquire k", 0);
}

#[test]
fn min_hold_survives_restart() {
    let dir = TempDir::new("min-hold");

    // Each iteration ends by killing its server, and the job runs only on the first one. The first
    // restart reads a segment, and the second one a snapshot if it was completed.
    for code in [0, exit::NOT_ACQUIRED, exit::NOT_ACQUIRED] {
        let mut server = Process::start(fairlock([
            "--listen=127.0.0.1:0",
            "--data-dir",
            &dir.file("data"),
        ]));
        let address = server.line_after("listening on ");

        let mut command = fairlock([format!("--servers={address}")]);
        command.args(["run", "-n", "--min-hold=1h", "k", "--", "true"]);
        let job = outcome(command);
        assert_eq!(job.code, code, "{job:?}");
    }
}

#[test]
fn min_hold_is_limited_by_max_lease() {
    let dir = TempDir::new("units");
    let file = dir.write("units.toml", "max_lease = \"1.5m\"");

    // Both the flag and the file set a limit of 90 s.
    for arguments in [["--max-lease", "1.5m"], ["--config", &file]] {
        let server = Server::start_with(&arguments, &[]);
        let refused = server.run(&["acquire", "--min-hold", "91s", "k"]);
        assert!(
            refused
                .err
                .contains("min_hold exceeds max_lease of 90 seconds"),
            "{refused:?}"
        );

        expect_exit(&server, "acquire --min-hold 90s k", 0);
    }
}

/// `--max-hold` ends the renewals, so the command is stopped shortly before its lease expires.
#[test]
fn max_hold_stops_command() {
    let server = Server::start();
    let job = "run --lease 3s --max-hold 100ms k -- sleep 600";
    let output = expect_exit(&server, job, exit::LOST);
    assert!(output.contains("lost lock k"), "{output}");
}
