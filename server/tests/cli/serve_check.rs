//! `fairlock serve --check`

use fairlock_test_support::{
    Cluster, Outcome, Process, TempDir, certificates, fairlock, free_address, outcome,
};
use std::fs;

const VALID: &str = "the configuration is valid\n";
const CANNOT_CREATE: &str = "cannot create the data directory";

fn check(arguments: &[&str]) -> Outcome {
    outcome(fairlock([&["serve", "--check"], arguments].concat()))
}

#[test]
fn creates_no_data_directory() {
    let dir = TempDir::new("check");
    let checked = check(&["--data-dir", &dir.file("data")]);

    assert_eq!((checked.code, &*checked.out), (0, VALID), "{checked:?}");
    assert!(!checked.err.contains(CANNOT_CREATE), "{checked:?}");
    assert!(!dir.join("data").exists());
}

#[cfg(unix)]
#[test]
fn rejects_a_data_directory_that_it_cannot_write() {
    use std::os::unix::fs::PermissionsExt;
    use std::os::unix::process::CommandExt;
    use std::path::Path;
    use std::process::{Command, Stdio};

    const NOBODY: u32 = 65534;

    // Root may write anywhere. Another account may not reach the build directory, so run a copy.
    let dir = TempDir::new("check");
    let program = dir.join("fairlock");
    let copy = Command::new("cp")
        .arg(env!("CARGO_BIN_EXE_fairlock"))
        .arg(&program)
        .status();
    assert!(copy.unwrap().success());

    let read_only = dir.join("read-only");
    fs::create_dir(&read_only).unwrap();
    fs::set_permissions(&read_only, fs::Permissions::from_mode(0o555)).unwrap();
    fs::set_permissions(dir.join("."), fs::Permissions::from_mode(0o755)).unwrap();

    let check_without_root = |data_dir: &Path| {
        let mut command = Command::new(&program);
        command.args(["serve", "--check", "--data-dir"]);
        command.arg(data_dir).stderr(Stdio::piped());
        if rustix::process::geteuid().is_root() {
            command.uid(NOBODY);
        }
        outcome(command)
    };

    let checked = check_without_root(&read_only);
    let is_denied = checked.err.contains("read-only: Permission denied");
    assert!(checked.code != 0 && is_denied, "{checked:?}");

    // systemd creates the directory when it first starts the service.
    let checked = check_without_root(&read_only.join("missing"));
    assert_eq!(checked.code, 0, "{checked:?}");
    assert!(checked.err.contains(CANNOT_CREATE), "{checked:?}");
}

#[test]
fn runs_beside_the_node_in_both_modes() {
    for (mode, other_mode) in [("priority", "raft"), ("raft", "priority")] {
        let cluster = Cluster::start_with(2, &["--cluster-mode", mode]);
        let lock_file = cluster.data_dir(0).join("lock");
        let owner = fs::read(&lock_file).expect("the lock file");

        // The admin address is in use too.
        let mut same = cluster.command(0);
        same.args(["--check", "--admin", &cluster.address(1).to_string()]);
        let checked = outcome(same);
        assert_eq!((checked.code, &*checked.out), (0, VALID), "{checked:?}");

        // The directory belongs to its mode.
        let checked = check(&[
            &format!("--cluster-mode={other_mode}"),
            &format!("--peers={}", cluster.list()),
            &format!("--node={}", cluster.address(0)),
            &format!("--data-dir={}", cluster.data_dir(0).display()),
        ]);
        let reason = format!("was used with `cluster_mode = {mode}`");
        assert!(
            checked.code != 0 && checked.err.contains(&reason),
            "{checked:?}"
        );

        assert_eq!(fs::read(&lock_file).expect("the lock file"), owner);
    }
}

#[test]
fn fails_like_a_start() {
    let dir = TempDir::new("check");
    certificates::write_all(dir.path());
    let missing = dir.file("missing");
    let invalid = dir.write("invalid", "# neither a secret nor TOML\n[");
    let certificate = dir.file("server.pem");

    for arguments in [
        &["--config", &invalid][..],
        &["--max-connections", "0"],
        &["--users-file", &invalid],
        &["--secret-file", &missing],
        &["--admin-secret-file", &invalid],
        &["--tls-cert", &certificate, "--tls-key", &invalid],
    ] {
        let arguments = [arguments, &["--ephemeral", "--listen", "127.0.0.1:0"]].concat();
        let checked = check(&arguments);
        let started = Process::start(fairlock(&arguments)).wait();

        assert_ne!(checked.code, 0, "{checked:?}");
        assert_eq!(checked.code, started.code, "{checked:?}");
        assert_eq!(checked.err.lines().last(), started.err.lines().last());
        assert_eq!(checked.out, "");
    }

    let checked = check(&["--data-dir", &invalid]);
    assert!(
        checked.code != 0 && checked.err.contains("data directory"),
        "{checked:?}"
    );
}

#[test]
fn rejects_files_that_only_a_reload_refuses() {
    let dir = TempDir::new("check");
    let checked = check(&[
        "--ephemeral",
        "--users-file",
        &dir.write("users.toml", "\n"),
    ]);
    assert!(
        checked.code != 0 && checked.err.contains("file is empty"),
        "{checked:?}"
    );

    // The certificate is not for the node's address.
    certificates::write_all(dir.path());
    let node = format!("127.0.0.9:{}", free_address().port());
    let checked = check(&[
        "--ephemeral",
        "--cluster-mode=priority",
        &format!("--peers={node},{}", free_address()),
        &format!("--node={node}"),
        &format!("--tls-cert={}", dir.file("server.pem")),
        &format!("--tls-key={}", dir.file("server.key")),
        &format!("--tls-ca={}", dir.file("ca.pem")),
    ]);
    let reason = "peers would reject this certificate";
    assert!(
        checked.code != 0 && checked.err.contains(reason),
        "{checked:?}"
    );
}
