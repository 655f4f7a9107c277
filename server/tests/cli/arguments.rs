//! Parsing of arguments, environment variables and the configuration file, and the help that
//! describes them. An invalid argument gives exit code 64, an error on stderr and no output.

use crate::exit;
use fairlock::__internal::protocol::limits::KEY_BYTES;
use fairlock_test_support::{TempDir, fairlock, outcome};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};

/// An address on which nothing listens.
const NO_SERVER: &str = "127.0.0.1:1";

/// Asserts that the arguments cause a usage error that contains `needle`.
#[track_caller]
fn invalid(args: &[&str], needle: &str) {
    let outcome = outcome(fairlock(args));
    assert_eq!(outcome.code, exit::USAGE, "{args:?}: {outcome:?}");
    assert_eq!(outcome.out, "", "{args:?}");
    assert!(
        outcome.err.contains(needle),
        "{args:?} lacks {needle}: {outcome:?}"
    );
    assert!(
        outcome.err.starts_with("fairlock: "),
        "{args:?}: {outcome:?}"
    );
}

#[test]
fn rejects_invalid_arguments() {
    check_durations();
    check_keys_and_tokens();
    check_release();
    check_acquire_and_queries();
    check_run();
    check_bench();
    check_connection_options();
    check_unknown_words();
    check_server_settings();
}

fn check_durations() {
    // Durations range from 1 ms to 365 days, which are 31,536,000 s.
    let times = [
        "NaN",
        "nan",
        "-1",
        "inf",
        "infinity",
        "1e3",
        "0.0001",
        "31536001",
        "1e300",
        "99999999999999999999",
        "",
        "abc",
        "1x",
    ];
    for time in times.into_iter().chain(["0", "0.0"]) {
        invalid(&["acquire", "--lease", time, "k"], "--lease");
        invalid(&["run", "--lease", time, "k", "--", "true"], "--lease");
        invalid(&["renew", "--lease", time, "k", "1"], "--lease");
    }
    // A wait of `0` is valid, but only in that spelling.
    for time in times.into_iter().chain(["0.0", "00"]) {
        invalid(&["acquire", "--wait", time, "k"], "--wait");
        invalid(&["run", "--wait", time, "k", "--", "true"], "--wait");
    }
}

fn check_keys_and_tokens() {
    let long_key = "k".repeat(KEY_BYTES + 1);
    for command in ["acquire", "inspect", "waiters"] {
        invalid(&[command, ""], "KEY");
        invalid(&[command, &long_key], "KEY");
        invalid(&[command], "KEY");
        invalid(&[command, "k", "extra"], "extra");
        invalid(&[command, "--frobnicate", "k"], "--frobnicate");
    }

    // Tokens, which range from 1 to 2^63 - 1.
    for token in [
        "0",
        "-1",
        "+1",
        "1.5",
        "abc",
        "",
        "9223372036854775808",
        "99999999999999999999999",
    ] {
        invalid(&["release", "k", token], "TOKEN");
        invalid(&["renew", "k", token], "TOKEN");
    }

    invalid(&["locks", "--prefix", &long_key], "--prefix");
}

fn check_release() {
    invalid(&["release", "k"], "TOKEN");
    invalid(&["release", "k"], "release --force KEY");
    invalid(&["release"], "KEY");
    invalid(&["release", "--force", "k", "1"], "--force");
    invalid(&["release", "--force"], "KEY");
    invalid(&["release", "--user", "a"], "--force");
    invalid(&["release", "--force", "--user", "a", "k"], "--user");
    invalid(&["release", "--force", "--yes", "k"], "--yes");
    invalid(&["release", "--force", "--prefix", "", "--yes"], "--prefix");
}

fn check_acquire_and_queries() {
    invalid(&["acquire", "-n", "-w", "1", "k"], "--no-wait");
    invalid(&["acquire", "--min-hold", "-1", "k"], "--min-hold");
    invalid(&["acquire", "--name", "", "k"], "name");

    invalid(&["locks", "k"], "unexpected argument 'k'");
    invalid(&["locks", "--prefix", "--json"], "a value is required");
    invalid(&["status", "--frobnicate"], "--frobnicate");
}

fn check_run() {
    // The command is missing, or does not follow `--`.
    invalid(&["run", "k"], "<KEY> -- <COMMAND>");
    for line in ["run k true", "run k df -h", "run k ssh host -- true"] {
        let args: Vec<_> = line.split(' ').collect();
        invalid(&args, "fairlock run KEY [--also KEY]... -- COMMAND");
    }

    // A key is empty.
    invalid(&["run", "k", "--also", "", "--", "true"], "--also");
    invalid(&["run", "", "--", "true"], "KEY");

    // Renewals need a lease of at least 1 s.
    invalid(
        &["run", "--lease", "0.5", "k", "--", "true"],
        "--no-keep-alive",
    );

    // Options conflict, or their values are out of range.
    invalid(
        &["run", "--max-hold=1", "--no-keep-alive", "k", "--", "true"],
        "--max-hold",
    );
    invalid(
        &["run", "--wait", "1", "--no-wait", "k", "--", "true"],
        "--no-wait",
    );
    invalid(
        &["run", "--on-lost", "explode", "k", "--", "true"],
        "--on-lost",
    );
    invalid(
        &["run", "--timeout-code", "256", "k", "--", "true"],
        "--timeout-code",
    );
    invalid(
        &["run", "--lost-code", "-1", "k", "--", "true"],
        "--lost-code",
    );
}

