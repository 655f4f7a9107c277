//! How `fairlock serve` chooses, locks and validates its data directory.

use crate::exit;
use fairlock_test_support::{Cluster, Process, TempDir, fairlock, outcome};
use rustix::process::Signal;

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
