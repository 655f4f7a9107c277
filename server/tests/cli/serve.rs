//! Startup, configuration and shutdown of `fairlock serve`.

use crate::exit;
use crate::support::Server;
use fairlock_test_support::{Cluster, Process, RawClient, TIMEOUT, TempDir, fairlock, outcome};
use rustix::process::Signal;
use std::io::{Read, Write};
use std::net::TcpStream;

#[test]
fn prints_address_and_working_example() {
    let mut server = Process::start(fairlock([
        "serve",
        "--listen",
        "127.0.0.1:0",
        "--ephemeral",
    ]));
    let address = server.line();
    let address = address.strip_prefix("listening on ").expect("address line");
    assert!(
        address.starts_with("127.0.0.1:") && !address.ends_with(":0"),
        "{address}"
    );

    let hint = server.line();
    let command = hint
        .strip_prefix("try it: fairlock ")
        .expect("example command");
    let script = format!("{} {command}", env!("CARGO_BIN_EXE_fairlock"));
    let tried = outcome(fairlock_test_support::clean_command("sh", ["-c", &script]));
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
        client.acquire("A k 30 5");
        client.send_line("A k 30 0 #1");
        client.expect_no_reply();

        server.signal(signal);
        let reply = client.read_line();
        assert!(reply.starts_with("E A k unavailable #1 "), "{reply}");
        client.expect_eof();

        drop(client);
        let outcome = server.process().wait();
        assert_eq!(outcome.code, 0, "{outcome:?}");
    }
}

#[test]
fn second_signal_does_not_abort_shutdown() {
    let server = Server::start_with(&["--drain-timeout", "60"], &[]);
    let mut client = RawClient::connect(&server.address);
    client.leave_replies_unread();

    let mut process = server.process();
    process.signal(Signal::TERM);
    process.wait_for_stderr("leaving");
    process.signal(Signal::INT);

    drop(client);
    let outcome = process.wait();
    assert_eq!(outcome.code, 0, "{outcome:?}");
}

/// The implausible `seen` value makes the server write a log line.
#[test]
fn survives_closed_stderr() {
    let arguments = ["--listen", "127.0.0.1:0", "--ephemeral"];
    let mut command = fairlock(arguments);
    let (reader, writer) = std::io::pipe().expect("a pipe");
    command.stderr(writer);
    let mut process = Process::start(command);
    let line = process.line();
    let address = line.strip_prefix("listening on ").expect("address line");
    drop(reader);

    let request = |line: &[u8]| {
        let mut client = TcpStream::connect(address).expect("connect");
        client.set_read_timeout(Some(TIMEOUT)).expect("set timeout");
        client.write_all(line).expect("write");
        let mut reply = [0; 1];
        client.read_exact(&mut reply).expect("read reply");
        reply
    };

    assert_eq!(request(b"H 1 seen=9223372036854775807\n"), *b"H");
    assert_eq!(request(b"A a 1000 -\n"), *b"A");

    process.signal(Signal::TERM);
    assert_eq!(process.wait().code, 0);
}

#[test]
fn data_dir_is_exclusive_persistent_and_validated() {
    let dir = TempDir::new("data");
    let data = dir.file("data");
    let start = || {
        let mut server = Process::start(fairlock(["--listen", "127.0.0.1:0", "--data-dir", &data]));
        let line = server.line();
        let address = line
            .strip_prefix("listening on ")
            .expect("address line")
            .to_owned();
        (server, address)
    };
    let acquire = |address: &str, key: &str| {
        let outcome = outcome(fairlock(["acquire", "--servers", address, key]));
        assert_eq!(outcome.code, 0, "{outcome:?}");
        outcome.out.trim_end().parse::<u64>().expect("a token")
    };

    let (mut first, address) = start();
    let token = acquire(&address, "a");

    // A second server cannot use the directory.
    let assert_fails = |expected: &str| {
        let failed = outcome(fairlock(["--listen", "127.0.0.1:0", "--data-dir", &data]));
        assert_eq!(
            (failed.code, failed.out.as_str()),
            (exit::FAILED, ""),
            "{failed:?}"
        );
        assert!(failed.err.contains(&data), "{failed:?}");
        assert!(failed.err.contains(expected), "{failed:?}");
    };
    assert_fails("in use by process ");

    // The lock survives a crash, and tokens keep increasing.
    first.signal(Signal::KILL);
    first.status();
    let (mut second, address) = start();
    let held = outcome(fairlock([
        "acquire",
        "--no-wait",
        "--servers",
        &address,
        "a",
    ]));
    assert_eq!(held.code, exit::NOT_ACQUIRED, "{held:?}");
    assert!(acquire(&address, "b") > token);

    // A corrupt file is named in the error.
    second.kill();
    let term_file = dir.write("data/term", "");
    assert_fails(&term_file);
}

#[test]
fn data_dir_defaults_to_xdg_state() {
    let dir = TempDir::new("state");
    let mut command = fairlock(["--listen", "127.0.0.1:0"]);
    command
        .env_remove("STATE_DIRECTORY")
        .env("XDG_STATE_HOME", dir.path())
        .env("HOME", "/nonexistent");

    let mut server = Process::start(command);
    assert!(server.line().starts_with("listening on "));
    assert!(dir.path().join("fairlock").is_dir());
    server.signal(Signal::TERM);
    assert_eq!(server.wait().code, 0);
}

