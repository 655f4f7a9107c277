//! Runs the examples in `docs/security.md`.

use fairlock_test_support::{TempDir, clean_command, outcome, skip_without};
use std::net::TcpListener;
use std::path::Path;

const GUIDE: &str = include_str!("../../../docs/security.md");

/// Returns the code blocks in `language` under a second-level heading.
pub(crate) fn code_blocks(heading: &str, language: &str) -> Vec<&'static str> {
    let section = GUIDE
        .split("\n## ")
        .find(|section| section.lines().next() == Some(heading))
        .expect(heading);
    let blocks = section.split("```").skip(1).step_by(2);
    blocks
        .filter_map(|block| block.strip_prefix(language))
        .collect()
}

/// Finds ten free ports below the ephemeral range that differ only in their last digit.
fn free_port_prefix() -> String {
    // The ports are between 20000 and 31999. Concurrent runs start at different ones.
    (2000 + std::process::id() % 1000..3200)
        .map(|prefix| format!("127.0.0.1:{prefix}"))
        .find(|prefix| (0..10).all(|digit| TcpListener::bind(format!("{prefix}{digit}")).is_ok()))
        .expect("ten free ports")
}

#[test]
fn examples_run() {
    if skip_without("openssl") || skip_without("curl") {
        return;
    }

    let dir = TempDir::new("security-guide");
    dir.write(
        "users.toml",
        code_blocks("Users and permissions", "toml")[0],
    );
    let bin_dir = Path::new(env!("CARGO_BIN_EXE_fairlock"))
        .parent()
        .expect("parent directory");
    let ports = free_port_prefix();

    // One node can grant locks alone, so also check that the nodes have connected to each other.
    let two_standbys = |credentials| {
        format!(
            r#"fairlock status --json --servers $nodes --ca-file ca.pem {credentials} |
            tr -d ' \n' | grep -q '"standbys":\["[^"]*","'"#
        )
    };

    for (heading, ready, expected) in [
        ("Shared secret", "true".to_owned(), "acquired"),
        ("Users and permissions", "true".to_owned(), "acquired"),
        ("TLS", two_standbys("--secret-file secret"), "acquired"),
        (
            "Mutual TLS",
            two_standbys("--cert-file client.pem --key-file client.key"),
            "acquired",
        ),
        ("Admin page", "true".to_owned(), "# TYPE fairlock_"),
    ] {
        // The last block is the client's command, which is retried until the servers are up. It
        // ends with a newline, which terminates the loop's condition.
        let mut blocks = code_blocks(heading, "sh");
        let client = blocks.pop().expect("client command");
        let setup = blocks.concat();
        let script = format!(
            r#"PATH="$BIN_DIR:$PATH"
            trap 'kill $(jobs -p); wait' EXIT
            {setup}
            until {ready} && {client} do ((SECONDS < 30)); sleep 0.1; done"#
        );

        // The examples use ports 7420 to 7429, which are replaced with free ones.
        let mut command = clean_command("bash", ["-ec", &script.replace("127.0.0.1:742", &ports)]);
        command
            .current_dir(dir.path())
            .env("BIN_DIR", bin_dir)
            .env("no_proxy", "*");
        let result = outcome(command);
        assert!(
            result.code == 0 && result.out.contains(expected),
            "{heading}: {result:?}"
        );
    }
}
