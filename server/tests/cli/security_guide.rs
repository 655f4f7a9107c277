//! Runs the examples in `docs/security.md`.

use fairlock_test_support::{TempDir, clean_command, outcome, skip_without};
use std::net::TcpListener;
use std::ops::Range;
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

/// Finds ten free ports that differ only in their last digit. Returns their address without it.
fn free_port_prefix() -> String {
    // Ports 20000 to 31999, which are below the ephemeral range.
    const PREFIXES: Range<u32> = 2000..3200;
    // Concurrent runs start at different prefixes, which leaves at least 200 to try.
    const STARTING_POINTS: u32 = 1000;

    let first = PREFIXES.start + std::process::id() % STARTING_POINTS;
    (first..PREFIXES.end)
        .map(|prefix| format!("127.0.0.1:{prefix}"))
        .find(|prefix| (0..10).all(|digit| TcpListener::bind(format!("{prefix}{digit}")).is_ok()))
        .expect("ten free ports")
}

/// Returns a shell condition that holds once the active node has two standbys. One node can grant
/// locks alone, so a working client does not show that the nodes have connected to each other.
fn two_standbys(credentials: &str) -> String {
    format!(
        r#"fairlock status --json --servers $nodes --ca-file ca.pem {credentials} |
        tr -d ' \n' | grep -q '"standbys":\["[^"]*","'"#
    )
}

/// Joins the shell blocks of a section into a script that stops its servers on exit. The last block
/// is the client's command, which is retried until it and the condition `ready` both succeed.
fn section_script(heading: &str, ready: &str) -> String {
    // Half the timeout of `outcome`, so that a failure shows the script's output.
    const RETRY_SECONDS: u32 = 30;

    let blocks = code_blocks(heading, "sh");
    let (client, setup) = blocks.split_last().expect("client command");
    let setup = setup.concat();

    // `client` ends with a newline, which terminates the loop's condition.
    format!(
        r#"PATH="$BIN_DIR:$PATH"
        trap 'kill $(jobs -p); wait' EXIT
        {setup}
        until {ready} && {client} do ((SECONDS < {RETRY_SECONDS})); sleep 0.1; done"#
    )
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

    let tls_ready = two_standbys("--secret-file secret");
    let mutual_tls_ready = two_standbys("--cert-file client.pem --key-file client.key");

    // The sections share a directory, because later ones use the files that earlier ones create.
    for (heading, ready, expected) in [
        ("Shared secret", "true", "acquired"),
        ("Users and permissions", "true", "acquired"),
        ("TLS", tls_ready.as_str(), "acquired"),
        ("Mutual TLS", mutual_tls_ready.as_str(), "acquired"),
        ("Admin page", "true", "# TYPE fairlock_"),
    ] {
        // The examples use ports 7420 to 7429, which are replaced with free ones.
        let script = section_script(heading, ready).replace("127.0.0.1:742", &ports);
        let mut command = clean_command("bash", ["-ec", &script]);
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