/// Its state belongs to the old address, so the node must not silently start without it.
#[test]
fn node_with_a_new_address_refuses_its_default_data_dir() {
    for mode in ["--cluster-mode=priority", "--cluster-mode=raft"] {
        let dir = TempDir::new("new-address");
        let mut cluster = Cluster::stopped(2, &[mode]);
        let listen = cluster.address(0);
        let peer = cluster.address(1);
        let serve = |node: &str| {
            let mut command = fairlock([mode, "--node", node]);
            command
                .args(["--peers", &format!("{node},{peer}")])
                .args(["--listen", &listen.to_string()])
                .env_remove("STATE_DIRECTORY")
                .env("XDG_STATE_HOME", dir.path());
            command
        };

        cluster.start_node_with(0, serve(&listen.to_string()));
        cluster.start_node(1);
        cluster.until_synced(0);
        cluster.kill(0);

        let refused = outcome(serve(&format!("localhost:{}", listen.port())));
        assert_ne!(refused.code, 0, "{refused:?}");
        for text in [&listen.to_string(), "`fairlock recover --help`"] {
            assert!(refused.err.contains(text), "{refused:?}");
        }
    }
}

/// `journal_sync` requires a data directory, and the default one must count.
#[test]
fn journal_sync_uses_default_data_dir() {
    let dir = TempDir::new("default-dir");
    let file = dir.write("f.toml", "journal_sync = \"batch\"\n");
    let state = dir.file("service");
    let by_argument = ["--journal-sync", "batch"];
    let by_file = ["--config", &file];
    for (extra_args, variable, value, expected_dir) in [
        (
            by_argument,
            "XDG_STATE_HOME",
            dir.file(""),
            dir.file("fairlock"),
        ),
        (by_file, "STATE_DIRECTORY", state.clone(), state),
    ] {
        let mut command = fairlock(["--listen", "127.0.0.1:0"]);
        command
            .args(extra_args)
            .env_remove("STATE_DIRECTORY")
            .env(variable, value)
            .env("HOME", "/nonexistent");
        let mut server = Process::start(command);
        assert!(server.line().starts_with("listening on "));
        assert!(std::path::Path::new(&expected_dir).is_dir());
        server.signal(Signal::TERM);
        assert_eq!(server.wait().code, 0);
    }

    let refused = outcome(fairlock(["--ephemeral", "--journal-sync", "batch"]));
    assert_eq!(refused.code, exit::USAGE, "{refused:?}");
    assert!(refused.err.contains("requires `data_dir`"), "{refused:?}");
}

/// Service managers restart the server after exit code 1, but not after 64.
#[test]
fn dns_failure_is_not_a_usage_error() {
    for flag in ["--listen", "--admin"] {
        let outcome = outcome(fairlock([
            "--ephemeral",
            "--insecure",
            flag,
            "no-such-host.invalid:7420",
        ]));
        assert_eq!(outcome.code, exit::FAILED, "{outcome:?}");
        let prefix = "fairlock: cannot resolve no-such-host.invalid:7420";
        assert!(outcome.err.starts_with(prefix), "{outcome:?}");
    }
}

#[test]
fn rejects_empty_secret() {
    for name in [
        "FAIRLOCK_SECRET",
        "FAIRLOCK_CLUSTER_SECRET",
        "FAIRLOCK_ADMIN_SECRET",
    ] {
        let mut command = fairlock(["--listen", "127.0.0.1:0", "--ephemeral"]);
        command.env(name, "");
        let outcome = outcome(command);
        assert_eq!(outcome.code, exit::USAGE, "{name}: {outcome:?}");
        assert!(
            outcome
                .err
                .starts_with(&format!("fairlock: {name} is empty: ")),
            "{outcome:?}"
        );
    }
}

#[test]
fn logs_overridden_settings() {
    let dir = TempDir::new("overruled");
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
fn escapes_server_error_text() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("local address").to_string();
    std::thread::spawn(move || {
        for socket in listener.incoming() {
            let mut socket = socket.expect("accept");
            let _ = socket.write_all(b"E H - auth go \x1b[31maway \xe2\x80\xae!\n");
            let _ = socket.read(&mut [0; 256]);
        }
    });

    for arguments in [&["inspect", "k"][..], &["status"], &["acquire", "k"]] {
        let mut command = fairlock(arguments);
        command.env("FAIRLOCK_SERVERS", &address);
        let outcome = outcome(command);
        assert_ne!(outcome.code, 0, "{outcome:?}");
        assert!(
            outcome.err.contains(r"go \u{1b}[31maway \u{202e}!") && !outcome.err.contains('\x1b'),
            "{outcome:?}"
        );
    }
}

#[test]
fn reports_unwritable_data_dir() {
    let dir = TempDir::new("unwritable");
    let file = dir.write("file", "");
    let outcome = outcome(fairlock([
        "--listen",
        "127.0.0.1:0",
        "--data-dir",
        &format!("{file}/data"),
    ]));
    assert_eq!(outcome.code, exit::FAILED, "{outcome:?}");
    assert!(outcome.err.contains(&format!("{file}/data")), "{outcome:?}");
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
        let line = server.line();
        let address = line.strip_prefix("listening on ").expect("address line");
        outcome(fairlock([
            "acquire",
            "--servers",
            address,
            "--lease",
            lease,
            "k",
        ]))
        .code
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

    let warning = server.wait_for_stderr("FAIRLOCK_MAX_CONNECTION;");
    assert!(
        warning.contains("did you mean FAIRLOCK_MAX_CONNECTIONS"),
        "{warning}"
    );

    server.signal(Signal::TERM);
    let rest = server.wait();
    assert!(!rest.err.contains("FAIRLOCK_PORT"), "{rest:?}");
}
