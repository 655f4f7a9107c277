//! Replies between the commit gate and the socket.

use crate::buffer;
use crate::commit::UnsentGrant;
use crate::locks::Histogram;
use crate::time::Time;
use bytes::{Bytes, BytesMut};
use std::collections::VecDeque;

// An empty buffer keeps enough memory for a client that sends one request at a time.
const RETAINED_BYTES: usize = 128;
const RETAINED_GRANTS: usize = 4;
/// A new buffer starts with the size of the previous send, up to this limit.
const MAX_INITIAL_BYTES: usize = 4096;

/// A connection's unsent replies.
#[derive(Default)]
pub(super) struct OutputBuffer {
    /// Bytes that the driver does not have yet.
    queued: BytesMut,
    /// The size of the latest send that was passed to the driver.
    send_len: usize,
    /// The bytes of that send that the driver has not written yet. The send is *incomplete* until
    /// this is 0.
    send_remaining: usize,
    /// Whether the socket has blocked during the incomplete send.
    blocked: bool,
    /// The number of bytes sent since the connection opened.
    sent: u64,
    /// Unsent grants, each with the stream offset at which its line ends.
    grants: VecDeque<(u64, UnsentGrant)>,
}

impl OutputBuffer {
    /// Queues a reply. `unsent_grant` is set if it is a grant.
    pub(super) fn push(&mut self, line: &[u8], unsent_grant: Option<UnsentGrant>) {
        if self.unsent() == 0 && !line.is_empty() {
            self.queued.reserve(self.send_len.min(MAX_INITIAL_BYTES));
        }
        self.queued.extend_from_slice(line);

        if let Some(unsent_grant) = unsent_grant {
            let end = self.sent + self.unsent() as u64;
            self.grants.push_back((end, unsent_grant));
        }
    }

    /// Takes the queued bytes, unless the previous send is incomplete.
    pub(super) fn start_send(&mut self) -> Option<Bytes> {
        if self.send_remaining > 0 || self.queued.is_empty() {
            return None;
        }

        self.send_len = self.queued.len();
        self.send_remaining = self.send_len;
        Some(buffer::take(&mut self.queued, RETAINED_BYTES))
    }

    /// Records that the driver has sent `len` more bytes, and forgets the grants among them.
    pub(super) fn mark_sent(&mut self, now: Time, len: usize, delivery_times: &mut Histogram) {
        self.sent += len as u64;
        self.send_remaining = self.send_remaining.saturating_sub(len);
        if self.send_remaining == 0 {
            self.blocked = false;
        }

        while let Some(&(end, unsent_grant)) = self.grants.front()
            && end <= self.sent
        {
            self.grants.pop_front();
            if let Some(start) = unsent_grant.dequeued_at {
                delivery_times.record(now.0.saturating_sub(start.0));
            }
        }

        if self.grants.is_empty() {
            self.grants.shrink_to(RETAINED_GRANTS);
        }
    }

    pub(super) fn mark_blocked(&mut self) {
        self.blocked = self.send_remaining > 0;
    }

    pub(super) fn unsent(&self) -> usize {
        self.send_remaining + self.queued.len()
    }

    /// Returns the memory in use if the socket is blocked. That includes the written part of the
    /// incomplete send, which is freed only as a whole.
    pub(super) fn blocked_bytes(&self) -> Option<usize> {
        self.blocked.then_some(self.send_len + self.queued.len())
    }

    /// Returns whether more than `limit` bytes are unsent, and replies have piled up behind a
    /// blocked send. A single send is exempt, because backpressure already bounds the replies to a
    /// client's own requests.
    pub(super) fn exceeds(&self, limit: u64) -> bool {
        self.blocked && !self.queued.is_empty() && self.unsent() as u64 > limit
    }

    pub(super) fn has_grants(&self) -> bool {
        !self.grants.is_empty()
    }

    /// Drops the unsent bytes, and removes up to `limit` grants whose lines were among them.
    pub(super) fn discard(&mut self, limit: usize) -> impl Iterator<Item = UnsentGrant> {
        *self = Self {
            grants: std::mem::take(&mut self.grants),
            ..Self::default()
        };

        let count = limit.min(self.grants.len());
        self.grants
            .drain(..count)
            .map(|(_, unsent_grant)| unsent_grant)
    }
}