fn check_bench() {
    // Keys have at least 20 bytes, and a workload lasts at most 3600 s.
    invalid(&["bench", "--connections", "0"], "--connections");
    invalid(&["bench", "--connections", "-1"], "--connections");
    invalid(&["bench", "--key-bytes", "19"], "--key-bytes");
    invalid(&["bench", "--rate", "0"], "--rate");
    invalid(&["bench", "--depth", "many"], "--depth");
    invalid(&["bench", "--seconds", "0"], "--seconds");
    invalid(&["bench", "--seconds", "NaN"], "--seconds");
    invalid(&["bench", "--seconds", "100000"], "--seconds");
}

fn check_connection_options() {
    // The URL's scheme contradicts `--tls`.
    invalid(
        &["status", "--servers=fairlock://a", "--tls"],
        "fairlocks://",
    );

    invalid(
        &["acquire", "--servers", "not an address:x", "k"],
        "not an address",
    );
    invalid(&["acquire", "--servers", "host:99999", "k"], "99999");
    for command in ["status", "locks"] {
        invalid(
            &[command, "--servers", "a:1 b:2"],
            "separate addresses with commas",
        );
    }
    invalid(
        &["acquire", "--secret-file", "/no/such/file", "k"],
        "/no/such/file",
    );

    for address in ["7422", ":7422", "a:", "a:0", "a:65536", "a:1,b:2", "a b:1"] {
        invalid(&["handoff", address], "expected HOST:PORT");
    }
    invalid(&["member", "add", "7422"], "expected HOST:PORT");
    invalid(&["member", "remove", "node"], "expected HOST:PORT");
}

fn check_unknown_words() {
    invalid(&["frobnicate"], "frobnicate");
    // The error suggests the correct spelling.
    invalid(&["acquier", "k"], "acquire");
    invalid(&["--frobnicate"], "--frobnicate");
    // There is no such option, because its value would appear in the process list.
    invalid(&["--secret", "x"], "--secret");
}

fn check_server_settings() {
    for value in ["-1", "NaN", "inf", "0", "1e300", "abc", ""] {
        invalid(&["--max-lease", value], "--max-lease");
        invalid(&["serve", "--max-connections", value], "--max-connections");
    }

    invalid(&["--data-dir", "--secret-file=x"], "a value is required");
    invalid(&["--listen", "nowhere"], "--listen");
    // A public address requires authentication.
    invalid(&["--listen", "0.0.0.0:0", "--ephemeral"], "--listen");
    invalid(&["--ephemeral=perhaps"], "--ephemeral");
    invalid(&["--ephemeral", "--data-dir", "/tmp/x"], "--ephemeral");
    invalid(&["--config", "/no/such/file.toml"], "/no/such/file.toml");
}

#[test]
fn errors_truncate_long_arguments() {
    /// Room for the message and the usage hint, but not for much of the argument.
    const MAX_ERROR_CHARS: usize = 300;

    // The argument is far longer than any valid key. Its two-byte character would expose a cut
    // within a character.
    let long = "k\u{e9}".repeat(4 * KEY_BYTES) + "/end";
    let option = format!("--{long}");
    let key_error = format!("key must be at most {KEY_BYTES} bytes");

    for (args, needle) in [
        (&["inspect", &long][..], key_error.as_str()),
        (&["locks", "--prefix", &long], "prefix must be at most"),
        (&["release", "k", &long], "token must be an integer"),
        (&["acquire", "--lease", &long, "k"], "--lease"),
        (&["status", &option], "unexpected argument"),
        (&[&long], "unrecognized"),
    ] {
        let outcome = outcome(fairlock(args));
        assert_eq!(outcome.code, exit::USAGE, "{outcome:?}");
        assert!(outcome.err.contains(needle), "{outcome:?}");

        // The error omits only the middle of the argument.
        assert!(outcome.err.contains("k\u{e9}k"), "{outcome:?}");
        assert!(outcome.err.contains("/end"), "{outcome:?}");
        assert!(outcome.err.chars().count() < MAX_ERROR_CHARS, "{outcome:?}");
    }
}

