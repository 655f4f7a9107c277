//! The queues in which replies wait at the gate.

use super::reply::GatedReply;
use crate::replication::Watermarks;
use crate::socket::SocketId;
use crate::time::Time;
use bytes::BytesMut;
use std::collections::{BTreeMap, VecDeque};

/// The number of replies for which an empty queue keeps its memory.
const RETAINED_CAPACITY: usize = 2048;
/// The number of bytes that the empty stage keeps for encoded lines.
const RETAINED_BYTES: usize = 128 << 10;
/// The number of replies that may leave a lane between two timeouts, which bounds a step. A lane
/// that reaches it is *throttled*: the gate requests an immediate timeout, which resets the count.
const POPS_PER_TIMEOUT: usize = 4096;
/// The size of the allocations that delayed replies share.
const ARENA_BYTES: usize = 16 << 10;

/// The replies of the current step. Their lines are encoded one after the other.
#[derive(Default)]
pub(super) struct ReplyStage {
    pub(super) replies: Vec<GatedReply>,
    pub(super) lines: Vec<u8>,
    /// The total size of the replies, including charges.
    pub(super) bytes: usize,
}

impl ReplyStage {
    /// Removes all replies, and passes each to `visit` with its line.
    pub(super) fn drain(&mut self, mut visit: impl FnMut(GatedReply, &[u8])) {
        let mut lines = &self.lines[..];
        for reply in self.replies.drain(..) {
            let (line, rest) = lines.split_at(reply.len);
            lines = rest;
            visit(reply, line);
        }

        self.bytes = 0;
        self.lines.clear();
        self.lines.shrink_to(RETAINED_BYTES);
        self.replies.shrink_to(RETAINED_CAPACITY);
    }
}

struct DelayedReply {
    /// When the reply entered its lane.
    since: Time,
    reply: GatedReply,
    line: BytesMut,
}

/// A queue of delayed replies.
#[derive(Default)]
pub(super) struct Lane {
    replies: VecDeque<DelayedReply>,
    /// The allocation from which the next lines are split off.
    arena: BytesMut,
    /// The total size of each connection's replies. No reply has size 0, so this also shows whether
    /// a connection has any.
    bytes: BTreeMap<SocketId, usize>,
    /// The number of replies that have left since the last timeout; see [`POPS_PER_TIMEOUT`].
    popped: usize,
}

impl Lane {
    pub(super) fn bytes(&self, socket: SocketId) -> usize {
        self.bytes.get(&socket).copied().unwrap_or(0)
    }

    pub(super) fn push(&mut self, now: Time, reply: GatedReply, line: &[u8]) {
        if self.arena.capacity() < line.len() {
            self.arena = BytesMut::with_capacity(ARENA_BYTES);
        }
        self.arena.extend_from_slice(line);
        let line = self.arena.split();

        *self.bytes.entry(reply.socket).or_default() += reply.size();
        self.replies.push_back(DelayedReply {
            since: now,
            reply,
            line,
        });
    }

    pub(super) fn is_throttled(&self) -> bool {
        self.popped >= POPS_PER_TIMEOUT && !self.replies.is_empty()
    }

    /// Lets the next batch of replies leave.
    pub(super) fn end_throttling(&mut self) {
        self.popped = 0;
    }

    /// Returns when the first reply entered the lane, and that reply.
    pub(super) fn front(&self) -> Option<(Time, &GatedReply)> {
        let first = self.replies.front()?;
        Some((first.since, &first.reply))
    }

    /// Removes the first reply if it `is_ready` and the lane is not throttled.
    ///
    /// The replies of a leadership that has ended are exempt from throttling. They must all leave
    /// now, because the watermarks of the next leadership would not describe their indexes.
    pub(super) fn pop(
        &mut self,
        watermarks: &Watermarks,
        is_ready: impl Fn(&GatedReply, &Watermarks) -> bool,
    ) -> Option<(GatedReply, BytesMut)> {
        let reply = &self.replies.front()?.reply;
        let throttled = self.is_throttled() && reply.index >= watermarks.ended_before;
        if throttled || !is_ready(reply, watermarks) {
            return None;
        }

        self.popped += 1;
        let DelayedReply { reply, line, .. } = self.replies.pop_front()?;

        match self.bytes(reply.socket) - reply.size() {
            0 => self.bytes.remove(&reply.socket),
            bytes => self.bytes.insert(reply.socket, bytes),
        };
        if self.replies.is_empty() {
            self.replies.shrink_to(RETAINED_CAPACITY);
        }

        Some((reply, line))
    }
}
