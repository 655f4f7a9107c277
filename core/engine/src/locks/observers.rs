//! Requests that wait for the leader of a key to change.
//!
//! An observer names the leader that its client knows, and is *outdated* once the key has another
//! leader or none. That comparison needs no history, so observers are not replicated.
//!
//! A record only marks its key as changed. The caller later polls for the outdated observers of the
//! changed keys, one at a time, and replies to them.

use super::collections::KeyQueue;
use super::memory::observer_bytes;
use super::usage::{Usage, UsageByUser};
use super::{ConnectionId, LockTable};
use crate::record::{Record, UserId};
use fairlock_protocol::{Key, KeyRef, Tag, Token};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

/// A pending observe request.
pub(crate) struct PendingObserve {
    pub(crate) connection: ConnectionId,
    pub(crate) user: Option<UserId>,
    pub(crate) key: Key,
    pub(crate) tag: Tag,
    /// The token of the leader that the client knows.
    pub(crate) known: Option<Token>,
}

/// An observer in the index by key. The observers of a key are ordered by their known tokens. If
/// the first and the last one know the current leader, so do all those in between.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ObserverKey {
    known: Option<Token>,
    connection: ConnectionId,
    /// The number of the tag.
    number: u64,
}

impl ObserverKey {
    fn of(observer: &PendingObserve) -> Self {
        Self {
            known: observer.known,
            connection: observer.connection,
            number: observer.tag.number,
        }
    }
}

/// The observers of this node.
#[derive(Default)]
pub(crate) struct Observers {
    /// The observers of each connection, by key and tag number.
    by_connection: BTreeMap<ConnectionId, BTreeMap<(Key, u64), PendingObserve>>,
    by_key: BTreeMap<Key, BTreeSet<ObserverKey>>,
    /// Observed keys whose leader may have changed.
    changed: KeyQueue,
    /// The progress of the pass that [`Self::mark_all_changed`] starts: the observed keys from this
    /// bound on have yet to be checked. `None` if there is no pass.
    unchecked: Option<Bound<Key>>,
    /// Closed connections whose observers have yet to be removed.
    closed: VecDeque<ConnectionId>,
    len: usize,
    usage: UsageByUser,
}

impl Observers {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn usage(&self) -> &UsageByUser {
        &self.usage
    }

    pub(crate) fn has_changes(&self) -> bool {
        !self.changed.is_empty() || self.unchecked.is_some()
    }

    /// Adds an observer that knows the current leader. Remove its earlier attempt first.
    pub(crate) fn insert(&mut self, observer: PendingObserve) {
        self.usage
            .add(observer.user, Usage::memory(observer_bytes(&observer.key)));

        let entries = self.by_key.entry(observer.key.clone()).or_default();
        entries.insert(ObserverKey::of(&observer));

        let observers = self.by_connection.entry(observer.connection).or_default();
        let earlier = observers.insert((observer.key.clone(), observer.tag.number), observer);
        debug_assert!(earlier.is_none());
        self.len += 1;
    }

    /// Removes and returns the observer whose tag has `number`.
    pub(crate) fn remove(
        &mut self,
        connection: ConnectionId,
        key: KeyRef<'_>,
        number: u64,
    ) -> Option<PendingObserve> {
        let observers = self.by_connection.get_mut(&connection)?;
        let observer = observers.remove(&(key.to_key(), number))?;
        if observers.is_empty() {
            self.by_connection.remove(&connection);
        }

        let entries = self.by_key.get_mut(&observer.key).expect("indexed by key");
        entries.remove(&ObserverKey::of(&observer));
        if entries.is_empty() {
            self.by_key.remove(&observer.key);
        }

        self.len -= 1;
        self.usage
            .remove(observer.user, Usage::memory(observer_bytes(&observer.key)));
        Some(observer)
    }

    /// Returns the key and tag number of a connection's first observer after `after`.
    pub(crate) fn next_of(
        &self,
        connection: ConnectionId,
        after: Option<&(Key, u64)>,
    ) -> Option<(Key, u64)> {
        let observers = self.by_connection.get(&connection)?;
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let (id, _) = observers.range((start, Bound::Unbounded)).next()?;
        Some(id.clone())
    }

    /// Removes and returns an arbitrary observer.
    pub(crate) fn pop(&mut self) -> Option<PendingObserve> {
        self.pop_of(*self.by_connection.keys().next()?)
    }

    fn pop_of(&mut self, connection: ConnectionId) -> Option<PendingObserve> {
        let (key, number) = self.next_of(connection, None)?;
        self.remove(connection, key.as_ref(), number)
    }

    /// Leaves the observers of a connection to [`Self::remove_closed`].
    pub(super) fn close(&mut self, connection: ConnectionId) {
        if self.by_connection.contains_key(&connection) {
            self.closed.push_back(connection);
        }
    }

    pub(crate) fn has_closed(&self) -> bool {
        !self.closed.is_empty()
    }

    /// Removes up to `limit` observers of closed connections.
    pub(crate) fn remove_closed(&mut self, limit: usize) {
        for _ in 0..limit {
            let Some(&connection) = self.closed.front() else {
                return;
            };
            let removed = self.pop_of(connection);
            if removed.is_none() {
                self.closed.pop_front();
            }
        }
    }

    /// Examines one changed key, and removes and returns one of its outdated observers.
    ///
    /// `None` means only that this key has none, so call again while [`Self::has_changes`] is true.
    pub(super) fn pop_outdated(&mut self, table: &LockTable) -> Option<PendingObserve> {
        let key = self.changed.pop().or_else(|| self.pop_unchecked())?;
        let entries = self.by_key.get(&key)?;

        let leader = table.leader(key.as_ref()).map(|leader| leader.token);
        let mut ends = entries.first().into_iter().chain(entries.last());
        let outdated = *ends.find(|observer| observer.known != leader)?;

        // The key may have more outdated observers. They wait until the other keys have had a turn.
        self.changed.push(&key);
        self.remove(outdated.connection, key.as_ref(), outdated.number)
    }

    /// Schedules a check of a record's key, if it has observers.
    pub(super) fn mark_changed(&mut self, record: &Record) {
        if let Some(key) = record.key()
            && self.by_key.contains_key(key)
        {
            self.changed.push(key);
        }
    }

    /// Schedules a check of every observed key.
    pub(super) fn mark_all_changed(&mut self) {
        self.unchecked = (self.len > 0).then_some(Bound::Unbounded);
    }

    /// Returns the next key of the pass that [`Self::mark_all_changed`] started.
    fn pop_unchecked(&mut self) -> Option<Key> {
        let keys = (self.unchecked.take()?, Bound::Unbounded);
        let (key, _) = self.by_key.range(keys).next()?;
        self.unchecked = Some(Bound::Excluded(key.clone()));
        Some(key.clone())
    }
}
