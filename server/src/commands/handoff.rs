//! `fairlock handoff`: moves the active role to another node.

use super::json;
use crate::arguments::{ConnectionOptions, HandoffArgs};
use crate::exit::{self, Failure};
use crate::text;
use fairlock::__internal::Block;
use fairlock::{Client, ErrorCode, ErrorKind, Role};
use serde::Serialize;
use std::io::{self, Write};

#[derive(Serialize)]
struct HandoffJson {
    active: String,
}

pub(crate) fn handoff(arguments: &HandoffArgs) -> Result<u8, Failure> {
    let client = arguments.connection.client()?;
    let targets = match &arguments.address {
        Some(address) => vec![address.clone()],
        None => default_targets(&arguments.connection, &client)?,
    };
    let active = hand_off_to_first(&client, targets)?;

    let mut out = io::stdout().lock();
    if arguments.json {
        json::print(&mut out, &HandoffJson { active })?;
    } else {
        writeln!(out, "{} is active", text::escape(active.as_bytes()))?;
    }
    Ok(exit::OK)
}

/// Tries each target in turn, and returns the first that takes over. Even a synced standby can fail
/// to take over: it may not notice that its disk is full until it writes its term.
fn hand_off_to_first(client: &Client, targets: Vec<String>) -> Result<String, Failure> {
    let refused = ErrorKind::Refused {
        code: ErrorCode::Member,
    };

    let mut targets = targets.into_iter().peekable();
    while let Some(target) = targets.next() {
        match client.handoff(&target).block() {
            Ok(()) => return Ok(target),
            Err(error) if *error.kind() == refused && targets.peek().is_some() => {
                exit::report(error)
            }
            Err(error) => return Err(error.into()),
        }
    }

    // This is reached only if `targets` is empty, because the loop returns at the last target.
    Err(Failure::new(exit::REFUSED, "a single node cannot hand off"))
}

/// Returns the targets to try if the user named none: the synced standbys, in priority order, or
/// else any one other node. The list is empty if there is no other node.
///
/// The command chooses the target because a request that names it is safe to retry. If the server
/// chose, a retried request would hand off twice.
fn default_targets(
    connection: &ConnectionOptions,
    client: &Client,
) -> Result<Vec<String>, Failure> {
    let mut status = client.status().block()?;
    if status.role != Role::Active {
        let Some(address) = &status.active else {
            let message = "no node is active; see `fairlock status`";
            return Err(Failure::new(exit::UNREACHABLE, message));
        };
        let active = connection.single_node_client(address)?;
        status = active.status().block()?;
    }

    if status.standbys.is_empty() {
        // No standby is synced, so try any other node. The server waits briefly for that node to
        // catch up, or else explains why it refuses.
        let other = status.peers.into_iter().find(|peer| *peer != status.node);
        return Ok(Vec::from_iter(other));
    }
    Ok(status.standbys)
}
