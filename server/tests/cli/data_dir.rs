//! How `fairlock serve` chooses, locks and validates its data directory.

use crate::exit;
use fairlock_test_support::{Cluster, Node, Outcome, Process, TempDir, fairlock, outcome};
use rustix::process::Signal;
use std::path::Path;
use std::process::Command;

/// Runs `acquire --no-wait`.
fn try_acquire(node: &Node, key: &str) -> Outcome {
    let servers = format!("--servers={}", node.address());
    outcome(fairlock(["acquire", "--no-wait", &servers, key]))
}

/// Acquires a lock and returns its token.
#[track_caller]
fn acquire(node: &Node, key: &str) -> u64 {
    let servers = format!("--servers={}", node.address());
    let outcome = outcome(fairlock(["acquire", &servers, key]));
    assert_eq!(outcome.code, 0, "{outcome:?}");
    outcome.out.trim_end().parse().expect("a token")
}

/// Asserts that a server refuses to start, with an error that has `data_dir` and `reason`.
#[track_caller]
fn assert_refuses(data_dir: &str, reason: &str) {
    let failed = outcome(fairlock([
        "--listen",
        "127.0.0.1:0",
        "--data-dir",
        data_dir,
    ]));
    assert_eq!(failed.code, exit::FAILED, "{failed:?}");
    assert_eq!(failed.out, "");
    assert!(failed.err.contains(data_dir), "{failed:?}");
    assert!(failed.err.contains(reason), "{failed:?}");
}

/// Returns a server command that has no usable default data directory until the caller sets
/// `STATE_DIRECTORY` or `XDG_STATE_HOME`. It cannot touch the state of the user who runs the test.
fn serve_without_home() -> Command {
    let mut command = fairlock(["--listen", "127.0.0.1:0"]);
    command
        .env_remove("STATE_DIRECTORY")
        .env_remove("XDG_STATE_HOME")
        .env("HOME", "/nonexistent");
    command
}

/// Asserts that the server starts, creates `data_dir` and shuts down cleanly.
#[track_caller]
fn assert_creates(command: Command, data_dir: &Path) {
    let mut server = Process::start(command);
    server.line_after("listening on ");
    assert!(data_dir.is_dir(), "{data_dir:?}");

    server.signal(Signal::TERM);
    assert_eq!(server.wait().code, 0);
}

#[test]
fn data_dir_is_exclusive_persistent_and_validated() {
    let dir = TempDir::new("data");
    let data = dir.file("data");
    let mut first = Node::with_data_dir(Path::new(&data));
    let token = acquire(&first, "a");

    // A second server cannot use the directory.
    assert_refuses(&data, "in use by process ");

    // The lock survives a crash, and tokens keep increasing.
    first.kill();
    let mut second = Node::with_data_dir(Path::new(&data));
    let held = try_acquire(&second, "a");
    assert_eq!(held.code, exit::NOT_ACQUIRED, "{held:?}");
    assert!(acquire(&second, "b") > token);

    // A corrupt file is named in the error.
    second.kill();
    let term_file = dir.write("data/term", "");
    assert_refuses(&data, &term_file);
}

#[test]
fn data_dir_defaults_to_xdg_state() {
    let dir = TempDir::new("state");
    let mut command = serve_without_home();
    command.env("XDG_STATE_HOME", dir.path());
    assert_creates(command, &dir.join("fairlock"));
}

/// The default directory would lack the locks of the intended one.
#[test]
fn empty_variable_does_not_select_the_default_data_dir() {
    let dir = TempDir::new("empty-data-dir");
    let mut command = serve_without_home();
    command.env("XDG_STATE_HOME", dir.path());
    command.env("FAIRLOCK_DATA_DIR", "");

    let refused = outcome(command);
    assert_eq!(refused.code, exit::USAGE, "{refused:?}");
    assert!(refused.err.contains("FAIRLOCK_DATA_DIR is empty"));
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

        // The node joins the cluster, which leaves state in its default data directory.
        cluster.start_node_with(0, serve(&listen.to_string()));
        cluster.start_node(1);
        cluster.until_synced(0);
        cluster.kill(0);

        // It restarts on the same port, but under another name.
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

    // The setting is an argument, and the directory is the user's.
    let mut command = serve_without_home();
    command.args(["--journal-sync", "batch"]);
    command.env("XDG_STATE_HOME", dir.path());
    assert_creates(command, &dir.join("fairlock"));

    // The setting is in a file, and the directory is that of a systemd service.
    let file = dir.write("f.toml", "journal_sync = \"batch\"\n");
    let mut command = serve_without_home();
    command.args(["--config", &file]);
    command.env("STATE_DIRECTORY", dir.join("service"));
    assert_creates(command, &dir.join("service"));

    // An ephemeral server has no default directory.
    let refused = outcome(fairlock(["--ephemeral", "--journal-sync", "batch"]));
    assert_eq!(refused.code, exit::USAGE, "{refused:?}");
    assert!(refused.err.contains("requires `data_dir`"), "{refused:?}");
}

#[test]
fn reports_data_dir_that_cannot_be_created() {
    let dir = TempDir::new("unwritable");
    // Not even root can create a directory below a regular file.
    let file = dir.write("file", "");
    let data = format!("{file}/data");

    let outcome = outcome(fairlock(["--listen", "127.0.0.1:0", "--data-dir", &data]));
    assert_eq!(outcome.code, exit::FAILED, "{outcome:?}");
    assert!(outcome.err.contains(&data), "{outcome:?}");
}
