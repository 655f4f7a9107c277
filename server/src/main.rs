//! The `fairlock` command: the server and its command-line clients, built on the `fairlock` crate.

mod admin;
mod arguments;
mod bench;
mod commands;
mod connect;
mod defaults;
mod demo;
mod exit;
mod hash_secret;
mod inbox;
mod logging;
mod manual;
#[cfg(feature = "raft")]
mod recover;
mod run;
mod serve;
mod settings;
mod stderr;
mod suggest;
mod sys;
mod text;
mod values;

use arguments::{CliCommand, Parsed};
use exit::{Failure, report};
use fairlock::__internal::spell_options_with;
use std::process::ExitCode;
use tokio::runtime::{Builder, Runtime};

fn main() -> ExitCode {
    #[cfg(unix)]
    if let Some(code) = run::sys::watchdog_main() {
        return code.into();
    }

    let outcome = match arguments::parse(std::env::args_os().skip(1)) {
        Ok(Parsed::Command(command)) => execute(*command),
        Ok(Parsed::Text(text)) => match text.print() {
            Ok(()) => Ok(exit::OK),
            Err(error) => Err(error.into()),
        },
        Err(failure) => Err(failure),
    };

    let code = outcome.unwrap_or_else(|failure| {
        if !failure.message.is_empty() {
            report(&failure.message);
        }
        failure.code
    });

    exit::finish();
    code.into()
}

fn execute(command: CliCommand) -> Result<u8, Failure> {
    if command.is_client() {
        spell_options_with(|name| format!("--{}", name.replace('_', "-")));
        for (name, suggestion) in suggest::client_env_typos() {
            report(format_args!(
                "ignoring unknown variable {name}; did you mean {suggestion}?"
            ));
        }
    }

    match command {
        CliCommand::Serve(arguments) => serve::serve(&arguments),
        CliCommand::Run(arguments) => run::run(arguments),
        CliCommand::Elect(arguments) => run::run(arguments.into()),
        CliCommand::Leader(arguments) => commands::leader(&arguments),
        CliCommand::Status(arguments) => commands::status(&arguments),
        CliCommand::Handoff(arguments) => commands::handoff(&arguments),
        CliCommand::Member(arguments) => commands::member(&arguments),
        #[cfg(feature = "raft")]
        CliCommand::Recover(arguments) => recover::run(&arguments),
        CliCommand::Inspect(arguments) => commands::inspect(&arguments),
        CliCommand::Locks(arguments) => commands::locks(&arguments),
        CliCommand::Acquire(arguments) => commands::acquire(&arguments),
        CliCommand::Renew(arguments) => commands::renew(&arguments),
        CliCommand::Release(arguments) => commands::release(&arguments),
        CliCommand::Evict(arguments) => commands::evict(&arguments),
        CliCommand::Waiters(arguments) => commands::waiters(&arguments),
        CliCommand::Bench(arguments) => bench::bench(&arguments),
        CliCommand::Demo(arguments) => demo::demo(arguments.fast),
        CliCommand::HashSecret => hash_secret::run(),
        CliCommand::Man(arguments) => manual::man(arguments.dir.as_deref()),
        CliCommand::Completions(arguments) => manual::completions(arguments.shell),
    }
}

/// Builds the single-threaded runtime of `serve` or `bench`.
fn runtime() -> Result<Runtime, Failure> {
    Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::other(format_args!("cannot start the runtime: {error}")))
}
