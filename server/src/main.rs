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
mod suggest;
mod sys;
mod text;
mod values;

use arguments::{Command, Parsed};
use exit::{Failure, report};
use std::process::ExitCode;
use tokio::runtime::{Builder, Runtime};

fn main() -> ExitCode {
    #[cfg(unix)]
    if let Some(code) = run::sys::watchdog_main() {
        return code.into();
    }
    let outcome = match arguments::parse(std::env::args_os().skip(1)) {
        Ok(Parsed::Command(command)) => execute(*command),
        Ok(Parsed::Text(text)) => text.print().map(|()| exit::OK).map_err(Failure::from),
        Err(failure) => Err(failure),
    };
    match outcome {
        Ok(code) => code.into(),
        Err(failure) => {
            if !failure.message.is_empty() {
                report(&failure.message);
            }
            failure.code.into()
        }
    }
}

fn execute(command: Command) -> Result<u8, Failure> {
    if command.is_client() {
        for (name, suggestion) in suggest::client_env_typos() {
            report(format_args!(
                "ignoring unknown variable {name}; did you mean {suggestion}?"
            ));
        }
    }
    match command {
        Command::Serve(options) => serve::serve(&options),
        Command::Run(arguments) => run::run(arguments),
        Command::Elect(arguments) => run::run(arguments.into()),
        Command::Leader(arguments) => commands::leader(&arguments),
        Command::Status(arguments) => commands::status(&arguments),
        Command::Handoff(arguments) => commands::handoff(&arguments),
        Command::Member(arguments) => commands::member(&arguments),
        #[cfg(feature = "raft")]
        Command::Recover(arguments) => recover::run(&arguments),
        Command::Inspect(arguments) => commands::inspect(&arguments),
        Command::Locks(arguments) => commands::locks(&arguments),
        Command::Acquire(arguments) => commands::acquire(&arguments),
        Command::Renew(arguments) => commands::renew(&arguments),
        Command::Release(arguments) => commands::release(&arguments),
        Command::Waiters(arguments) => commands::waiters(&arguments),
        Command::Bench(arguments) => bench::bench(&arguments),
        Command::Demo(arguments) => demo::demo(arguments.fast),
        Command::HashSecret => hash_secret::run(),
        Command::Man(arguments) => manual::man(arguments.dir.as_deref()),
        Command::Completions(arguments) => manual::completions(arguments.shell),
    }
}

/// Builds the single-threaded runtime of `serve` or `bench`.
fn runtime() -> Result<Runtime, Failure> {
    let runtime = Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| Failure::other(format_args!("cannot start the runtime: {error}")))
}
