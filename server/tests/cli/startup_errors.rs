//! Invalid configuration: the server does not start, and reports the file, line and reason.

use crate::exit;
use crate::support::Server;
use fairlock::__internal::protocol::limits::SECRET_BYTES;
use fairlock_test_support::{
    Cluster, Node, TempDir, certificates, fairlock, free_address, outcome,
};
use std::path::Path;

/// The password in the users files, which no error may quote.
const PASSWORD: &str = "sesame";

/// The flags that make a server the first node of a cluster.
const IN_CLUSTER: [&str; 3] = [
    "--cluster-mode=priority",
    "--peers=127.0.0.1:1,127.0.0.1:2",
    "--node=127.0.0.1:1",
];

#[test]
fn invalid_config_fails_without_creating_data() {
    let dir = TempDir::new("bad-input");

    check_tls_files(&dir);
    check_config_file(&dir);
    check_flags(&dir);
    check_unreadable_users_file(&dir);
    check_users_file(&dir);
    check_secret_files(&dir);
    check_placeholders_and_hashes(&dir);
    check_listen_address(&dir);
}

/// Starts a server with `arguments`. Asserts that it exits with `code`, that its error contains
/// all `fragments`, and that it leaves no data directory behind.
#[track_caller]
fn assert_refused(dir: &TempDir, arguments: &[&str], code: i32, fragments: &[&str]) {
    let data = dir.file("data");
    let mut command = fairlock(["serve", "--data-dir", &data]);
    // Listen on a free port, unless the case is about the address.
    let sets_address = |flag: &&str| flag.starts_with("--listen") || flag.starts_with("--node");
    if !arguments.iter().any(sets_address) {
        command.args(["--listen", "127.0.0.1:0"]);
    }
    command.args(arguments);

    let outcome = outcome(command);
    assert_eq!(outcome.code, code, "{arguments:?}: {outcome:?}");
    assert_eq!(outcome.out, "", "{outcome:?}");

    // Log lines may precede the error.
    let (_, message) = outcome
        .err
        .rsplit_once("fairlock: ")
        .expect("error message");
    for fragment in fragments {
        assert!(
            message.contains(fragment),
            "{arguments:?} lacks {fragment:?}: {outcome:?}"
        );
    }

    assert!(!outcome.err.contains(PASSWORD), "{outcome:?}");
    assert!(!Path::new(&data).exists(), "{arguments:?}");
}

fn check_tls_files(dir: &TempDir) {
    certificates::write_all(dir.path());
    let certificate = dir.file("server.pem");
    let key = dir.file("server.key");
    let refused = |certificate: &str, key: &str, fragments: &[&str]| {
        let arguments = ["--tls-cert", certificate, "--tls-key", key];
        assert_refused(dir, &arguments, exit::FAILED, fragments);
    };

    let text = "-----BEGIN CERTIFICATE-----\nnonsense!\n-----END CERTIFICATE-----\n";
    let broken = dir.write("broken.pem", text);
    refused(&broken, &key, &["TLS file", &broken, "malformed PEM file"]);

    // The key belongs to another certificate.
    let wrong_key = dir.file("client.key");
    refused(
        &certificate,
        &wrong_key,
        &[&wrong_key, "does not match", &certificate],
    );

    let expired = dir.file("expired.pem");
    let expired_key = dir.file("expired.key");
    refused(
        &expired,
        &expired_key,
        &[&expired, "invalid certificate: expired"],
    );

    let missing = dir.file("missing");
    refused(&missing, &key, &[&missing, "No such file"]);

    let without_key = ["--tls-cert", &certificate];
    assert_refused(dir, &without_key, exit::USAGE, &["--tls-cert", "tls_key"]);
}

