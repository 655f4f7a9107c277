//! How every client command finds the server and authenticates.

use crate::exit;
use crate::support::Server;
use fairlock_test_support::{Process, TempDir, fairlock, outcome};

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
fn warns_about_client_env_typos() {
    let server = Server::start();
    let mut command = server.fairlock(["inspect", "k"]);
    command
        .env("FAIRLOCK_SERVER", "127.0.0.1:1")
        // Kubernetes sets such variables for a service named fairlock. They cause no warning.
        .env("FAIRLOCK_PORT_7420_TCP", "tcp://10.0.0.1:7420")
        .env("FAIRLOCK_SECRET_FILES", "x");

    let outcome = outcome(command);
    assert_eq!(outcome.code, 0, "{outcome:?}");
    let warnings: Vec<&str> = outcome.err.lines().collect();
    assert_eq!(warnings.len(), 2, "{outcome:?}");
    assert!(
        outcome
            .err
            .contains("ignoring unknown variable FAIRLOCK_SERVER; did you mean FAIRLOCK_SERVERS?"),
        "{outcome:?}"
    );
}

#[test]
fn authenticates_with_shared_secret() {
    let dir = TempDir::new("secret");
    let right = dir.write("right", "open sesame\n");
    let wrong = dir.write("wrong", "open barley\n");
    let server = Server::start_with(&[], &[("FAIRLOCK_SECRET", "open sesame")]);
    let with = |environment: &[(&str, &str)], args: &[&str]| {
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
            let outcome = with(environment, args);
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

    // The variable takes precedence over the file that the environment names.
    for environment in [
        &[("FAIRLOCK_SECRET", "open sesame")][..],
        &[("FAIRLOCK_SECRET_FILE", &right)],
        &[
            ("FAIRLOCK_SECRET", "open sesame"),
            ("FAIRLOCK_SECRET_FILE", &wrong),
        ],
    ] {
        let outcome = with(environment, &["status"]);
        assert_eq!(outcome.code, 0, "{environment:?}: {outcome:?}");
    }

    // The flag takes precedence over both variables.
    for file in ["", &right, &wrong] {
        let environment = [
            ("FAIRLOCK_SECRET", "open barley"),
            ("FAIRLOCK_SECRET_FILE", file),
        ];
        let outcome = with(&environment, &["status", "--secret-file", &right]);
        assert_eq!(
            outcome.code, 0,
            "the flag must override {environment:?}: {outcome:?}"
        );
    }
}
