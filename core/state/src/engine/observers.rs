//! Requests that wait for the leader of a key to change.
//!
//! An observer names the leader that its client knows, so it needs no history and is not replicated.

use super::collections::KeyQueue;
use super::memory::{MemoryUsage, observer_bytes};
use super::{ConnectionId, LockTable};
use crate::record::{Record, UserId};
use fairlock_protocol::{Key, KeyRef, Tag, Token};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// A pending observe request.
pub(crate) struct Observer {
    pub(crate) connection: ConnectionId,
    pub(crate) user: Option<UserId>,
    pub(crate) key: Key,
    pub(crate) tag: Tag,
    /// The token of the leader that the client knows.
    pub(crate) known: Option<Token>,
}

/// The known token, connection and tag number. In this order, if any observer of a key is
/// outdated, then the first or the last one is.
type Entry = (Option<Token>, ConnectionId, u64);

/// The observers of this node.
#[derive(Default)]
pub(crate) struct Observers {
    by_connection: BTreeMap<ConnectionId, BTreeMap<(Key, u64), Observer>>,
    by_key: BTreeMap<Key, BTreeSet<Entry>>,
    /// Observed keys whose leader may have changed.
    changed: KeyQueue,
    /// Set if the leaders of all observed keys from this bound on may have changed.
    unchecked: Option<Bound<Key>>,
    len: usize,
    memory: MemoryUsage,
}

impl Observers {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn memory(&self) -> &MemoryUsage {
        &self.memory
    }

    pub(crate) fn count_of(&self, connection: ConnectionId) -> usize {
        self.by_connection.get(&connection).map_or(0, BTreeMap::len)
    }

    pub(crate) fn has_changes(&self) -> bool {
        !self.changed.is_empty() || self.unchecked.is_some()
    }

    /// Adds an observer that knows the current leader. Remove its earlier attempt first.
    pub(crate) fn insert(&mut self, observer: Observer) {
        let (connection, number) = (observer.connection, observer.tag.number);
        self.memory
            .add(observer.user, observer_bytes(&observer.key));
        let entries = self.by_key.entry(observer.key.clone()).or_default();
        entries.insert((observer.known, connection, number));
        let observers = self.by_connection.entry(connection).or_default();
        observers.insert((observer.key.clone(), number), observer);
        self.len += 1;
    }

    pub(crate) fn remove(
        &mut self,
        connection: ConnectionId,
        key: KeyRef<'_>,
        number: u64,
    ) -> Option<Observer> {
        let observers = self.by_connection.get_mut(&connection)?;
        let observer = observers.remove(&(key.to_key(), number))?;
        if observers.is_empty() {
            self.by_connection.remove(&connection);
        }
        let entries = self.by_key.get_mut(&observer.key).expect("indexed by key");
        entries.remove(&(observer.known, connection, number));
        if entries.is_empty() {
            self.by_key.remove(&observer.key);
        }
        self.len -= 1;
        self.memory
            .remove(observer.user, observer_bytes(&observer.key));
        Some(observer)
    }

    /// Removes a connection's observers of the `selected` keys.
    pub(crate) fn remove_if(
        &mut self,
        connection: ConnectionId,
        selected: impl Fn(KeyRef<'_>) -> bool,
    ) -> Vec<Observer> {
        let ids = self
            .by_connection
            .get(&connection)
            .map(BTreeMap::keys)
            .unwrap_or_default();
        let ids: Vec<_> = ids
            .filter(|(key, _)| selected(key.as_ref()))
            .cloned()
            .collect();
        ids.into_iter()
            .filter_map(|(key, number)| self.remove(connection, key.as_ref(), number))
            .collect()
    }

    /// Removes and returns an arbitrary observer.
    pub(crate) fn pop(&mut self) -> Option<Observer> {
        let (&connection, observers) = self.by_connection.first_key_value()?;
        let (key, number) = observers.keys().next()?.clone();
        self.remove(connection, key.as_ref(), number)
    }

    /// Examines one changed key, and removes an observer that does not know its leader.
    /// `None` applies only to that key, so call again while there are changes.
    pub(super) fn pop_outdated(&mut self, table: &LockTable) -> Option<Observer> {
        let key = self.changed.pop().or_else(|| self.pop_unchecked())?;
        let entries = self.by_key.get(&key)?;
        let leader = table.leader(key.as_ref()).map(|leader| leader.token);
        let mut ends = entries.first().into_iter().chain(entries.last());
        let &(_, connection, number) = ends.find(|(known, ..)| *known != leader)?;
        self.changed.push(&key);
        self.remove(connection, key.as_ref(), number)
    }

    pub(super) fn mark_changed(&mut self, record: &Record) {
        if let Some(key) = record.key().filter(|&key| self.by_key.contains_key(key)) {
            self.changed.push(key);
        }
    }

    pub(super) fn mark_all_changed(&mut self) {
        self.unchecked = (self.len > 0).then_some(Bound::Unbounded);
    }

    fn pop_unchecked(&mut self) -> Option<Key> {
        let keys = (self.unchecked.take()?, Bound::Unbounded);
        let (key, _) = self.by_key.range(keys).next()?;
        self.unchecked = Some(Bound::Excluded(key.clone()));
        Some(key.clone())
    }
}
