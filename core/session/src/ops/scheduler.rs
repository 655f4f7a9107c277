//! Stores unfinished operations and tracks what each is waiting for.

use crate::delivery::exchange::{Exchange, RouteState};
use crate::io::{OperationId, PoolConnectionId};
use crate::maps;
use crate::time::{Timers, Timestamp};
use rustc_hash::FxHashMap;
use std::collections::BTreeSet;

/// An operation's state machine together with its exchange.
pub(crate) struct OpTask<T: ?Sized> {
    pub(crate) exchange: Exchange,
    /// The task's entry in the scheduler's timers.
    timer: Option<Timestamp>,
    pub(crate) operation: T,
}

impl<T> OpTask<T> {
    pub(crate) fn new(exchange: Exchange, operation: T) -> Box<OpTask<T>> {
        Box::new(OpTask {
            exchange,
            timer: None,
            operation,
        })
    }
}

/// The unfinished operations, indexed by ID, by deadline and by whether they await a connection.
pub(crate) struct Scheduler<T: ?Sized> {
    tasks: FxHashMap<OperationId, Box<OpTask<T>>>,
    timers: Timers<OperationId>,
    awaiting_connection: BTreeSet<OperationId>,
    last_id: u64,
}

impl<T: ?Sized> Scheduler<T> {
    pub(crate) fn new() -> Self {
        Scheduler {
            tasks: FxHashMap::default(),
            timers: Timers::default(),
            awaiting_connection: BTreeSet::new(),
            last_id: 0,
        }
    }

    pub(crate) fn next_id(&mut self) -> OperationId {
        self.last_id += 1;
        OperationId(self.last_id)
    }

    pub(crate) fn len(&self) -> usize {
        self.tasks.len()
    }

    pub(crate) fn exchange(&self, id: OperationId) -> Option<&Exchange> {
        self.tasks.get(&id).map(|task| &task.exchange)
    }

    pub(crate) fn operation(&self, id: OperationId) -> Option<&T> {
        self.tasks.get(&id).map(|task| &task.operation)
    }

    /// Takes a task out to run it. It must be passed to [`schedule`](Self::schedule) afterwards.
    pub(crate) fn take(&mut self, id: OperationId) -> Option<Box<OpTask<T>>> {
        maps::remove(&mut self.tasks, &id)
    }

    /// Stores a task until its next input or `deadline`, or drops it if it has finished.
    pub(crate) fn schedule(&mut self, mut task: Box<OpTask<T>>, deadline: Option<Timestamp>) {
        let Exchange { id, state, .. } = task.exchange;
        debug_assert!(!self.tasks.contains_key(&id), "operation IDs are unique");

        let waiting = matches!(
            state,
            RouteState::AwaitingAny | RouteState::AwaitingActive(_)
        );
        if waiting {
            self.awaiting_connection.insert(id);
        } else {
            self.awaiting_connection.remove(&id);
        }

        if state == RouteState::Finished {
            self.timers.set(id, &mut task.timer, None);
        } else {
            self.timers.set(id, &mut task.timer, deadline);
            self.tasks.insert(id, task);
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        self.timers.next_deadline()
    }

    /// Returns an operation whose deadline has passed, and clears its timer. The task stays stored.
    pub(crate) fn pop_due(&mut self, now: Timestamp) -> Option<OperationId> {
        let id = self.timers.expired(now).next()?;
        let task = self.tasks.get_mut(&id).expect("no task is running");
        self.timers.set(id, &mut task.timer, None);
        Some(id)
    }

    /// Returns all operations in call order.
    pub(crate) fn ids(&self) -> Vec<OperationId> {
        let mut ids: Vec<_> = self.tasks.keys().copied().collect();
        ids.sort_unstable();
        ids
    }

    /// Returns the operations that are waiting for a connection, in call order.
    pub(crate) fn awaiting_connection(&self) -> Vec<OperationId> {
        self.awaiting_connection.iter().copied().collect()
    }

    /// Returns the operations with unanswered transmissions on `connection`, in call order.
    pub(crate) fn in_flight_on(&self, connection: PoolConnectionId) -> Vec<OperationId> {
        let mut ids = self.ids();
        ids.retain(|id| {
            let mut unanswered = self.tasks[id].exchange.unanswered();
            unanswered.any(|sent| sent.connection == connection)
        });
        ids
    }

    #[cfg(any(test, feature = "test-util"))]
    pub(crate) fn check_invariants(&self) {
        let timed: BTreeSet<_> = self.timers.iter().map(|(_, id)| id).collect();
        assert_eq!(timed.len(), self.timers.iter().len());
        for id in timed.iter().chain(&self.awaiting_connection) {
            assert!(self.tasks.contains_key(id), "{id:?} has finished");
        }

        for (id, task) in &self.tasks {
            let exchange = &task.exchange;
            assert_eq!(exchange.id, *id);
            let awaits_connection = matches!(
                exchange.state,
                RouteState::AwaitingAny | RouteState::AwaitingActive(_)
            );
            assert_eq!(self.awaiting_connection.contains(id), awaits_connection);
            assert!(
                awaits_connection || timed.contains(id) || exchange.current().is_some(),
                "no input would wake {id:?}"
            );
        }
    }
}
