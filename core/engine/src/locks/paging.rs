//! Paging through the held keys.

use super::collections::SHARDS;
use super::table::{LockRow, LockTable};
use crate::time::Time;
use fairlock_protocol::{Key, KeyRef, Prefix, Token};

/// A call starts no further shard once it has examined this many keys.
const KEYS_PER_CALL: usize = 1024;

/// A position in the listing of held keys.
///
/// Keys are ordered by shard, then by name. The order is the same on every node and across
/// restarts, so a key that stays held is listed exactly once.
#[derive(Clone, Debug)]
pub struct ListCursor {
    prefix: Box<[u8]>,
    /// The last key that was visited.
    after: Option<Key>,
    next_shard: usize,
    /// The matching keys of the last shard read that have yet to be visited. They are in descending
    /// order, so that `pop` returns the next one.
    buffer: Vec<Key>,
}

impl ListCursor {
    /// Starts a listing of the keys with `prefix` that follow `after`.
    pub fn new(prefix: Prefix<'_>, after: Option<KeyRef<'_>>) -> Self {
        Self {
            prefix: prefix.decode().into(),
            after: after.map(KeyRef::to_key),
            next_shard: 0,
            buffer: Vec::new(),
        }
    }

    /// Passes up to `limit` rows to `emit`, and returns whether there may be more. A row
    /// describes the key's oldest holder, or its newest if the oldest is outranked.
    ///
    /// The work per call is bounded, so a call can return true without emitting a row.
    pub fn next_rows(
        &mut self,
        table: &LockTable,
        now: Time,
        mut limit: usize,
        mut emit: impl FnMut(LockRow<'_>),
    ) -> bool {
        let mut examined = 0;
        loop {
            while limit > 0
                && let Some(key) = self.buffer.pop()
            {
                // The key may have been freed since it was buffered, or may have only waiters.
                if let Some(row) = table.inspect(now, key.as_ref()) {
                    emit(row);
                    limit -= 1;
                }
                self.after = Some(key);
            }

            let more = !self.buffer.is_empty() || self.next_shard < SHARDS;
            if !more || limit == 0 || examined >= KEYS_PER_CALL {
                return more;
            }

            // Visiting a shard counts as one key, even if the shard is empty.
            let shard_size = self.fill_buffer(table);
            examined += 1 + shard_size;
        }
    }

    /// Frees the buffered keys while the reader is not ready for more rows.
    pub fn pause(&mut self) {
        if !self.buffer.is_empty() {
            // The shard is read again, and `after` skips the keys that were listed.
            self.next_shard -= 1;
        }
        self.buffer = Vec::new();
    }

    /// Fills the buffer with the next shard's keys that match the prefix and follow `after`.
    /// Returns the number of all keys in that shard.
    fn fill_buffer(&mut self, table: &LockTable) -> usize {
        // A listing that starts after a key skips the shards before that key's shard.
        let after = self
            .after
            .as_ref()
            .map(|key| (table.shard_of_key(key.as_ref()), key));
        let shard = self.next_shard.max(after.map_or(0, |(shard, _)| shard));

        let keys = table.shard_locks(shard).map(|lock| &lock.key);
        let size = keys.len();
        let matches =
            keys.filter(|&key| Some((shard, key)) > after && key.bytes().starts_with(&self.prefix));
        self.buffer.extend(matches.cloned());
        self.buffer.sort_unstable_by(|a, b| b.cmp(a));

        self.next_shard = shard + 1;
        size
    }
}

/// A position in the listing of the keys that one user holds, in the order of [`ListCursor`].
#[derive(Clone, Debug)]
pub struct UserCursor {
    user: String,
    prefix: Box<[u8]>,
    /// Lists all keys, so that those without the prefix count towards the work of a call too.
    keys: ListCursor,
    /// A key whose holders are being searched, and the last one that was examined.
    current: Option<(Key, Option<Token>)>,
}

impl UserCursor {
    /// Starts a listing of the keys of `user` that have `prefix` and follow `after`.
    pub fn new(user: String, prefix: Prefix<'_>, after: Option<KeyRef<'_>>) -> Self {
        Self {
            user,
            prefix: prefix.decode().into(),
            keys: ListCursor::new(Prefix::from_encoded(b""), after),
            current: None,
        }
    }

    /// Like [`ListCursor::next_rows`], but a row describes the user's oldest grant of its key.
    pub fn next_rows(
        &mut self,
        table: &LockTable,
        now: Time,
        mut limit: usize,
        mut emit: impl FnMut(LockRow<'_>),
    ) -> bool {
        for _ in 0..KEYS_PER_CALL {
            if limit == 0 {
                break;
            }

            let Some((key, after)) = self.current.take() else {
                let more = self.keys.next_rows(table, now, 1, |row| {
                    self.current = Some((row.key.to_key(), None));
                });
                if self.current.is_none() {
                    return more;
                }
                continue;
            };
            if !key.bytes().starts_with(&self.prefix) {
                continue;
            }

            let Some(row) = table.holders(now, key.as_ref(), after).next() else {
                continue;
            };
            if row.owner.user_name() == Some(&self.user) {
                emit(row);
                limit -= 1;
            } else if row.holders > 1 {
                self.current = Some((key, Some(row.token)));
            }
        }
        true
    }
}
