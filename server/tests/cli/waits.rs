//! How a failed or long acquire is explained.

use crate::exit;
use crate::support::{Server, expect_exit};
use fairlock_test_support::Process;
use std::time::Duration;

#[test]
fn failed_acquire_names_holder() {
    let server = Server::start();
    expect_exit(&server, "--name worker-7 acquire k", 0);

    for (option, expected) in [
        (
            "-n",
            r#"lock "k" is already held by "worker-7" at 127.0.0.1:"#,
        ),
        (
            "--wait=0.1",
            r#"lock "k" at position 1, held by "worker-7" at 127.0.0.1:"#,
        ),
    ] {
        let outcome = server.run(&["run", option, "k", "--", "true"]);
        assert_eq!(outcome.code, exit::NOT_ACQUIRED);
        assert!(outcome.err.contains(expected), "{}", outcome.err);
    }
}

/// A job that would wait forever must leave a trace in its log.
#[test]
fn unlimited_wait_names_holder_without_a_terminal() {
    // The notice comes after `UNATTENDED_NOTICE_DELAY`, or 40 s, which would use up most of the
    // 60 s that `wait_for_stderr` allows. The test sleeps through nearly all of that delay first.
    const ALMOST_NOTICE_DELAY: Duration = Duration::from_secs(38);

    let server = Server::start();
    expect_exit(&server, "--name worker-7 acquire --lease=1h k", 0);
    let start = |line: &str| Process::start(server.fairlock(line.split(' ')));

    // A limited wait and a candidate get no notice.
    let quiet = ["run --wait=1h k -- true", "elect k value -- true"].map(start);
    let unlimited = ["run k -- true", "acquire k"].map(start);
    std::thread::sleep(ALMOST_NOTICE_DELAY);

    // Each of these commands is killed after its notice, so that it cannot take the lock later.
    for mut command in unlimited {
        command.wait_for_stderr(r#"held by "worker-7""#);
    }

    // The other two have waited as long. They now run, and have printed nothing.
    expect_exit(&server, "release --force k", 0);
    for command in quiet {
        assert_eq!(command.wait().err, "");
    }
}
