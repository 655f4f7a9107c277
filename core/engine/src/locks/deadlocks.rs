//! The report of possible deadlocks (Locks 7).
//!
//! A *sweep* visits every connection, in bounded steps, and [searches](WaitGraph) for a cycle
//! through each client that has a long wait. Sweeps repeat while there are long waits. The report
//! is local to the active node, and never changes the lock table.

use super::collections::Slot;
use super::connections::Connections;
use super::table::{LockTable, RequestState};
use super::wait_graph::{Edge, LONG_WAIT, MAX_FAN_OUT, SEARCH_BUDGET, WaitGraph};
use crate::record::{Owner, UserId};
use crate::time::Time;
use fairlock_protocol::{KeyRef, Millis};
use std::collections::BTreeSet;

/// Limits the share of the node's time that a sweep takes.
const STEP_PAUSE: Millis = Millis(20);
const SWEEP_PAUSE: Millis = Millis(1000);
const MAX_CYCLES: usize = 128;
/// Keeps one user from filling the report.
const MAX_CYCLES_PER_USER: usize = 16;

/// One wait of a possible deadlock. The blocker is the waiter of the next one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeadlockRow<'a> {
    /// The requested key.
    pub key: KeyRef<'a>,
    /// The time in the queue when the cycle was last confirmed.
    pub waited: Millis,
    /// The sender of the request.
    pub waiter: &'a Owner,
    /// A holder of the key, or the writer that a reader is queued behind.
    pub blocker: &'a Owner,
}

/// A cycle of clients that wait for one another.
#[derive(Clone, Copy)]
pub struct Deadlock<'a> {
    table: &'a LockTable,
    edges: &'a [Edge],
    confirmed: Time,
}

impl<'a> Deadlock<'a> {
    /// Returns the waits in the order of the cycle.
    pub fn waits(self) -> impl Iterator<Item = DeadlockRow<'a>> {
        let table = self.table;
        self.edges.iter().map(move |edge| DeadlockRow {
            key: table.key(edge.waiter.0).as_ref(),
            waited: self.confirmed.since(table.since(edge.waiter.0)),
            waiter: table.owner(edge.waiter.0),
            blocker: table.owner(edge.blocker.0),
        })
    }
}

struct Cycle {
    edges: Vec<Edge>,
    found_at: Time,
    /// The user of the client that the search started from.
    user: Option<UserId>,
}

impl Cycle {
    /// Returns the cycle unless one of its requests has ended, after which its slot may be reused.
    fn resolve<'a>(&'a self, table: &'a LockTable) -> Option<Deadlock<'a>> {
        let exists = |(slot, state): (Slot, RequestState)| {
            let request = table.requests().get(slot);
            request.is_some_and(|request| request.state() == state && request.retained.is_none())
        };
        let edges = &self.edges;
        let intact = |edge: &Edge| exists(edge.waiter) && exists(edge.blocker);
        edges.iter().all(intact).then_some(Deadlock {
            table,
            edges,
            confirmed: self.found_at,
        })
    }
}

#[derive(Default)]
struct Sweep {
    /// The first connection that has not been visited.
    cursor: Slot,
    resume_at: Time,
    found: Vec<Cycle>,
    /// The clients in `found`.
    clients: BTreeSet<Slot>,
}

#[derive(Default)]
pub(super) struct DeadlockDetector {
    /// When the next sweep starts. `None` while no request can turn into a long wait.
    due: Option<Time>,
    sweep: Option<Sweep>,
    /// The result of the last complete sweep.
    cycles: Vec<Cycle>,
}

impl DeadlockDetector {
    pub(super) fn wait_started(&mut self, now: Time) {
        self.due.get_or_insert(now.after(LONG_WAIT));
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.sweep
            .as_ref()
            .map(|sweep| sweep.resume_at)
            .or(self.due)
    }

