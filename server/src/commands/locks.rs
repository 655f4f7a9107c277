//! `fairlock locks`, and the table of grants that it shares with [`super::bulk`].

use super::json;
use super::listing::Listing;
use super::query::describe_mode;
use super::scan::{Selection, scan};
use crate::arguments::LocksArgs;
use crate::exit::{self, Failure};
use crate::text::{self, Overflow, TextTable};
use fairlock::HeldLock;
use std::io::{self, BufWriter, Write};
use terminal_size::{Width, terminal_size_of};

pub(crate) fn locks(arguments: &LocksArgs) -> Result<u8, Failure> {
    let client = arguments.connection.client()?;
    let prefix = arguments
        .prefix
        .as_ref()
        .map_or(&[][..], |prefix| &prefix.0);

    let selection = Selection {
        prefix,
        only_waiting: arguments.waiting,
        all_holders: arguments.user.is_some(),
        user: arguments.user.as_deref(),
    };
    let locks = scan(&client, &selection)?;

    if arguments.json {
        let mut out = BufWriter::new(io::stdout().lock());
        json::print_locks(&mut out, locks.iter())?;
        out.flush()?;
    } else {
        print_table(&locks)?;
    }
    Ok(exit::OK)
}

/// Prints one row for each of `locks`. On a terminal, the table is fitted to its width.
pub(super) fn print_table(locks: &Listing) -> io::Result<()> {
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

    // Format each row twice, because buffering them would take too much memory.
    let mut table = TextTable::new(columns.map(|(heading, _)| heading));
    for lock in locks.iter() {
        table.measure(&cells(&lock));
    }

    if let Some((Width(width), _)) = terminal_size_of(io::stdout()) {
        table.fit(width.into(), columns.map(|(_, overflow)| overflow));
    }

    let mut out = BufWriter::new(io::stdout().lock());
    table.write(&mut out)?;
    for lock in locks.iter() {
        table.write_row(&mut out, &cells(&lock))?;
    }
    out.flush()
}

fn cells(lock: &HeldLock) -> [String; 11] {
    [
        text::key(&lock.key_bytes),
        describe_mode(lock),
        lock.describe_state().to_owned(),
        text::duration(lock.age),
        text::duration(lock.free_in.unwrap_or(lock.remaining)),
        lock.waiters.to_string(),
        text::user(lock.user.as_deref()),
        text::name(lock.name.as_deref()),
        text::escape(lock.address.as_bytes()),
        lock.token.to_string(),
        lock.value_bytes
            .as_deref()
            .map_or("-".to_owned(), text::line),
    ]
}
