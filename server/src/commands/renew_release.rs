//! `fairlock renew` and `fairlock release`. For one valid token, both are silent on success.

use super::bulk::{self, Results};
use super::query::suggest_decoded_key;
use crate::arguments::{ReleaseArgs, RenewArgs};
use crate::exit::{self, Failure};
use crate::text;
use crate::values::KeyArg;
use fairlock::__internal::Block;
use fairlock::{Client, GrantState, Token};

pub(crate) fn renew(arguments: &RenewArgs) -> Result<u8, Failure> {
    let client = arguments.connection.client()?;
    let held = client
        .renew(arguments.key.bytes(), arguments.token, arguments.lease)
        .block()?;
    outcome(held, &client, &arguments.key, Some(arguments.token))
}

pub(crate) fn release(arguments: &ReleaseArgs) -> Result<u8, Failure> {
    let client = arguments.connection.client()?;
    let Some(key) = &arguments.key else {
        return release_selected(&client, arguments);
    };

    let held = match arguments.token {
        Some(token) => release_token(&client, key, token)?,
        None => client.force_release(key.bytes()).block()?,
    };
    outcome(held, &client, key, arguments.token)
}

/// Returns whether the grant held its key until now, as an evicted one does despite its stale
/// token.
fn release_token(client: &Client, key: &KeyArg, token: Token) -> Result<bool, Failure> {
    let state = client.release_with_state(key.bytes(), token).block()?;
    if state == Some(GrantState::Outranked) {
        let key = text::key(key.bytes());
        exit::report(format_args!(
            "released lock {key} with token {token}, which had been evicted or outranked"
        ));
    }
    Ok(state.is_some())
}

fn release_selected(client: &Client, arguments: &ReleaseArgs) -> Result<u8, Failure> {
    let grants = bulk::select(client, arguments.prefix.as_ref(), arguments.user.as_deref())?;
    if !arguments.yes {
        return bulk::preview(
            &grants,
            "nothing was released; add --yes to release these locks",
        );
    }

    let force = true;
    let results = Results::collect(&grants, |grant| {
        client.release_token(&grant.key_bytes, grant.token, force)
    });
    let released = results.values.iter().filter(|&&was_held| was_held).count();
    results.report(&format!("released {released} of {} locks", grants.len()))
}

/// Succeeds if the lock was `held`, and otherwise fails with [`exit::LOST`].
fn outcome(held: bool, client: &Client, key: &KeyArg, token: Option<Token>) -> Result<u8, Failure> {
    if held {
        Ok(exit::OK)
    } else {
        Err(not_held(client, key, token))
    }
}

/// Returns the failure for a key that has no holder, or none with `token`.
pub(super) fn not_held(client: &Client, key: &KeyArg, token: Option<Token>) -> Failure {
    suggest_decoded_key(client, key.bytes());
    let key = text::key(key.bytes());
    let detail = token.map_or_else(String::new, |token| format!(" with token {token}"));
    Failure::new(exit::LOST, format_args!("lock {key} is not held{detail}"))
}