#[test]
fn setting_errors_name_their_source() {
    let dir = TempDir::new("settings");
    for (text, expected) in [
        (
            "# first\nlisen = \"x\"\n",
            "line 2: unknown setting lisen; did you mean listen?",
        ),
        (
            "max_connections = \"5\"",
            "line 1: max_connections must be an integer, without quotes",
        ),
        (
            "ephemeral = \"yes\"",
            "line 1: ephemeral must be true or false",
        ),
        ("max_lease = nan", "line 1: max_lease is `nan`"),
        ("max_lease = -3", "line 1: max_lease is `-3`"),
        ("max_lease = inf", "line 1: max_lease is `inf`"),
        (
            "reconnect_grace = 1e300",
            "line 1: reconnect_grace is `1e300`",
        ),
        ("listen = 7420", "line 1: listen must be a quoted string"),
        ("listen = \n", "line 1: "),
        ("[nodes]\nlisten = \"x\"", "line 1: unknown setting nodes"),
    ] {
        let file = dir.write("wrong.toml", text);
        let outcome = outcome(fairlock(["--config", &file]));
        assert_eq!(outcome.code, exit::USAGE, "{text}: {outcome:?}");
        assert!(
            outcome.err.contains(&format!("{file}, {expected}")),
            "{text}: {outcome:?}"
        );
        assert_eq!(outcome.err.lines().count(), 1, "{text}: {outcome:?}");
    }

    // A setting from the environment is named by its variable.
    let mut command = fairlock(["--ephemeral"]);
    command.env("FAIRLOCK_MAX_MEMORY", "many");
    let outcome = outcome(command);
    assert_eq!(outcome.code, exit::USAGE);
    assert!(
        outcome.err.contains("FAIRLOCK_MAX_MEMORY is `many`: "),
        "{outcome:?}"
    );
}

#[test]
fn errors_name_the_env_variable() {
    let invalid_utf8 = OsStr::from_bytes(b"\xff");
    for (args, variable, value, expected) in [
        (
            &["status"][..],
            "FAIRLOCK_TLS",
            OsStr::new("1"),
            "'1' for 'FAIRLOCK_TLS'",
        ),
        (
            &["locks"],
            "FAIRLOCK_SERVERS",
            invalid_utf8,
            "FAIRLOCK_SERVERS is not valid UTF-8",
        ),
        (
            &[],
            "FAIRLOCK_MAX_CONNECTIONS",
            invalid_utf8,
            "FAIRLOCK_MAX_CONNECTIONS is not valid UTF-8",
        ),
    ] {
        let mut command = fairlock(args);
        command.env(variable, value);

        let outcome = outcome(command);
        assert_eq!(outcome.code, exit::USAGE, "{outcome:?}");
        let first_line = outcome.err.lines().next().expect("an error");
        assert!(first_line.contains(expected), "{outcome:?}");
        // The user has not passed the equivalent flag, so the error must not name it.
        assert!(!first_line.contains("--"), "{outcome:?}");
    }
}

/// Failing to reach the server shows that parsing succeeded.
#[test]
fn accepts_non_utf8_keys() {
    let key = OsString::from_vec(vec![0xFF, b'\n', 0x01]);
    let mut command = fairlock(["inspect", "--servers", NO_SERVER]);
    command.arg(key);
    assert_eq!(outcome(command).code, exit::UNREACHABLE);
}

#[test]
fn prints_help_and_version() {
    for args in [
        &["--help"][..],
        &["-h"],
        &["--version"],
        &["help", "run"],
        &["run", "--help"],
        &["serve", "--help"],
        &["bench", "--help"],
        &["locks", "-h"],
    ] {
        let outcome = outcome(fairlock(args));
        assert_eq!((outcome.code, outcome.err.as_str()), (0, ""), "{args:?}");
        assert!(
            outcome.out.contains("fairlock"),
            "{args:?}: {}",
            outcome.out
        );
    }

    let version = outcome(fairlock(["--version"]));
    assert_eq!(
        version.out,
        format!("fairlock {}\n", env!("CARGO_PKG_VERSION"))
    );
}

/// `run` exports the key and the token to its command, which may call `fairlock` again. Failing to
/// reach the server shows that parsing succeeded.
#[test]
fn ignores_empty_and_run_variables() {
    let mut command = fairlock(["status", "--servers", NO_SERVER]);
    command
        .env("FAIRLOCK_KEY", "a")
        .env("FAIRLOCK_TOKEN", "x")
        .env("FAIRLOCK_SECRET_FILE", "");
    assert_eq!(outcome(command).code, exit::UNREACHABLE);
}

#[test]
fn short_help_omits_uncommon_options() {
    /// The short help must fit on a screen of this height.
    const SCREEN_LINES: usize = 40;

    for (command, common, uncommon) in [
        ("serve", "--peers", "--max-connections"),
        ("run", "--servers", "--ca-file"),
    ] {
        let short = outcome(fairlock([command, "-h"])).out;
        let long = outcome(fairlock([command, "--help"])).out;

        assert!(short.lines().count() <= SCREEN_LINES, "{short}");
        assert!(
            short.contains(common) && !short.contains(uncommon),
            "{short}"
        );
        assert!(long.contains(uncommon), "{long}");
    }
}
