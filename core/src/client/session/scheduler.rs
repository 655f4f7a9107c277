//! Stores unfinished operations and tracks what each is waiting for.

use super::exchange::{Exchange, RouteState};
use super::time::{Micros, Timers};
use super::types::{ConnectionId, OperationId};
use std::collections::BTreeMap;

/// An operation's state machine together with its exchange.
pub(super) struct Task<T: ?Sized> {
    pub(super) exchange: Exchange,
    /// The position in the queue of operations that are waiting for a connection.
    ticket: Option<u64>,
    pub(super) operation: T,
}

impl<T> Task<T> {
    pub(super) fn new(exchange: Exchange, operation: T) -> Box<Task<T>> {
        Box::new(Task {
            exchange,
            ticket: None,
            operation,
        })
    }
}

pub(super) struct Scheduler<T: ?Sized> {
    tasks: BTreeMap<OperationId, Box<Task<T>>>,
    timers: Timers<OperationId>,
    awaiting_connection: BTreeMap<u64, OperationId>,
    last_id: u64,
    last_ticket: u64,
}

impl<T: ?Sized> Scheduler<T> {
    pub(super) fn new() -> Self {
        Scheduler {
            tasks: BTreeMap::new(),
            timers: Timers::default(),
            awaiting_connection: BTreeMap::new(),
            last_id: 0,
            last_ticket: 0,
        }
    }

    pub(super) fn next_id(&mut self) -> OperationId {
        self.last_id += 1;
        OperationId(self.last_id)
    }

    pub(super) fn len(&self) -> usize {
        self.tasks.len()
    }

    pub(super) fn exchange(&self, id: OperationId) -> Option<&Exchange> {
        self.tasks.get(&id).map(|task| &task.exchange)
    }

    /// Takes a task out to run it. It must be passed to [`schedule`](Self::schedule) afterwards.
    pub(super) fn take(&mut self, id: OperationId) -> Option<Box<Task<T>>> {
        self.tasks.remove(&id)
    }

    /// Stores a task until its next input or `deadline`, or drops it if it has finished.
    pub(super) fn schedule(&mut self, mut task: Box<Task<T>>, deadline: Option<Micros>) {
        let Exchange { id, state, .. } = task.exchange;
        let waiting = matches!(
            state,
            RouteState::AwaitingAny | RouteState::AwaitingActive(_)
        );
        if waiting && task.ticket.is_none() {
            self.last_ticket += 1;
            task.ticket = Some(self.last_ticket);
            self.awaiting_connection.insert(self.last_ticket, id);
        } else if !waiting && let Some(ticket) = task.ticket.take() {
            self.awaiting_connection.remove(&ticket);
        }
        if state != RouteState::Finished {
            self.timers.set(id, deadline);
            self.tasks.insert(id, task);
        } else if !self.tasks.contains_key(&id) {
            // Otherwise the task has passed its call, and with it the ID, to a successor.
            self.timers.set(id, None);
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Micros> {
        self.timers.next_deadline()
    }

    pub(super) fn pop_due(&mut self, now: Micros) -> Option<OperationId> {
        self.timers.pop_expired(now)
    }

    pub(super) fn ids(&self) -> Vec<OperationId> {
        self.tasks.keys().copied().collect()
    }

    /// Returns the operations that are waiting for a connection, in FIFO order.
    pub(super) fn awaiting_connection(&self) -> Vec<OperationId> {
        self.awaiting_connection.values().copied().collect()
    }

    /// Returns the operations with unanswered transmissions on `connection`, in request order.
    pub(super) fn in_flight_on(&self, connection: ConnectionId) -> Vec<OperationId> {
        self.select(|exchange| {
            let sent = exchange
                .unanswered()
                .filter(|sent| sent.connection == connection);
            sent.map(|sent| sent.tag.number).min()
        })
    }

    /// Returns all operations in the order in which to resend them after a failover.
    ///
    /// Releases and cancels go first, because they pin their keys to the old node until then.
    pub(super) fn in_failover_order(&self) -> Vec<OperationId> {
        self.select(|exchange| {
            let tag = exchange.current().map_or(u64::MAX, |sent| sent.tag.number);
            Some((!exchange.pins_key(), tag))
        })
    }

    /// Returns the operations that have a `rank`, sorted by it.
    fn select<K: Ord>(&self, rank: impl Fn(&Exchange) -> Option<K>) -> Vec<OperationId> {
        let tasks = self.tasks.iter();
        let mut ranked: Vec<_> = tasks
            .filter_map(|(id, task)| Some((rank(&task.exchange)?, *id)))
            .collect();
        ranked.sort_unstable();
        ranked.into_iter().map(|(_, id)| id).collect()
    }
}
