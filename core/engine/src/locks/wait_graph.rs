//! The search for a cycle of long waits through one client.
//!
//! A client waits for keys, and a key waits for its holders. The order within a queue counts
//! only for a reader behind a writer: other waiters ultimately wait for the same holders, and counting
//! it would report any two multi-threaded clients that take turns on a busy key.
//!
//! The search examines a bounded part of the graph, and assumes that the rest makes progress. It
//! can therefore miss a cycle. It treats a client as blocked if any of its requests is, so a cycle
//! is only a possible deadlock. Waits for permits are left out: a client whose threads share a
//! semaphore both holds and awaits it all the time.

use super::collections::Slot;
use super::connections::Connections;
use super::table::{LockTable, RequestState};
use crate::record::Owner;
use crate::time::Time;
use fairlock_protocol::{Millis, Mode};
use std::collections::{BTreeMap, VecDeque};

/// Younger waits and grants are not part of the graph.
pub(super) const LONG_WAIT: Millis = Millis(5000);
/// The number of requests after which a search visits no further client or key.
pub(super) const SEARCH_BUDGET: usize = 2000;
/// A search examines only this many of a client's oldest waits, and of a key's oldest holders.
pub(super) const MAX_FAN_OUT: usize = 500;
const MAX_CYCLE_LEN: usize = 32;

/// The index of the client that the search starts from.
const ROOT: usize = 0;

/// A waiter and a request that blocks it. The states detect that a slot was reused.
#[derive(Clone, Copy)]
pub(super) struct Edge {
    pub(super) lock: Slot,
    pub(super) waiter: (Slot, RequestState),
    pub(super) blocker: (Slot, RequestState),
}

struct ClientNode<'a> {
    owner: &'a Owner,
    /// Requests, with the indexes of their keys.
    waits: Vec<(Slot, usize)>,
    grants: Vec<(Slot, usize)>,
}

#[derive(Default)]
struct KeyNode {
    /// Grants, with the indexes of their clients.
    holders: Vec<(Slot, usize)>,
}

/// The long waits and old grants that are reachable from one client.
pub(super) struct WaitGraph<'a> {
    now: Time,
    table: &'a LockTable,
    connections: &'a Connections,
    clients: Vec<ClientNode<'a>>,
    keys: Vec<KeyNode>,
    /// A client is identified by its first connection.
    clients_by_connection: BTreeMap<Slot, usize>,
    keys_by_lock: BTreeMap<Slot, usize>,
    examined: usize,
}

impl<'a> WaitGraph<'a> {
    /// Builds the graph from the client of `owner`, whose first connection is `connection`.
    pub(super) fn explore(
        now: Time,
        table: &'a LockTable,
        connections: &'a Connections,
        connection: Slot,
        owner: &'a Owner,
    ) -> Self {
        let mut graph = Self {
            now,
            table,
            connections,
            clients: Vec::new(),
            keys: Vec::new(),
            clients_by_connection: BTreeMap::new(),
            keys_by_lock: BTreeMap::new(),
            examined: 0,
        };
        let mut next = graph.add_client(connection, owner);
        while next < graph.clients.len() && graph.examined < SEARCH_BUDGET {
            graph.add_waits(next);
            next += 1;
        }
        graph
    }

    /// Returns the number of requests and connections that the search has examined.
    pub(super) fn examined(&self) -> usize {
        self.examined
    }

    fn add_client(&mut self, connection: Slot, owner: &'a Owner) -> usize {
        let entry = self.clients_by_connection.entry(connection);
        *entry.or_insert_with(|| {
            self.clients.push(ClientNode {
                owner,
                waits: Vec::new(),
                grants: Vec::new(),
            });
            self.clients.len() - 1
        })
    }

    fn add_waits(&mut self, client: usize) {
        let connections = self.connections;
        // `None` stands for a connection, so that idle ones count towards the bound too.
        let waiters = connections
            .indexes_of(self.clients[client].owner)
            .flat_map(|index| {
                [None]
                    .into_iter()
                    .chain(connections.waiters_at(index).map(Some))
            });
        for slot in waiters.take(MAX_FAN_OUT) {
            self.examined += 1;
            if let Some(slot) = slot.filter(|&slot| self.is_long_wait(slot))
                && let Some(key) = self.add_key(self.table.request(slot).lock)
            {
                self.clients[client].waits.push((slot, key));
            }
        }
    }

