//! How every client command finds the server, identifies itself and reports a refusal.

use crate::exit;
use crate::support::{Server, expect_exit};
use fairlock::__internal::protocol::limits::SECRET_BYTES;
use fairlock_test_support::{Process, TempDir, fairlock, outcome};
use std::io::{Read, Write};

#[test]
fn unreachable_server_exits_69() {
    let commands = [
        &["acquire", "k"][..],
        &["inspect", "k"],
        &["waiters", "k"],
        &["locks"],
        &["status"],
        &["renew", "k", "1"],
        &["release", "k", "1"],
        &["bench"],
        &["run", "k", "--", "true"],
    ];

    // Each command retries for seconds, so they run concurrently.
    let processes = commands.map(|args| {
        let mut command = fairlock(args);
        // Nothing listens on port 1.
        command.env("FAIRLOCK_SERVERS", "127.0.0.1:1");
        (args, Process::start(command))
    });

    for (args, process) in processes {
        let outcome = process.wait();
        assert_eq!(
            (outcome.code, outcome.out.as_str()),
            (exit::UNREACHABLE, ""),
            "{args:?}: {outcome:?}"
        );
        assert_eq!(outcome.err.lines().count(), 1, "{args:?}: {outcome:?}");
    }
}

#[test]
fn empty_servers_variable_is_rejected_unless_the_option_is_given() {
    // `status` and `bench` resolve the addresses without a client.
    let commands: [&[&str]; 3] = [&["inspect", "k"], &["status"], &["bench"]];
    for args in commands {
        let mut command = fairlock(args);
        command.env("FAIRLOCK_SERVERS", "");

        let outcome = outcome(command);
        assert_eq!(outcome.code, exit::USAGE, "{args:?}: {outcome:?}");
        assert!(
            outcome.err.contains("FAIRLOCK_SERVERS is empty"),
            "{args:?}: {outcome:?}"
        );
    }

    let server = Server::start();
    let mut command = fairlock(["status", "--servers", &server.address]);
    command.env("FAIRLOCK_SERVERS", "");
    let outcome = outcome(command);
    assert_eq!(outcome.code, 0, "{outcome:?}");
}

#[test]
fn warns_about_client_env_typos() {
    let server = Server::start();
    let mut command = server.fairlock(["inspect", "k"]);
    command
        .env("FAIRLOCK_SERVER", "127.0.0.1:1")
        .env("FAIRLOCK_SECRET_FILES", "x")
        // Kubernetes sets such a variable for a service named fairlock. It causes no warning.
        .env("FAIRLOCK_PORT_7420_TCP", "tcp://10.0.0.1:7420");

    let outcome = outcome(command);
    assert_eq!(outcome.code, 0, "{outcome:?}");

    let warnings = [
        "ignoring unknown variable FAIRLOCK_SERVER; did you mean FAIRLOCK_SERVERS?",
        "ignoring unknown variable FAIRLOCK_SECRET_FILES; did you mean FAIRLOCK_SECRET_FILE?",
    ];
    for warning in warnings {
        assert!(outcome.err.contains(warning), "{outcome:?}");
    }
    assert_eq!(outcome.err.lines().count(), warnings.len(), "{outcome:?}");
}

