//! Checks `docs/cli.md` against the binary: its examples, and its list of subcommands.

use crate::support::Server;
use fairlock_test_support::{TempDir, clean_command, fairlock, outcome};
use std::path::Path;

const GUIDE: &str = include_str!("../../../docs/cli.md");

/// Each `sh` block must succeed, and print exactly its `#>` comments if it has any.
#[test]
fn examples_run() {
    let binary = Path::new(env!("CARGO_BIN_EXE_fairlock"));
    let bin_dir = binary.parent().expect("parent directory").display();
    let path = format!("{bin_dir}:{}", std::env::var("PATH").expect("PATH"));
    let dir = TempDir::new("guide");

    let blocks: Vec<_> = GUIDE.split("```sh\n").skip(1).collect();
    assert!(!blocks.is_empty());

    for block in blocks {
        let (script, _) = block.split_once("```").expect("closing fence");
        let server = Server::start();

        let mut command = clean_command("bash", ["-euo", "pipefail", "-c", script]);
        command
            .current_dir(dir.path())
            .env("PATH", &path)
            .env("FAIRLOCK_SERVERS", &server.address);
        let output = outcome(command);
        assert_eq!(output.code, 0, "{script}{output:?}");

        let expected: Vec<_> = script
            .lines()
            .filter_map(|line| line.strip_prefix("#> "))
            .collect();
        if !expected.is_empty() {
            assert_eq!(output.out.lines().collect::<Vec<_>>(), expected, "{script}");
        }
    }
}

#[test]
fn lists_every_subcommand() {
    let help = outcome(fairlock(["--help"])).out;
    let (_, commands) = help.split_once("Commands:\n").expect("command list");
    for line in commands.lines().take_while(|line| !line.is_empty()) {
        let name = line.split_whitespace().next().expect("command name");
        assert!(
            name == "help" || GUIDE.contains(&format!("| `{name}")),
            "{name} is undocumented"
        );
    }
}