fn check_config_file(dir: &TempDir) {
    let refused = |text: &str, fragments: &[&str]| {
        let file = dir.write("config.toml", text);
        let fragments = [&[file.as_str()], fragments].concat();
        assert_refused(dir, &["--config", &file], exit::USAGE, &fragments);
    };

    refused("max_hold = 60", &["unknown setting max_hold", "users file"]);

    // A misspelled name, a wrong type, a missing value, a value out of range, and a duplicate.
    refused(
        "max_lease = 5\n\nmax_leese = 5\n",
        &[
            "line 3",
            "unknown setting max_leese; did you mean max_lease?",
        ],
    );
    refused(
        "max_lease = 5\nmax_connections = \"many\"\n",
        &["line 2", "an integer, without quotes"],
    );
    refused("max_lease = 5\nmax_connections =\n", &["line 2"]);
    refused(
        "# keys\nmax_connections = 0\n",
        &["line 2", "between 1 and"],
    );
    refused(
        "max_connections = 5\nmax_connections = 6\n",
        &["line 2", "duplicate"],
    );

    for (path, reason) in unreadable_paths(dir) {
        assert_refused(dir, &["--config", &path], exit::USAGE, &[&path, reason]);
    }
}

/// Prepares paths that cannot be read as text, and returns each with a fragment of the reason.
fn unreadable_paths(dir: &TempDir) -> [(String, &'static str); 3] {
    let not_text = dir.file("not-text");
    std::fs::write(&not_text, [0xFF, 0xFE]).expect("write file");

    [
        (not_text, "UTF-8"),
        (dir.file("missing"), "No such file"),
        (dir.path().display().to_string(), "directory"),
    ]
}

fn check_flags(dir: &TempDir) {
    let misspelled = ["--max-leese", "5"];
    assert_refused(
        dir,
        &misspelled,
        exit::USAGE,
        &["--max-leese", "'--max-lease'"],
    );

    let wrong_type = ["--max-connections", "many"];
    assert_refused(
        dir,
        &wrong_type,
        exit::USAGE,
        &["--max-connections", "an integer"],
    );
}

fn check_unreadable_users_file(dir: &TempDir) {
    for (path, reason) in unreadable_paths(dir) {
        let fragments = ["users file", &path, reason];
        assert_refused(dir, &["--users-file", &path], exit::FAILED, &fragments);
    }
}

fn check_users_file(dir: &TempDir) {
    let refused = |text: String, fragments: &[&str]| {
        let file = dir.write("users.toml", &text);
        let fragments = [&[file.as_str()], fragments].concat();
        assert_refused(dir, &["--users-file", &file], exit::USAGE, &fragments);
    };

    // A missing closing quote, a password without quotes, and a password in place of its hash.
    refused(
        format!("[[user]]\nname = \"a\nsecret = \"{PASSWORD}\"\n"),
        &["line 2"],
    );
    refused(
        format!("[[user]]\nname = \"a\"\nsecret = {PASSWORD}\n"),
        &["line 3"],
    );
    refused(
        format!("[[user]]\nname = \"a\"\nsecret_hash = \"{PASSWORD}\"\n"),
        &["line 3", "fairlock hash-secret"],
    );

    // These mistakes follow a valid entry of four lines.
    let valid = format!("[[user]]\nname = \"a\"\nsecret = \"{PASSWORD}\"\nkey_prefixes = [\"\"]\n");
    refused(
        format!("{valid}right = [\"lock\"]\n"),
        &["line 5", "unknown field `right`"],
    );
    refused(
        format!("{valid}permissions = [\"lok\"]\n"),
        &["line 5", "unknown permission `lok`", "release_others"],
    );

    // A second entry, from line 6, repeats the name or the password of the first.
    refused(format!("{valid}\n{valid}"), &["line 7", "duplicate user a"]);
    let renamed = valid.replace("\"a\"", "\"b\"");
    refused(
        format!("{valid}\n{renamed}"),
        &["line 8", "user b", "same secret as user a"],
    );

    // In a cluster, even a valid file requires a cluster secret.
    let file = dir.write("users.toml", &valid);
    let arguments = [&["--users-file", &file][..], &IN_CLUSTER].concat();
    assert_refused(
        dir,
        &arguments,
        exit::USAGE,
        &["--users-file", "cluster_secret_file"],
    );
}

fn check_secret_files(dir: &TempDir) {
    // The trailing newline is not part of a secret, so the first file is empty.
    let too_long = "x".repeat(SECRET_BYTES + 1);
    let length_error = format!("between 1 and {SECRET_BYTES}");
    for text in ["\n", &too_long] {
        let file = dir.write("secret", text);
        let fragments = ["secret file", &file, &length_error];
        assert_refused(dir, &["--secret-file", &file], exit::FAILED, &fragments);
    }

    let missing = dir.file("missing");
    let arguments = [&["--cluster-secret-file", &missing][..], &IN_CLUSTER].concat();
    let fragments = ["secret file", &missing, "No such file"];
    assert_refused(dir, &arguments, exit::FAILED, &fragments);
}

fn check_placeholders_and_hashes(dir: &TempDir) {
    let placeholder = format!("${{{PASSWORD}}}");
    let hash = format!("$argon2id$v=19$m=8,t=1,p=1$c2FsdHNhbHQ${PASSWORD}");

    for (secret, remedy) in [(placeholder, "openssl rand"), (hash, "`secret_hash`")] {
        for name in ["secret", "cluster_secret", "admin_secret"] {
            let config = dir.write("fairlock.toml", &format!("{name} = {secret:?}"));
            let fragments = [&config, name, remedy];
            assert_refused(dir, &["--config", &config], exit::USAGE, &fragments);

            // A node accepts every line of a file, and not only the first.
            let file = dir.write("secret", &format!("0123456789abcdef\n\n{secret}\n"));
            let option = format!("--{}-file={file}", name.replace('_', "-"));
            let arguments = [&[option.as_str(), "--admin=127.0.0.1:0"][..], &IN_CLUSTER].concat();
            assert_refused(dir, &arguments, exit::FAILED, &[&file, remedy]);
        }
    }
}

fn check_listen_address(dir: &TempDir) {
    let running = Server::start();
    let taken = running.address.as_str();
    assert_refused(dir, &["--listen", taken], exit::FAILED, &[taken, "in use"]);

    // A public address requires authentication.
    let public = "0.0.0.0:0";
    assert_refused(
        dir,
        &["--listen", public],
        exit::USAGE,
        &["listen", public, "secret"],
    );
}

#[test]
fn rejects_invalid_peer_lists() {
    const MAX_NODES: usize = 16;

    let addresses = Vec::from_iter((1..=MAX_NODES + 1).map(|port| format!("a:{port}")));
    let too_many = format!("--peers {} --node a:1", addresses.join(","));
    let too_many_error = format!("{} peers listed, at most {MAX_NODES}", addresses.len());

    for (args, expected) in [
        (
            "--peers a:1,b:2 --node c:3",
            "--node is `c:3`: must be one of `peers` (a:1,b:2)",
        ),
        (
            "--peers a:1,b:2,a:1 --node b:2",
            "--peers is `a:1,b:2,a:1`: a:1 appears twice",
        ),
        (too_many.as_str(), too_many_error.as_str()),
        ("--peers a:1,,b:2 --node a:1", "--peers is `a:1,,b:2`"),
        ("--peers a:1,b --node a:1", "\"b\" is not an address"),
        (
            "--peers a:1,b:2",
            "--node is missing: required when `peers` is set",
        ),
        ("--node a:1", "--node is `a:1`: requires `peers`"),
        (
            "--peers 192.0.2.1:1,b:2 --node 192.0.2.1:1",
            "--node is `192.0.2.1:1`: a non-loopback address requires authentication",
        ),
        (
            "--peers 127.0.0.1:1,b:2 --node 127.0.0.1:1 --sync-standbys 2",
            "--sync-standbys is `2`: this cluster has only 1 other",
        ),
    ] {
        let mut command = fairlock(["serve", "--ephemeral"]);
        command.args(args.split(' '));
        let outcome = outcome(command);

        assert_eq!(
            (outcome.code, outcome.out.as_str()),
            (exit::USAGE, ""),
            "{outcome:?}"
        );
        assert_eq!(outcome.err.lines().count(), 1, "{outcome:?}");
        assert!(outcome.err.contains(expected), "{args}: {outcome:?}");
    }
}

#[test]
fn node_with_peers_needs_a_mode() {
    let dir = TempDir::new("no-mode");
    let arguments = ["--peers=127.0.0.1:1,127.0.0.1:2", "--node=127.0.0.1:1"];
    let fragments = [
        "needs `cluster_mode`",
        "\n  raft      never grants a key twice",
        "\n  priority  serves while one node runs",
    ];
    assert_refused(&dir, &arguments, exit::USAGE, &fragments);

    // A node whose peers have all been removed has no choice to make.
    let own = free_address().to_string();
    let peers = format!("{own},-");
    let _alone = Node::spawn(fairlock(["--ephemeral", "--peers", &peers, "--node", &own]));
}

#[test]
fn error_for_missing_mode_names_the_stored_one() {
    for mode in ["priority", "raft"] {
        let mut cluster = Cluster::stopped(2, &["--cluster-mode", mode]);
        cluster.start_node(0);
        cluster.start_node(1);
        cluster.until_synced(0);
        cluster.stop(0);

        let node = cluster.address(0).to_string();
        let mut command = fairlock(["--peers", &cluster.list(), "--node", &node]);
        command.arg("--data-dir").arg(cluster.data_dir(0));
        let refused = outcome(command);

        assert_eq!(refused.code, exit::USAGE, "{refused:?}");
        let advice = format!("the data directory has `cluster_mode = \"{mode}\"`");
        assert!(refused.err.contains(&advice), "{refused:?}");
    }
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
fn rejects_oversized_configuration_file() {
    let dir = TempDir::new("large-config");
    // The file is one comment, just above the limit of 4 MiB.
    let file = dir.write("fairlock.toml", &"#".repeat((4 << 20) + 1));
    assert_refused(
        &dir,
        &["--config", &file],
        exit::USAGE,
        &[&file, "exceeds 4 MiB"],
    );
}

#[test]
fn ignores_empty_variable_if_harmless_or_supplied_elsewhere() {
    let dir = TempDir::new("empty-variables");
    let secret = dir.write("secret", PASSWORD);
    let config = dir.write("fairlock.toml", &format!("secret_file = {secret:?}"));

    let mut command = fairlock([
        "--listen",
        "127.0.0.1:0",
        "--ephemeral",
        "--config",
        &config,
    ]);
    command
        .env("FAIRLOCK_MAX_MEMORY", "")
        // The command line has this one.
        .env("FAIRLOCK_CONFIG", "")
        // The file has this one.
        .env("FAIRLOCK_SECRET_FILE", "")
        // These have alternatives.
        .env("FAIRLOCK_DATA_DIR", "")
        .env("FAIRLOCK_ADMIN_SECRET_FILE", "")
        .env("FAIRLOCK_ADMIN_SECRET", PASSWORD);

    let node = Node::spawn(command);
    let anonymous = outcome(fairlock([
        "locks",
        "--servers",
        &node.address().to_string(),
    ]));
    assert!(anonymous.err.contains("secret"), "{anonymous:?}");
}

#[test]
fn rejects_empty_variable_that_would_remove_protection() {
    for name in [
        "FAIRLOCK_SECRET",
        "FAIRLOCK_CLUSTER_SECRET",
        "FAIRLOCK_ADMIN_SECRET",
        "FAIRLOCK_SECRET_FILE",
        "FAIRLOCK_CLUSTER_SECRET_FILE",
        "FAIRLOCK_ADMIN_SECRET_FILE",
        "FAIRLOCK_CONFIG",
        "FAIRLOCK_JOURNAL_SYNC",
        "FAIRLOCK_SYNC_STANDBYS",
        "FAIRLOCK_PEERS",
        "FAIRLOCK_USERS_FILE",
        "FAIRLOCK_TLS_CERT",
        "FAIRLOCK_TLS_KEY",
        "FAIRLOCK_TLS_CA",
        "FAIRLOCK_TLS_CLIENT_CA",
        "FAIRLOCK_TLS_CLIENT_AUTH",
        "FAIRLOCK_ADMIN_TLS",
    ] {
        let mut command = fairlock(["--listen", "127.0.0.1:0", "--ephemeral"]);
        command.env(name, "");
        let outcome = outcome(command);
        assert_eq!(outcome.code, exit::USAGE, "{name}: {outcome:?}");
        let prefix = format!("fairlock: {name} is empty: ");
        assert!(outcome.err.starts_with(&prefix), "{outcome:?}");
    }
}
