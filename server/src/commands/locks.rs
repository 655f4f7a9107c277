//! `fairlock locks`, and the scan of the lock table that it shares with [`super::bulk`].

use super::json;
use super::query::describe_mode;
use crate::arguments::LocksArgs;
use crate::exit::{self, Failure};
use crate::text::{self, Overflow, TextTable};
use fairlock::__internal::{Block, DEFAULT_ROWS};
use fairlock::{Client, Error, HeldLock};
use std::io::{self, BufWriter, Write};
use terminal_size::{Width, terminal_size_of};

pub(crate) fn locks(arguments: &LocksArgs) -> Result<u8, Failure> {
    let client = arguments.connection.client()?;
    let prefix = arguments
        .prefix
        .as_ref()
        .map_or(&[][..], |prefix| &prefix.0);

    let mut locks = held_keys(&client, prefix)?;
    locks.retain(|lock| !arguments.waiting || lock.waiters > 0);
    if let Some(user) = &arguments.user {
        locks = list_grants(&client, locks, Some(user))?;
    }

    if arguments.json {
        let locks = json::LocksJson {
            locks: locks.iter().map(Into::into).collect(),
            count: locks.len(),
        };
        let mut out = BufWriter::new(io::stdout().lock());
        json::print(&mut out, &locks)?;
        out.flush()?;
    } else {
        print_table(&locks)?;
    }
    Ok(exit::OK)
}

/// Returns one grant of each held key with `prefix`, sorted by key.
pub(super) fn held_keys(client: &Client, prefix: &[u8]) -> Result<Vec<HeldLock>, Error> {
    let mut locks = Vec::new();
    let mut after = None;
    loop {
        let page = client
            .locks(prefix, after.as_deref(), DEFAULT_ROWS)
            .block()?;
        locks.extend(page.locks);

        after = page.next;
        if after.is_none() {
            locks.sort_unstable_by(|a, b| a.key_bytes.cmp(&b.key_bytes));
            return Ok(locks);
        }
    }
}

/// Returns every grant of `keys`, or only those of `user`.
pub(super) fn list_grants(
    client: &Client,
    keys: Vec<HeldLock>,
    user: Option<&str>,
) -> Result<Vec<HeldLock>, Error> {
    let is_selected = |grant: &HeldLock| user.is_none() || grant.user.as_deref() == user;
    let mut grants = Vec::new();
    for listed in keys {
        if listed.holders <= 1 {
            if is_selected(&listed) {
                grants.push(listed);
            }
            continue;
        }

        // Page through all holders from the beginning, not from the listed grant: if the oldest
        // holder is outranked, the listing shows the newest instead. Stop at the listed number of
        // holders, so that the scan ends even if new ones keep arriving.
        let mut after = None;
        let mut remaining = listed.holders;
        while remaining > 0 {
            let limit = remaining.min(DEFAULT_ROWS.into()) as u32;
            let page = client
                .holders_after(&listed.key_bytes, after, limit)
                .block()?
                .first;
            let Some(last) = page.last() else { break };

            after = Some(last.token);
            remaining = remaining.saturating_sub(page.len() as u64);
            grants.extend(page.into_iter().filter(is_selected));
        }
    }
    Ok(grants)
}

/// Prints one row for each of `locks`. On a terminal, the table is fitted to its width.
pub(super) fn print_table(locks: &[HeldLock]) -> io::Result<()> {
    let columns = [
        ("KEY", Overflow::Keep),
        ("MODE", Overflow::Keep),
        ("STATE", Overflow::Keep),
        (">AGE", Overflow::Keep),
        (">REMAINING", Overflow::Keep),
        (">WAITERS", Overflow::Keep),
        ("USER", Overflow::Shorten),
        ("NAME", Overflow::Shorten),
        ("ADDRESS", Overflow::Omit),
        (">TOKEN", Overflow::Omit),
        ("VALUE", Overflow::Shorten),
    ];

    let mut table = TextTable::new(columns.map(|(heading, _)| heading));
    for lock in locks {
        table.push([
            text::key(&lock.key_bytes),
            describe_mode(lock),
            lock.state.to_string(),
            text::duration(lock.age),
            text::duration(lock.remaining),
            lock.waiters.to_string(),
            text::user(lock.user.as_deref()),
            text::name(lock.name.as_deref()),
            text::escape(lock.address.as_bytes()),
            lock.token.to_string(),
            lock.value_bytes
                .as_deref()
                .map_or("-".to_owned(), text::line),
        ]);
    }

    if let Some((Width(width), _)) = terminal_size_of(io::stdout()) {
        table.fit(width.into(), columns.map(|(_, overflow)| overflow));
    }

    let mut out = BufWriter::new(io::stdout().lock());
    table.write(&mut out)?;
    out.flush()
}
