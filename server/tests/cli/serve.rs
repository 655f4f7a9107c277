//! Startup, configuration and shutdown of `fairlock serve`.

use crate::exit;
use crate::support::Server;
use fairlock::__internal::protocol::limits::TOKEN_END;
use fairlock_test_support::{Process, RawClient, TempDir, clean_command, fairlock, outcome};
use rustix::process::Signal;
use std::time::Duration;

#[test]
fn prints_address_and_working_example() {
    let mut server = Process::start(fairlock([
        "serve",
        "--listen",
        "127.0.0.1:0",
        "--ephemeral",
    ]));
    let address = server.line_after("listening on ");
    assert!(
        address.starts_with("127.0.0.1:") && !address.ends_with(":0"),
        "{address}"
    );

    // The example works as printed.
    let command = server.line_after("try it: fairlock ");
    let script = format!("{} {command}", env!("CARGO_BIN_EXE_fairlock"));
    let tried = outcome(clean_command("sh", ["-c", &script]));
    assert_eq!(
        (tried.code, tried.out.as_str()),
        (0, "I hold the lock\n"),
        "{tried:?}"
    );

    server.signal(Signal::TERM);
    assert_eq!(server.wait().code, 0);
}

#[test]
fn signals_shut_down_gracefully() {
    for signal in [Signal::INT, Signal::TERM] {
        let server = Server::start();
        let mut client = RawClient::connect(&server.address);

        // The client's second request waits for its own lock. A wait of 0 has no limit.
        client.acquire("A k 30 5");
        client.send_line("A k 30 0 #1");
        client.expect_no_reply();

        // The shutdown fails the waiting request before it closes the connection.
        server.signal(signal);
        let reply = client.read_line();
        assert!(reply.starts_with("E A k unavailable #1 "), "{reply}");
        client.expect_eof();

        drop(client);
        let outcome = server.process().wait();
        assert_eq!(outcome.code, 0, "{outcome:?}");
    }
}

/// timeout(1) delivers one stop request as two signals, so the second must not cut the drain short.
#[test]
fn second_signal_does_not_abort_shutdown() {
    // Time for the server to act on a signal. A busy machine can only make the test miss an exit.
    const REACTION_TIME: Duration = Duration::from_millis(500);

    // The unread replies keep the server draining until the client disconnects.
    let server = Server::start_with(&["--drain-timeout", "60"], &[]);
    let mut client = RawClient::connect(&server.address);
    client.leave_replies_unread();

    let mut process = server.process();
    process.signal(Signal::TERM);
    process.wait_for_stderr("leaving");

    process.signal(Signal::INT);
    std::thread::sleep(REACTION_TIME);
    assert!(!process.has_exited());

    drop(client);
    let outcome = process.wait();
    assert_eq!(outcome.code, 0, "{outcome:?}");
}

#[test]
fn survives_closed_stderr() {
    let mut command = fairlock(["--listen", "127.0.0.1:0", "--ephemeral"]);
    let (reader, writer) = std::io::pipe().expect("a pipe");
    command.stderr(writer);
    let mut process = Process::start(command);
    let address = process.line_after("listening on ");
    drop(reader);

    // The highest possible token is implausible as `seen`, so the server writes a log line.
    let hello = format!("H 1 seen={}", TOKEN_END - 1);
    let reply = RawClient::connect(&address).request(&hello);
    assert!(reply.starts_with("H "), "{reply}");

    // It still grants locks, and shuts down normally.
    RawClient::connect(&address).acquire("A a 1000 -");
    process.signal(Signal::TERM);
    assert_eq!(process.wait().code, 0);
}

#[test]
fn logs_overridden_settings() {
    let dir = TempDir::new("overruled");
    // The first setting moves `listen` to line 2, and is not overridden.
    let file = dir.write("f.toml", "max_connections = 5\nlisten = \"127.0.0.1:1\"\n");
    let mut command = fairlock(["--config", &file, "--ephemeral"]);
    command.env("FAIRLOCK_LISTEN", "127.0.0.1:0");
    let mut server = Process::start(command);

    let line = server.wait_for_stderr(" overrides ");
    assert!(
        line.ends_with(&format!("FAIRLOCK_LISTEN overrides {file}, line 2: listen")),
        "{line}"
    );
}

#[test]
fn flags_override_env_and_file() {
    let dir = TempDir::new("places");
    let file = dir.write(
        "fairlock.toml",
        "listen = \"127.0.0.1:0\"\nephemeral = true\nmax_lease = 5\n",
    );

    // Returns the exit code of an acquire with `lease`, on a new server.
    let acquire = |environment: &[(&str, &str)], arguments: &[&str], lease: &str| {
        let mut command = fairlock(["--config", &file]);
        command.args(arguments).envs(environment.iter().copied());
        let mut server = Process::start(command);
        let address = server.line_after("listening on ");

        let client = fairlock(["acquire", "--servers", &address, "--lease", lease, "k"]);
        outcome(client).code
    };

    // The file allows 5 s.
    assert_eq!(acquire(&[], &[], "5"), 0);
    assert_eq!(acquire(&[], &[], "6"), exit::USAGE);

    // The environment overrides the file.
    let six = [("FAIRLOCK_MAX_LEASE", "6")];
    assert_eq!(acquire(&six, &[], "6"), 0);

    // The flag overrides the environment, in both directions.
    let nine = [("FAIRLOCK_MAX_LEASE", "9")];
    assert_eq!(acquire(&six, &["--max-lease", "7"], "7"), 0);
    assert_eq!(acquire(&nine, &["--max-lease", "7"], "8"), exit::USAGE);
}

#[test]
fn warns_about_server_env_typos() {
    let mut command = fairlock(["--listen", "127.0.0.1:0", "--ephemeral"]);
    command
        .env("FAIRLOCK_MAX_CONNECTION", "5")
        // Kubernetes sets such variables for a service named fairlock. They cause no warning.
        .env("FAIRLOCK_PORT_7420_TCP", "tcp://10.0.0.1:7420");
    let mut server = Process::start(command);
    server.line_after("listening on ");
    server.signal(Signal::TERM);

    let log = server.wait().err;
    let warning = "FAIRLOCK_MAX_CONNECTION; did you mean FAIRLOCK_MAX_CONNECTIONS";
    assert!(log.contains(warning), "{log}");
    assert!(!log.contains("FAIRLOCK_PORT"), "{log}");
}
