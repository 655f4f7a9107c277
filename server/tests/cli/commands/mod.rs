//! The output and exit codes of the client commands.

mod acquire;
mod connect;
mod many_locks;
mod queries;
mod status;

use serde_json::Value;

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error} in {text}"))
}
