//! `fairlock evict`, which reports how long the evicted holders can still hold their keys.

use super::bulk::{self, Results};
use super::renew_release::not_held;
use crate::arguments::EvictArgs;
use crate::exit::{self, Failure};
use crate::text;
use fairlock::__internal::Block;
use fairlock::{Client, GrantState, KeyState};
use std::io::{self, Write};

pub(crate) fn evict(arguments: &EvictArgs) -> Result<u8, Failure> {
    let client = arguments.connection.client()?;
    let Some(key) = &arguments.key else {
        return evict_selected(&client, arguments);
    };

    let eviction = client.evict_with_remaining(key.bytes(), arguments.token);
    let Some(remaining) = eviction.block()? else {
        return Err(not_held(&client, key, arguments.token));
    };

    let had_ended = arguments.token.is_none() && had_ended(&client, key.bytes());
    let key = text::key(key.bytes());
    let remaining = text::duration(remaining);
    let summary = match arguments.token {
        Some(token) => format!("evicted token {token}; it holds {key} for at most {remaining}"),
        None if had_ended => {
            format!("{key} had no holder to evict; min_hold keeps it for {remaining}")
        }
        None => format!("evicted {key}; it is free in at most {remaining}"),
    };
    exit::ignore_broken_pipe(writeln!(io::stdout(), "{summary}"))?;
    Ok(exit::OK)
}

/// Returns whether only the `min_hold` of a grant that was never evicted keeps `key` held.
fn had_ended(client: &Client, key: &[u8]) -> bool {
    let Ok(KeyState::Held(lock)) = client.inspect(key).block() else {
        return false;
    };
    let is_retained = matches!(lock.state, GrantState::Released | GrantState::Expired);
    is_retained && lock.holders == 1 && !lock.evicted
}

fn evict_selected(client: &Client, arguments: &EvictArgs) -> Result<u8, Failure> {
    let grants = bulk::select(client, arguments.prefix.as_ref(), arguments.user.as_deref())?;
    if !arguments.yes {
        return bulk::preview(
            &grants,
            "nothing was evicted; add --yes to evict these locks",
        );
    }

    let results = Results::collect(&grants, |grant| {
        client.evict_with_remaining(&grant.key_bytes, Some(grant.token))
    });
    let remaining = results.values.iter().flatten();
    let evicted = remaining.clone().count();
    let mut summary = format!("evicted {evicted} of {} locks", grants.len());
    if let Some(&longest) = remaining.max() {
        summary += &format!("; they are free in at most {}", text::duration(longest));
    }
    results.report(&summary)
}