    pub(super) fn deadlocks<'a>(
        &'a self,
        table: &'a LockTable,
    ) -> impl Iterator<Item = Deadlock<'a>> {
        self.cycles.iter().filter_map(|cycle| cycle.resolve(table))
    }

    /// Returns the first deadlock in which a client waits for `key`.
    pub(super) fn deadlock_of<'a>(
        &'a self,
        table: &'a LockTable,
        key: KeyRef<'_>,
    ) -> Option<Deadlock<'a>> {
        if self.cycles.is_empty() {
            return None;
        }
        let lock = table.find_lock(key)?;
        let awaits_key = |edge: &Edge| edge.lock == lock;
        let cycles = self.cycles.iter();
        cycles
            .filter(|cycle| cycle.edges.iter().any(awaits_key))
            .find_map(|cycle| cycle.resolve(table))
    }

    /// Runs a step if one is due, and passes the deadlocks that are new to `report`.
    pub(super) fn step(
        &mut self,
        now: Time,
        table: &LockTable,
        connections: &Connections,
        report: impl FnMut(Deadlock<'_>),
    ) {
        if self.poll_timeout().is_none_or(|time| now < time) {
            return;
        }
        let mut sweep = self.sweep.take().unwrap_or_else(|| {
            // The sweep sets it again if it finds any wait.
            self.due = None;
            Sweep::default()
        });
        let mut work = 0;
        while sweep.cursor < connections.end() {
            if work >= SEARCH_BUDGET {
                sweep.resume_at = now.after(STEP_PAUSE);
                self.sweep = Some(sweep);
                return;
            }
            work += 1 + self.visit(now, table, connections, &mut sweep);
            sweep.cursor += 1;
        }
        self.due = self.due.map(|due| due.max(now.after(SWEEP_PAUSE)));

        // A cycle is reported once, even if a later sweep enters it at another client.
        let old = std::mem::replace(&mut self.cycles, sweep.found);
        let old_edges = old.iter().flat_map(|cycle| &cycle.edges);
        let known: BTreeSet<_> = old_edges.map(|edge| edge.waiter).collect();
        let is_new = |deadlock: &Deadlock<'_>| {
            !(deadlock.edges.iter()).all(|edge| known.contains(&edge.waiter))
        };
        self.deadlocks(table).filter(is_new).for_each(report);
    }

    /// Visits the connection at the cursor, and returns the number of requests examined.
    fn visit(
        &mut self,
        now: Time,
        table: &LockTable,
        connections: &Connections,
        sweep: &mut Sweep,
    ) -> usize {
        let mut work = 0;
        let waiters = connections.waiters_at(sweep.cursor).take(MAX_FAN_OUT);
        let mut waiters = waiters.inspect(|_| work += 1);
        let oldest = waiters.find(|&slot| connections.is_blocked(slot));
        drop(waiters);
        let Some(oldest) = oldest else {
            return work;
        };
        let long_at = table.since(oldest).after(LONG_WAIT);
        self.due = Some(self.due.map_or(long_at, |due| due.min(long_at)));
        let owner = table.owner(oldest);
        let client = connections.indexes_of(owner).next();
        let Some(client) =
            client.filter(|client| long_at <= now && !sweep.clients.contains(client))
        else {
            return work;
        };
        let graph = WaitGraph::explore(now, table, connections, client, owner);
        let user = owner.user;
        let of_user = sweep.found.iter().filter(|cycle| cycle.user == user);
        if let Some(edges) = graph.find_cycle()
            && sweep.found.len() < MAX_CYCLES
            && of_user.count() < MAX_CYCLES_PER_USER
        {
            let owners = edges.iter().map(|edge| table.owner(edge.waiter.0));
            let clients = owners.filter_map(|owner| connections.indexes_of(owner).next());
            sweep.clients.extend(clients);
            sweep.found.push(Cycle {
                edges,
                found_at: now,
                user,
            });
        }
        work + graph.examined()
    }
}
