//! Invalid configuration: the server does not start, and reports the file, line and reason.

use crate::exit;
use crate::support::Server;
use fairlock::__internal::protocol::limits::SECRET_BYTES;
use fairlock_test_support::{TempDir, certificates, fairlock, outcome};
use std::path::Path;

/// Server arguments, with the expected exit code and fragments of the error message.
struct Case {
    arguments: Vec<String>,
    code: i32,
    expected: Vec<String>,
}

fn case<const A: usize, const W: usize>(
    code: i32,
    arguments: [&str; A],
    expected: [&str; W],
) -> Case {
    Case {
        arguments: arguments.map(str::to_owned).into(),
        code,
        expected: expected.map(str::to_owned).into(),
    }
}

#[test]
fn invalid_config_fails_without_creating_data() {
    let dir = TempDir::new("bad-input");
    certificates::write_all(dir.path());
    let file = |name: &str| dir.file(name);
    let missing = file("missing");
    let directory = dir.path().to_str().expect("text").to_owned();

    let server = file("server.pem");
    let server_key = file("server.key");
    let client_key = file("client.key");
    let expired = file("expired.pem");
    let expired_key = file("expired.key");
    let broken = dir.write(
        "broken.pem",
        "-----BEGIN CERTIFICATE-----\nnonsense!\n-----END CERTIFICATE-----\n",
    );

    let config = |name: &str, text: &str| dir.write(name, text);
    let unknown = config("unknown.toml", "max_lease = 5\n\nmax_leese = 5\n");
    let wrong_type = config("type.toml", "max_lease = 5\nmax_connections = \"many\"\n");
    let no_toml = config("none.toml", "max_lease = 5\nmax_connections =\n");
    let out_of_range = config("range.toml", "# keys\nmax_connections = 0\n");
    let twice = config("twice.toml", "max_connections = 5\nmax_connections = 6\n");
    let not_text = file("not-text.toml");
    std::fs::write(&not_text, [0xFF, 0xFE]).expect("written");

    let good = "[[user]]\nname = \"a\"\nsecret = \"sesame\"\nkey_prefixes = [\"\"]\n";
    let same_secret = good.replace("\"a\"", "\"b\"");
    let users = |name: &str, text: &str| dir.write(name, text);
    let users_toml = users("users-toml", "[[user]]\nname = \"a\nsecret = \"sesame\"\n");
    let users_unquoted = users(
        "users-unquoted",
        "[[user]]\nname = \"a\"\nsecret = sesame\n",
    );
    let users_key = users("users-key", &format!("{good}right = [\"lock\"]\n"));
    let users_right = users("users-right", &format!("{good}permissions = [\"lok\"]\n"));
    let users_name = users("users-name", &format!("{good}\n{good}"));
    let users_secret = users("users-secret", &format!("{good}\n{same_secret}"));
    let users_hash = users(
        "users-hash",
        "[[user]]\nname = \"a\"\nsecret_hash = \"sesame\"\n",
    );
    let users_good = users("users-good", good);

    let secret_empty = dir.write("secret-empty", "\n");
    let secret_long = dir.write("secret-long", &"x".repeat(SECRET_BYTES + 1));

    let running = Server::start();
    let cases = [
        // TLS files.
        case(
            exit::FAILED,
            ["--tls-cert", &broken, "--tls-key", &server_key],
            ["TLS file", &broken, "malformed PEM file"],
        ),
        case(
            exit::FAILED,
            ["--tls-cert", &server, "--tls-key", &client_key],
            [&client_key, "does not match", &server],
        ),
        case(
            exit::FAILED,
            ["--tls-cert", &expired, "--tls-key", &expired_key],
            [&expired, "invalid certificate: expired"],
        ),
        case(
            exit::FAILED,
            ["--tls-cert", &missing, "--tls-key", &server_key],
            [&missing, "No such file"],
        ),
        case(
            exit::USAGE,
            ["--tls-cert", &server],
            ["--tls-cert", "tls_key"],
        ),
        // The configuration file.
        case(
            exit::USAGE,
            ["--config", &unknown],
            [
                &unknown,
                "line 3",
                "unknown setting max_leese; did you mean max_lease?",
            ],
        ),
        case(
            exit::USAGE,
            ["--config", &wrong_type],
            [&wrong_type, "line 2", "an integer, without quotes"],
        ),
        case(exit::USAGE, ["--config", &no_toml], [&no_toml, "line 2"]),
        case(
            exit::USAGE,
            ["--config", &out_of_range],
            [&out_of_range, "line 2", "between 1 and"],
        ),
        case(
            exit::USAGE,
            ["--config", &twice],
            [&twice, "line 2", "duplicate"],
        ),
        case(exit::USAGE, ["--config", &not_text], [&not_text, "UTF-8"]),
        case(
            exit::USAGE,
            ["--config", &missing],
            [&missing, "No such file"],
        ),
        case(
            exit::USAGE,
            ["--config", &directory],
            [&directory, "directory"],
        ),
        // Flags.
        case(
            exit::USAGE,
            ["--max-leese", "5"],
            ["--max-leese", "'--max-lease'"],
        ),
        case(
            exit::USAGE,
            ["--max-connections", "many"],
            ["--max-connections", "an integer"],
        ),
        // The users file.
        case(
            exit::USAGE,
            [
                "--users-file",
                &users_good,
                "--peers",
                "127.0.0.1:1,127.0.0.1:2",
                "--node",
                "127.0.0.1:1",
            ],
            ["--users-file", "cluster_secret_file"],
        ),
        case(
            exit::FAILED,
            ["--users-file", &missing],
            ["users file", &missing, "No such file"],
        ),
        case(
            exit::FAILED,
            ["--users-file", &directory],
            ["users file", &directory, "directory"],
        ),
        case(
            exit::FAILED,
            ["--users-file", &not_text],
            ["users file", &not_text, "UTF-8"],
        ),
        case(
            exit::FAILED,
            ["--users-file", &users_toml],
            [&users_toml, "line 2"],
        ),
        case(
            exit::FAILED,
            ["--users-file", &users_unquoted],
            [&users_unquoted, "line 3"],
        ),
        case(
            exit::FAILED,
            ["--users-file", &users_key],
            [&users_key, "line 5", "unknown field `right`"],
        ),
        case(
            exit::FAILED,
            ["--users-file", &users_right],
            [
                &users_right,
                "line 5",
                "unknown permission `lok`",
                "release_others",
            ],
        ),
        case(
            exit::FAILED,
            ["--users-file", &users_name],
            [&users_name, "line 7", "duplicate user a"],
        ),
        case(
            exit::FAILED,
            ["--users-file", &users_secret],
            [&users_secret, "line 8", "user b", "same secret as user a"],
        ),
        case(
            exit::FAILED,
            ["--users-file", &users_hash],
            [&users_hash, "line 3", "fairlock hash-secret"],
        ),
        // Secret files.
        case(
            exit::FAILED,
            ["--secret-file", &secret_empty],
            ["secret file", &secret_empty, "between 1 and 512"],
        ),
        case(
            exit::FAILED,
            ["--secret-file", &secret_long],
            ["secret file", &secret_long, "between 1 and 512"],
        ),
        case(
            exit::FAILED,
            [
                "--cluster-secret-file",
                &missing,
                "--peers",
                "127.0.0.1:1,127.0.0.1:2",
                "--node",
                "127.0.0.1:1",
            ],
            ["secret file", &missing, "No such file"],
        ),
        // Listen addresses.
        case(
            exit::FAILED,
            ["--listen", &running.address],
            [&running.address, "in use"],
        ),
        case(
            exit::USAGE,
            ["--listen", "0.0.0.0:0"],
            ["listen", "0.0.0.0:0", "secret"],
        ),
    ];

    for case in cases {
        let has_flag = |name: &str| case.arguments.iter().any(|argument| argument == name);
        let mut command = fairlock(["serve"]);
        let data = dir.file("data");
        if !has_flag("--listen") && !has_flag("--node") {
            command.args(["--listen", "127.0.0.1:0"]);
        }
        command.args(["--data-dir", &data]).args(&case.arguments);

        let outcome = outcome(command);
        assert_eq!(outcome.code, case.code, "{:?}: {outcome:?}", case.arguments);
        assert_eq!(outcome.out, "", "{outcome:?}");

        let (_, message) = outcome
            .err
            .rsplit_once("fairlock: ")
            .expect("error message");
        for expected in &case.expected {
            assert!(
                message.contains(expected),
                "{:?} lacks {expected:?}: {outcome:?}",
                case.arguments
            );
        }

        assert!(!outcome.err.contains("sesame"), "{outcome:?}");
        assert!(!Path::new(&data).exists(), "{:?}", case.arguments);
    }
}
