//! The native half of `Server.java`. Starting and stopping block, so each runs on its own thread.

use crate::error::{Failure, Result, option_name};
use crate::queue::{Outcome, QUEUE};
use crate::table::Table;
use crate::wire::{Encode, Encoder, Reply, Value};
use fairlock::__internal::queue::CompletionId;
use fairlock::__internal::spell_options_with;
use fairlock::server::Settings;
use fairlock::{Server, ServerError};
use std::thread;

static SERVERS: Table<Server> = Table::new();

/// The result of `server.start`.
struct StartedServer {
    number: u64,
    address: String,
}

impl Encode for StartedServer {
    fn encode(&self, out: &mut Encoder) {
        out.field("server", self.number);
        out.field("address", &self.address);
    }
}

pub(crate) fn free_address() -> Result<Reply> {
    let address = Server::free_address().map_err(|error| Failure::server(error.to_string()))?;
    Ok(Reply::of(address.to_string()))
}

pub(crate) fn submit(id: CompletionId, method: &str, request: Value<'_>) -> Result<()> {
    match method {
        "start" => {
            let builder = Server::builder().settings(settings(request.field("settings"))?);
            spawn(id, || {
                let server = builder.start_blocking()?;
                let address = server.address().to_string();
                let number = SERVERS.insert(server);
                Ok(StartedServer { number, address })
            });
        }
        "stop" => {
            let server = SERVERS.remove(request.field("server").number());
            spawn(id, || server.map_or(Ok(()), Server::stop_blocking));
        }
        "kill" => {
            let server = SERVERS.remove(request.field("server").number());
            spawn(id, || server.map_or(Ok(()), Server::kill));
        }
        _ => unreachable!("unknown method {method}"),
    }
    Ok(())
}

fn settings(record: Value<'_>) -> Result<Settings> {
    spell_options_with(option_name);

    let mut settings = Settings::default();
    for (name, value) in record.fields() {
        settings
            .set(name.text(), value.text())
            .map_err(ServerError::from)?;
    }

    settings.check().map_err(ServerError::from)?;
    Ok(settings)
}

/// Runs `work` on a new thread, and completes the call with its result.
fn spawn<T: Encode>(
    id: CompletionId,
    work: impl FnOnce() -> std::result::Result<T, ServerError> + Send + 'static,
) {
    let completer = QUEUE.register(id);
    thread::spawn(move || {
        let outcome = match work() {
            Ok(result) => Outcome::of(result),
            Err(error) => Failure::from(error).into(),
        };
        completer.complete(outcome);
    });
}