    /// Returns `None` if the key is new and either the budget is used up or no holder blocks it.
    fn add_key(&mut self, lock: Slot) -> Option<usize> {
        if let Some(&key) = self.keys_by_lock.get(&lock) {
            return Some(key);
        }
        let (table, key) = (self.table, self.keys.len());
        // No holder blocks a key that is reserved for a reconnecting waiter.
        if self.examined >= SEARCH_BUDGET || table.grantable_waiter(lock).is_some() {
            return None;
        }
        let mut node = KeyNode::default();
        for grant in table.grants_of(lock, None).take(MAX_FAN_OUT) {
            self.examined += 1;
            let (request, owner) = (table.request(grant.slot), table.owner(grant.slot));
            if request.retained.is_none()
                && self.is_old(grant.slot)
                && let Some(connection) = self.connections.indexes_of(owner).next()
            {
                let client = self.add_client(connection, owner);
                self.clients[client].grants.push((grant.slot, key));
                node.holders.push((grant.slot, client));
            }
        }
        self.keys.push(node);
        self.keys_by_lock.insert(lock, key);
        Some(key)
    }

    fn is_old(&self, slot: Slot) -> bool {
        self.table.since(slot).after(LONG_WAIT) <= self.now
    }

    fn is_long_wait(&self, slot: Slot) -> bool {
        let is_permit = matches!(self.table.request(slot).mode(), Mode::Permit(_));
        self.connections.is_blocked(slot) && !is_permit && self.is_old(slot)
    }

    /// Returns a shortest cycle through the root and at least one other client.
    pub(super) fn find_cycle(&self) -> Option<Vec<Edge>> {
        let root_grants: BTreeMap<_, _> = (self.clients[ROOT].grants.iter())
            .map(|&(slot, key)| (key, slot))
            .collect();
        // For each client that was reached, the client before it and the edge between them.
        let mut parents: Vec<Option<(usize, Edge)>> = vec![None; self.clients.len()];
        let mut visited_keys = vec![false; self.keys.len()];
        let mut queue = VecDeque::from([(ROOT, 1)]);
        while let Some((client, len)) = queue.pop_front() {
            for &(waiter, key) in &self.clients[client].waits {
                if let Some(&grant) = root_grants.get(&key) {
                    if client != ROOT {
                        let path = std::iter::successors(parents[client], |&(at, _)| parents[at]);
                        let mut edges: Vec<_> = path.map(|(_, edge)| edge).collect();
                        edges.reverse();
                        edges.push(self.edge(waiter, grant));
                        return Some(edges);
                    }
                    if let Some(writer) = self.writer_between(grant, waiter) {
                        return Some(vec![self.edge(waiter, writer), self.edge(writer, grant)]);
                    }
                }
                if len == MAX_CYCLE_LEN || std::mem::replace(&mut visited_keys[key], true) {
                    continue;
                }
                for &(grant, holder) in &self.keys[key].holders {
                    if holder != ROOT && parents[holder].is_none() {
                        parents[holder] = Some((client, self.edge(waiter, grant)));
                        queue.push_back((holder, len + 1));
                    }
                }
            }
        }
        None
    }

    /// Returns another client's writer that keeps a reader from taking its key a second time. This
    /// is the only cycle that exists because of the order within a queue.
    fn writer_between(&self, grant: Slot, waiter: Slot) -> Option<Slot> {
        let is_shared = |slot| self.table.request(slot).mode() == Mode::Shared;
        let client = |slot| self.connections.indexes_of(self.table.owner(slot)).next();
        let lock = self.table.request(waiter).lock;
        self.table.locks()[lock].queue.first().filter(|&writer| {
            is_shared(grant)
                && is_shared(waiter)
                && self.is_long_wait(writer)
                && client(writer) != client(waiter)
        })
    }

    fn edge(&self, waiter: Slot, blocker: Slot) -> Edge {
        let identify = |slot| (slot, self.table.request(slot).state());
        Edge {
            lock: self.table.request(waiter).lock,
            waiter: identify(waiter),
            blocker: identify(blocker),
        }
    }
}
