//! `fairlock recover`: turns a stopped node's data directory into a Raft cluster of one voter.

use crate::exit::{self, Failure};
use crate::{logging, text, values};
use clap::Args;
use fairlock::__internal::server::{Findings, inspect_data_dir, recover_data_dir};
use fairlock::ServerError;
use fairlock::server::{LogFormat, LogLevel};
use std::io::{self, Write};
use std::path::PathBuf;

const HELP: &str = "\
Use it when a Raft cluster has lost a majority for good, to give all nodes new addresses, or to \
move from priority mode to Raft mode. The locks and the cluster ID are kept.\n\n\
Stop all nodes. Run the command without --yes on each remaining directory, and then with --yes on \
the one with the highest last entry. Start that node in Raft mode. Start the others with empty \
data directories, and add them with `fairlock member add`.\n\n\
The old files are kept in DIR/raft/previous. If the command is interrupted, run it again. Root \
runs it as the owner of the directory.";

const RISKS: &str = "\
Changes that this node did not receive are missing. A missing lock can be granted again while its
holder still uses it. To rule that out, wait for the longest lease before you start the node.

Recover only one directory: the one with the highest last entry (compare its numbers in order).
Empty all others. Old nodes that cannot reach the new cluster can form a second one with the same
ID, and both would grant the same locks.";

#[derive(Args, Debug)]
#[command(after_long_help = HELP)]
pub(crate) struct RecoverArgs {
    /// Data directory of a stopped node, in either cluster mode
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// The --node value that the node will have; needed with --yes [default: none]
    #[arg(long, value_name = "HOST:PORT", value_parser = values::node)]
    node: Option<String>,
    /// Rewrite the directory [default: only print what it holds]
    #[arg(long, requires = "node")]
    yes: bool,
}

pub(crate) fn run(arguments: &RecoverArgs) -> Result<u8, Failure> {
    // Reading the files logs a warning if it skips a torn write.
    logging::init(LogFormat::Text, LogLevel::Warn);

    let root = &arguments.data_dir;
    #[cfg(unix)]
    let root = &crate::sys::owner::become_owner(root).map_err(|error| {
        let message = format!("cannot act as the owner of {}: {error}", root.display());
        Failure::other(message)
    })?;

    // The directory is rewritten only with `--yes`, which requires `--node`.
    let recover_as = if arguments.yes {
        arguments.node.as_deref()
    } else {
        None
    };
    let findings = match recover_as {
        Some(node) => recover_data_dir(root, node),
        None => inspect_data_dir(root),
    };
    let findings = findings.map_err(|error| match error {
        ServerError::DataDirInUse { .. } => {
            let directory = arguments.data_dir.display();
            let message = format!("data directory {directory} is in use; stop its node first");
            Failure::other(message)
        }
        error => error.into(),
    })?;

    let mut out = io::stdout().lock();
    print(&mut out, &findings)?;
    writeln!(out, "\n{RISKS}\n")?;
    match recover_as {
        Some(node) => writeln!(
            out,
            "Recovered. The old files are in {}.\n\
             Start this node with `--cluster-mode raft --node {node}` and all nodes in `--peers`.\n\
             Start the others with empty data directories, and run `fairlock member add` for each.",
            arguments.data_dir.join("raft").join("previous").display()
        )?,
        None => {
            let node = arguments.node.as_ref().or(findings.node.as_ref());
            let node = text::escape(node.map_or("HOST:PORT", String::as_str).as_bytes());
            writeln!(
                out,
                "Nothing was changed. To recover, use `--node {node} --yes`."
            )?;
        }
    }
    Ok(exit::OK)
}

fn print(out: &mut impl Write, findings: &Findings) -> io::Result<()> {
    let mut row = |name: &str, value: String| writeln!(out, "{name:<15}{value}");
    let (term, index) = findings.last_entry;
    let (mode, term_name) = match findings.raft {
        Some(_) => ("raft", "Raft term"),
        None => ("priority", "term"),
    };

    row("mode:", mode.to_owned())?;
    row(
        "node:",
        text::name(findings.node.as_ref().map(String::as_bytes)),
    )?;
    row("cluster ID:", findings.cluster_id.to_string())?;
    row("last entry:", format!("{term_name} {term}, index {index}"))?;
    if let Some((voters, age)) = &findings.raft {
        row("last write:", format!("{} ago", text::duration(*age)))?;
        row("voters:", text::escape(voters.join(",").as_bytes()))?;
    }

    row("held keys:", findings.held.to_string())?;
    row("waiters:", findings.waiting.to_string())?;
    let highest = findings.highest_token.map(|token| token.to_string());
    row("highest token:", highest.unwrap_or_else(|| "-".to_owned()))?;
    // The upper half of a token is its term.
    let floor = (u64::from(findings.term) + 1) << 32;
    row("new tokens:", format!("above {floor}"))
}
