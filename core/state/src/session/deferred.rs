//! Requests that wait for a node to become active (Clustering 11).

use crate::metrics::Limit;
use crate::socket::SocketId;
use crate::time::Time;
use std::collections::{BTreeMap, BTreeSet};

const MAX_BYTES: usize = 256 << 20;
/// The approximate memory used per request, in addition to its line.
const OVERHEAD_BYTES: usize = 250;

pub(super) struct DeferredRequest {
    pub(super) socket: SocketId,
    pub(super) line: Box<[u8]>,
    pub(super) received: Time,
    pub(super) deadline: Time,
}

/// The deferred requests of all connections, in arrival order.
#[derive(Default)]
pub(crate) struct DeferredQueue {
    requests: BTreeMap<u64, DeferredRequest>,
    by_deadline: BTreeSet<(Time, u64)>,
    by_socket: BTreeMap<SocketId, BTreeSet<u64>>,
    bytes: usize,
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
        max_per_socket: u32,
    ) -> Result<(), (Limit, String)> {
        let bytes = self.bytes + request.line.len() + OVERHEAD_BYTES;
        if bytes > MAX_BYTES {
            let text = format!("no active node, and pending requests exceed {MAX_BYTES} bytes");
            return Err((Limit::PendingBytes, text));
        }
        let ids = self.by_socket.entry(request.socket).or_default();
        if ids.len() >= max_per_socket as usize {
            let text = format!("max_waiters_per_connection reached: {max_per_socket}");
            return Err((Limit::WaitersPerConnection, text));
        }
        self.bytes = bytes;
        self.last_id += 1;
        ids.insert(self.last_id);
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

    pub(super) fn remove_socket(&mut self, socket: SocketId) {
        for id in self.by_socket.remove(&socket).unwrap_or_default() {
            self.remove(id);
        }
    }

    fn remove(&mut self, id: u64) -> Option<DeferredRequest> {
        let request = self.requests.remove(&id)?;
        self.bytes -= request.line.len() + OVERHEAD_BYTES;
        self.by_deadline.remove(&(request.deadline, id));
        if let Some(ids) = self.by_socket.get_mut(&request.socket) {
            ids.remove(&id);
            if ids.is_empty() {
                self.by_socket.remove(&request.socket);
            }
        }
        Some(request)
    }
}