#[test]
fn authenticates_with_shared_secret() {
    let dir = TempDir::new("secret");
    let right = dir.write("right", "open sesame\n");
    let wrong = dir.write("wrong", "open barley\n");
    let server = Server::start_with(&[], &[("FAIRLOCK_SECRET", "open sesame")]);
    let run_with = |environment: &[(&str, &str)], args: &[&str]| {
        let mut command = server.fairlock(args);
        command.envs(environment.iter().copied());
        outcome(command)
    };

    // Every command is refused without the right secret.
    for args in [
        &["acquire", "--no-wait", "k"][..],
        &["inspect", "k"],
        &["locks"],
        &["status"],
        &["bench", "--seconds", "0.1"],
        &["run", "k", "--", "true"],
    ] {
        for environment in [
            &[][..],
            &[("FAIRLOCK_SECRET", "open barley")],
            &[("FAIRLOCK_SECRET_FILE", &wrong)],
        ] {
            let outcome = run_with(environment, args);
            assert_eq!(
                (outcome.code, outcome.out.as_str()),
                (exit::REFUSED, ""),
                "{args:?}: {outcome:?}"
            );
            assert!(!outcome.err.contains("barley"), "{args:?}: {outcome:?}");
            let hint = "use --secret-file, FAIRLOCK_SECRET_FILE or FAIRLOCK_SECRET";
            assert!(outcome.err.contains(hint), "{args:?}: {outcome:?}");
        }
    }

    // Either variable works, and `FAIRLOCK_SECRET` takes precedence over `FAIRLOCK_SECRET_FILE`.
    for environment in [
        &[("FAIRLOCK_SECRET", "open sesame")][..],
        &[("FAIRLOCK_SECRET_FILE", &right)],
        &[
            ("FAIRLOCK_SECRET", "open sesame"),
            ("FAIRLOCK_SECRET_FILE", &wrong),
        ],
    ] {
        let outcome = run_with(environment, &["status"]);
        assert_eq!(outcome.code, 0, "{environment:?}: {outcome:?}");
    }

    // The flag takes precedence over both variables.
    for file in ["", &right, &wrong] {
        let environment = [
            ("FAIRLOCK_SECRET", "open barley"),
            ("FAIRLOCK_SECRET_FILE", file),
        ];
        let outcome = run_with(&environment, &["status", "--secret-file", &right]);
        assert_eq!(
            outcome.code, 0,
            "the flag must override {environment:?}: {outcome:?}"
        );
    }
}

/// A hostile server must not be able to control the user's terminal.
#[test]
fn escapes_server_error_text() {
    // The fake server's error has a color sequence and a right-to-left override.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("local address").to_string();
    std::thread::spawn(move || {
        for socket in listener.incoming() {
            let mut socket = socket.expect("accept");
            let _ = socket.write_all(b"E H - auth go \x1b[31maway \xe2\x80\xae!\n");
            // Closing with the hello unread would reset the connection and could discard the error.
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
fn secret_variable_drops_line_breaks_but_keeps_spaces() {
    let serve = |secret| {
        let mut command = fairlock(["serve", "--ephemeral", "--listen", "127.0.0.1:0"]);
        command.env("FAIRLOCK_SECRET", secret);
        command
    };
    let node = fairlock_test_support::Node::spawn(serve("sesame \n"));

    // A client uses the first line that is not empty.
    for (secret, code) in [
        ("sesame ", 0),
        ("\nsesame \r\nnext\n", 0),
        ("sesame\n", exit::REFUSED),
    ] {
        let mut locks = fairlock(["locks", "--servers", &node.address().to_string()]);
        locks.env("FAIRLOCK_SECRET", secret);
        assert_eq!(outcome(locks).code, code, "{secret:?}");
    }

    // The server refuses a secret that is empty after trimming, or has several lines.
    let length_error = format!("between 1 and {SECRET_BYTES} bytes");
    for (secret, error) in [
        ("\n", length_error.as_str()),
        ("a\nb", "FAIRLOCK_SECRET_FILE"),
    ] {
        let result = outcome(serve(secret));
        assert_eq!(result.code, exit::USAGE, "{result:?}");
        assert!(result.err.contains(error), "{result:?}");
    }
}

#[test]
fn applies_name_and_namespace() {
    let server = Server::start();
    expect_exit(&server, "--namespace app: acquire --name deployer job", 0);
    assert!(expect_exit(&server, "inspect app:job", 0).contains("deployer"));

    // A listing omits the namespace, and the keys outside it.
    server.acquire("other");
    let mut command = server.fairlock(["locks"]);
    command.env("FAIRLOCK_NAMESPACE", "app:");
    let listed = outcome(command).out;
    assert!(
        listed.contains("job") && !listed.contains("app:") && !listed.contains("other"),
        "{listed}"
    );

    expect_exit(&server, "release --force --namespace app: job", 0);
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
            // Neither the right secret nor the wrong one is printed.
            assert!(!format!("{output:?}").contains("sesame"), "{output:?}");
        }
    }
}
