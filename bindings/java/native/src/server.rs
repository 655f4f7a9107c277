//! The native half of `Server.java`. Starting and stopping block, so each runs on its own thread.

use crate::error::{Failure, Result, option_name};
use crate::queue::{Outcome, QUEUE};
use crate::table::Table;
use crate::wire::{Decoder, Encode, Reply};
use fairlock::__internal::queue::CompletionId;
use fairlock::__internal::spell_options_with;
use fairlock::server::Settings;
use fairlock::{Server, ServerError};
use std::thread;

static SERVERS: Table<Server> = Table::new();

pub(crate) fn free_address() -> Result<Reply> {
    let address = Server::free_address().map_err(|error| Failure::server(error.to_string()))?;
    Ok(Reply::of(address.to_string()))
}

pub(crate) fn submit(id: CompletionId, method: &str, mut request: Decoder<'_>) -> Result<()> {
    match method {
        // Completes with the server's number and address.
        "start" => {
            let builder = Server::builder().settings(settings(request)?);
            spawn(id, || {
                let server = builder.start_blocking()?;
                let address = server.address().to_string();
                Ok((SERVERS.insert(server), address))
            });
        }
        "stop" => {
            let server = SERVERS.remove(request.number());
            spawn(id, || server.map_or(Ok(()), Server::stop_blocking));
        }
        "kill" => {
            let server = SERVERS.remove(request.number());
            spawn(id, || server.map_or(Ok(()), Server::kill));
        }
        _ => unreachable!("unknown method {method}"),
    }
    Ok(())
}

fn settings(mut options: Decoder<'_>) -> Result<Settings> {
    spell_options_with(option_name);
    let mut settings = Settings::default();
    while let Some(name) = options.option() {
        settings
            .set(name, options.text())
            .map_err(ServerError::from)?;
    }
    settings.check().map_err(ServerError::from)?;
    Ok(settings)
}

fn spawn<T: Encode>(
    id: CompletionId,
    work: impl FnOnce() -> std::result::Result<T, ServerError> + Send + 'static,
) {
    let completer = QUEUE.register(id);
    thread::spawn(move || {
        completer.complete(work().map_or_else(|error| Failure::from(error).into(), Outcome::of));
    });
}
