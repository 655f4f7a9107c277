//! Requests that wait for a node to become active (Clustering 11).

use crate::locks::{Usage, UsageByUser};
use crate::metrics::Limit;
use crate::record::UserId;
use crate::socket::SocketId;
use crate::time::Time;
use std::collections::{BTreeMap, BTreeSet};

/// The queue may use a quarter of the node's `max_memory`, and each user a quarter of its own.
const MEMORY_DIVISOR: u64 = 4;
/// The most that a user with a memory limit can queue, which is about 30,000 requests.
///
/// When the node starts serving, new requests wait until the queue is empty, and leases can expire
/// in the meantime. This limit keeps one user from making that delay long.
const MAX_USER_BYTES: u64 = 8 << 20;
/// The approximate memory used per request, in addition to its line.
const OVERHEAD_BYTES: usize = 250;

pub(super) struct DeferredRequest {
    pub(super) socket: SocketId,
    pub(super) user: Option<UserId>,
    /// The request, which is parsed again when it resumes.
    pub(super) line: Box<[u8]>,
    pub(super) received: Time,
    pub(super) deadline: Time,
}

impl DeferredRequest {
    /// Returns the memory that counts against the queue's limits.
    fn bytes(&self) -> u64 {
        (self.line.len() + OVERHEAD_BYTES) as u64
    }
}

/// The deferred requests of all connections, in arrival order. Those of a closed connection stay
/// until their turn or deadline, and are then dropped.
#[derive(Default)]
pub(crate) struct DeferredQueue {
    /// The keys are IDs, which increase in order of arrival.
    requests: BTreeMap<u64, DeferredRequest>,
    by_deadline: BTreeSet<(Time, u64)>,
    usage: UsageByUser,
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
        if let Some((user, user_max)) = user_max_memory {
            let limit = MAX_USER_BYTES.min(user_max / MEMORY_DIVISOR);
            check_limit(self.usage.of(user).bytes, limit)?;
        }
        check_limit(self.usage.total().bytes, max_memory / MEMORY_DIVISOR)?;

        self.usage.add(request.user, Usage::memory(request.bytes()));
        self.last_id += 1;
        self.by_deadline.insert((request.deadline, self.last_id));
        self.requests.insert(self.last_id, request);

        Ok(())
    }

    /// Removes the oldest request.
    pub(super) fn pop(&mut self) -> Option<DeferredRequest> {
        let id = *self.requests.keys().next()?;
        self.remove(id)
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.by_deadline.first().map(|&(deadline, _)| deadline)
    }

    /// Removes the request with the earliest deadline, if that has passed.
    pub(super) fn pop_expired(&mut self, now: Time) -> Option<DeferredRequest> {
        let &(_, id) = self.by_deadline.first().filter(|(due, _)| *due <= now)?;
        self.remove(id)
    }

    fn remove(&mut self, id: u64) -> Option<DeferredRequest> {
        let request = self.requests.remove(&id)?;
        self.usage
            .remove(request.user, Usage::memory(request.bytes()));
        self.by_deadline.remove(&(request.deadline, id));
        Some(request)
    }
}

fn check_limit(used: u64, limit: u64) -> Result<(), (Limit, String)> {
    if used >= limit {
        let text = format!("no active node, and deferred requests exceed {limit} bytes");
        return Err((Limit::DeferredBytes, text));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::num::NonZeroU64;

    #[test]
    fn user_with_a_large_budget_cannot_defer_many_requests() {
        let mut queue = DeferredQueue::default();
        let mut try_push = |user| {
            let user = UserId(NonZeroU64::new(user).expect("not zero"));
            let request = DeferredRequest {
                socket: SocketId(1),
                user: Some(user),
                line: b"I k"[..].into(),
                received: Time(0),
                deadline: Time(1),
            };
            queue
                .push(request, u64::MAX, Some((user, u64::MAX)))
                .is_ok()
        };

        // Memory is unlimited, so only `MAX_USER_BYTES` can refuse a request.
        assert!((0..40_000).any(|_| !try_push(1)));

        // The limit applies to each user separately.
        assert!(try_push(2));
    }
}
