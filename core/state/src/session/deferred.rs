//! Requests that wait for a node to become active (Clustering 11).

use crate::engine::MemoryUsage;
use crate::metrics::Limit;
use crate::record::UserId;
use crate::socket::SocketId;
use crate::time::Time;
use std::collections::{BTreeMap, BTreeSet};

/// The queue may use this fraction of the node's `max_memory`, and of each user's.
const MEMORY_DIVISOR: u64 = 4;
/// The approximate memory used per request, in addition to its line.
const OVERHEAD_BYTES: usize = 250;

pub(super) struct DeferredRequest {
    pub(super) socket: SocketId,
    pub(super) user: Option<UserId>,
    pub(super) line: Box<[u8]>,
    pub(super) received: Time,
    pub(super) deadline: Time,
}

impl DeferredRequest {
    fn bytes(&self) -> u64 {
        (self.line.len() + OVERHEAD_BYTES) as u64
    }
}

/// The deferred requests of all connections, in arrival order. Those of a closed connection stay
/// until their turn or deadline, and are then dropped.
#[derive(Default)]
pub(crate) struct DeferredQueue {
    requests: BTreeMap<u64, DeferredRequest>,
    by_deadline: BTreeSet<(Time, u64)>,
    memory: MemoryUsage,
    last_id: u64,
}

impl DeferredQueue {
    pub(crate) fn len(&self) -> usize {
        self.requests.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Appends a request, or returns the limit that it exceeds and a message for the client.
    pub(super) fn push(
        &mut self,
        request: DeferredRequest,
        max_memory: u64,
        user_max_memory: Option<(UserId, u64)>,
    ) -> Result<(), (Limit, String)> {
        let own = user_max_memory.map(|(user, limit)| (self.memory.of(user), limit));
        for (used, limit) in own.into_iter().chain([(self.memory.total(), max_memory)]) {
            let limit = limit / MEMORY_DIVISOR;
            if used >= limit {
                let text = format!("no active node, and pending requests exceed {limit} bytes");
                return Err((Limit::PendingBytes, text));
            }
        }
        self.memory.add(request.user, request.bytes());
        self.last_id += 1;
        self.by_deadline.insert((request.deadline, self.last_id));
        self.requests.insert(self.last_id, request);
        Ok(())
    }

    pub(super) fn pop(&mut self) -> Option<DeferredRequest> {
        self.remove(*self.requests.keys().next()?)
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.by_deadline.first().map(|&(deadline, _)| deadline)
    }

    pub(super) fn pop_expired(&mut self, now: Time) -> Option<DeferredRequest> {
        let &(deadline, id) = self.by_deadline.first()?;
        if deadline <= now {
            self.remove(id)
        } else {
            None
        }
    }

    fn remove(&mut self, id: u64) -> Option<DeferredRequest> {
        let request = self.requests.remove(&id)?;
        self.memory.remove(request.user, request.bytes());
        self.by_deadline.remove(&(request.deadline, id));
        Some(request)
    }
}
