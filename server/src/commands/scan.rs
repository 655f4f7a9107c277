//! Scans the lock table, for `locks`, `release --force` and `evict`.

use super::listing::Listing;
use super::pipeline::pipeline;
use fairlock::__internal::{Block, DEFAULT_ROWS};
use fairlock::{Client, Error, HeldLock, Token};
use std::collections::VecDeque;

/// The limit on the holders that are requested in one round trip.
const MAX_ROWS_IN_FLIGHT: u32 = 10 * DEFAULT_ROWS;

/// The grants that a scan returns.
pub(super) struct Selection<'a> {
    pub(super) prefix: &'a [u8],
    /// Whether to skip the keys that have no waiters.
    pub(super) only_waiting: bool,
    /// Whether to return every grant of a key, rather than the one that the server lists.
    pub(super) all_holders: bool,
    pub(super) user: Option<&'a str>,
}

/// Returns the selected grants, sorted by key and token.
pub(super) fn scan(client: &Client, selection: &Selection) -> Result<Listing, Error> {
    let mut listing = Listing::default();
    let mut add = |grant: HeldLock| {
        if selection.user.is_none() || grant.user.as_deref() == selection.user {
            listing.push(grant);
        }
    };

    let mut after = None;
    loop {
        let page = client
            .locks(selection.prefix, after.as_deref(), DEFAULT_ROWS)
            .block()?;

        let mut shared = VecDeque::new();
        for listed in page.locks {
            if selection.only_waiting && listed.waiters == 0 {
                continue;
            }
            if selection.all_holders && listed.holders > 1 {
                shared.push_back(HolderCursor::new(listed));
            } else {
                add(listed);
            }
        }
        list_holders(client, shared, &mut add)?;

        after = page.next;
        if after.is_none() {
            listing.sort();
            return Ok(listing);
        }
    }
}

/// The progress of listing the holders of one key.
struct HolderCursor {
    key: Vec<u8>,
    after: Option<Token>,
    /// Counts down from the listed number of holders, so that the scan ends even if new ones keep
    /// arriving.
    remaining: u64,
}

impl HolderCursor {
    /// Starts from the beginning, not from the listed grant: if the oldest holder is outranked, the
    /// listing shows the newest instead.
    fn new(listed: HeldLock) -> HolderCursor {
        HolderCursor {
            key: listed.key_bytes,
            after: None,
            remaining: listed.holders,
        }
    }

    /// Returns the number of rows to request next.
    fn limit(&self) -> u32 {
        self.remaining.min(DEFAULT_ROWS.into()) as u32
    }

    /// Moves past `page`, and returns whether another page is needed.
    fn advance(&mut self, page: &[HeldLock]) -> bool {
        let Some(last) = page.last() else {
            return false;
        };

        self.after = Some(last.token);
        self.remaining = self.remaining.saturating_sub(page.len() as u64);
        self.remaining > 0
    }
}

/// Passes every holder of the keys of `cursors` to `add`.
fn list_holders(
    client: &Client,
    mut cursors: VecDeque<HolderCursor>,
    mut add: impl FnMut(HeldLock),
) -> Result<(), Error> {
    while !cursors.is_empty() {
        let batch = take_batch(&mut cursors);
        let calls = batch
            .iter()
            .map(|cursor| client.holders_after(&cursor.key, cursor.after, cursor.limit()));
        let pages = pipeline(calls);

        for (mut cursor, page) in batch.into_iter().zip(pages) {
            let holders = page?.first;
            if cursor.advance(&holders) {
                cursors.push_back(cursor);
            }
            holders.into_iter().for_each(&mut add);
        }
    }
    Ok(())
}

/// Removes as many cursors as [`MAX_ROWS_IN_FLIGHT`] allows.
fn take_batch(cursors: &mut VecDeque<HolderCursor>) -> Vec<HolderCursor> {
    let mut batch = Vec::new();
    let mut room = MAX_ROWS_IN_FLIGHT;
    while let Some(cursor) = cursors.pop_front_if(|cursor| cursor.limit() <= room) {
        room -= cursor.limit();
        batch.push(cursor);
    }
    batch
}
