//! Parses the command line.

mod definitions;
mod errors;
mod rewrite;

pub(crate) use definitions::*;

use crate::exit::Failure;
use clap::FromArgMatches;
use errors::{flock_hint, force_hint, render_error};
use rewrite::{implies_serve, move_subcommand_first};
use std::ffi::OsString;

/// The options of `serve` and the connection options that `-h` shows. `--help` shows all.
const COMMON_OPTIONS: [&str; 11] = [
    "admin",
    "check",
    "cluster_mode",
    "config",
    "data_dir",
    "ephemeral",
    "listen",
    "node",
    "peers",
    "secret_file",
    "servers",
];

/// A valid command line.
pub(crate) enum Parsed {
    Command(Box<CliCommand>),
    /// The output of `--help` or `--version`.
    Text(clap::Error),
}

/// Parses the command line. `arguments` excludes the program name.
pub(crate) fn parse(arguments: impl IntoIterator<Item = OsString>) -> Result<Parsed, Failure> {
    let mut command = ignore_empty_env(command()).mut_subcommands(shorten_help);

    let mut argv = vec![OsString::from("fairlock")];
    argv.extend(arguments);
    move_subcommand_first(&mut argv[1..]);
    if implies_serve(&command, &argv[1..]) {
        argv.insert(1, "serve".into());
    }

    let parsed = command
        .try_get_matches_from_mut(&argv)
        .and_then(|matches| Cli::from_arg_matches(&matches));
    match parsed {
        Ok(cli) => Ok(Parsed::Command(Box::new(cli.command))),
        Err(error) if error.use_stderr() => {
            // There is a first argument, because an empty command line has become `serve`.
            let first = &argv[1];
            let hint = flock_hint(first, &error).or_else(|| force_hint(first, &error));
            Err(Failure::usage(hint.unwrap_or_else(|| render_error(error))))
        }
        Err(help) => Ok(Parsed::Text(help)),
    }
}

/// Omits uncommon options from `-h`, and gives the connection options a heading. This is applied
/// only for parsing, because attributes in the definition would also affect the man pages.
fn shorten_help(subcommand: clap::Command) -> clap::Command {
    let connection = connection_options();
    let is_serve = subcommand.get_name() == "serve";

    subcommand.mut_args(|option| {
        let id = option.get_id();
        let is_connection = connection.get_arguments().any(|other| other.get_id() == id);
        // Hide this option because of its long name, which would make clap move every description
        // to a line of its own.
        let is_wide = id.as_str() == "release_after_disconnect";
        // This one only cancels an earlier `--no-keep-alive`.
        let is_redundant = id.as_str() == "keep_alive";
        let is_uncommon = (is_serve || is_connection) && !COMMON_OPTIONS.contains(&id.as_str());
        let heading = (is_connection && !is_serve).then_some("Connection options");
        option
            .hide_short_help(is_wide || is_redundant || is_uncommon)
            .help_heading(heading)
    })
}

/// Treats empty environment variables as unset. Compose files often produce them.
/// [`Given::load`](crate::settings::Given::load) refuses those that a server must not silently lack.
fn ignore_empty_env(command: clap::Command) -> clap::Command {
    command.mut_subcommands(|subcommand| {
        subcommand.mut_args(
            |argument| match argument.get_env().and_then(std::env::var_os) {
                Some(value) if value.is_empty() => argument.env(None),
                _ => argument,
            },
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit;

    fn parse_line(line: &str) -> Result<Parsed, Failure> {
        parse(line.split(' ').map(OsString::from))
    }

    #[test]
    fn errors_suggest_a_fix() {
        for (line, expected) in [
            ("acquire --leese 1 k", "'--lease'"),
            ("acquier k", "'acquire'"),
            ("run k", "<KEY> -- <COMMAND>"),
            ("run a b -- true", "[--also KEY]"),
            ("run k user:password@host", "'***@host'"),
            ("--watch status", "'status --watch'"),
            ("--servers a:1 stauts", "'status'"),
            ("run -w 0 k -- true", "-n to fail immediately, or --wait 0"),
            ("run --timeout 0 k -- true", "-n to fail immediately"),
            ("run k ls -q", "put `--` before the command"),
            ("run k -c true", "-- sh -c"),
            ("run k --command=true", "-- sh -c"),
            ("run --unlock k", "fairlock release"),
            ("run --no-fork k -- true", "omit it"),
            ("run --verbose k -- true", "fairlock inspect"),
            ("--secret=x", "'--secret-file'"),
            ("run --on-lost explode k -- true", "stop, ignore"),
        ] {
            let failure = parse_line(line).err().expect(line);
            assert_eq!(failure.code, exit::USAGE);
            assert!(failure.message.contains(expected), "{line}: {failure:?}");
        }
    }

    #[test]
    fn accepts_aliases_and_implicit_serve() {
        for line in [
            "ls",
            "list",
            "unlock k 1",
            "acquire --ttl 3 k",
            "renew --ttl 3 k 1",
            "--data-dir locks",
            "--secret-file locks --ephemeral",
            "--tls --name locks --servers=a:1 ls --json",
            "release k --force",
        ] {
            assert_eq!(parse_line(line).err(), None, "{line}");
        }
    }
}
