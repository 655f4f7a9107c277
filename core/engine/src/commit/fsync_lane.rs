//! The lane in which the replies to long grants wait for their fsync (Durability 8).
//!
//! Any other reply can overtake them, so that a slow disk delays no short grant. The exception is a
//! reply of the same connection for the same key, which waits behind them.

use super::lane::Lane;
use super::reply::{GatedReply, ReplyKind};
use crate::replication::Watermarks;
use crate::reply::lease_key;
use crate::socket::SocketId;
use crate::time::Time;
use bytes::BytesMut;
use fairlock_protocol::{Key, KeyRef};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

#[derive(Default)]
pub(super) struct FsyncLane {
    lane: Lane,
    /// The number of replies in the lane, for each connection and key.
    counts: BTreeMap<(SocketId, Key), usize>,
}

impl FsyncLane {
    /// Returns whether a reply that has passed the slow lane must wait here.
    #[inline]
    pub(super) fn must_delay(
        &self,
        reply: &GatedReply,
        line: &[u8],
        watermarks: &Watermarks,
    ) -> bool {
        !reply.is_synced(watermarks)
            || (self.bytes(reply.socket) > 0 && self.must_follow(reply, line))
    }

    /// Returns whether `reply` must follow one of the replies that its connection has in the lane.
    fn must_follow(&self, reply: &GatedReply, line: &[u8]) -> bool {
        let key = match reply.kind {
            ReplyKind::Barrier => barrier_keys(line).next(),
            _ => lease_key(line),
        };
        key.is_some_and(|key| self.counts.contains_key(&(reply.socket, key)))
    }

    pub(super) fn push(&mut self, now: Time, reply: GatedReply, line: &[u8]) {
        if let Some(subject) = subject(&reply, line) {
            *self.counts.entry(subject).or_default() += 1;
        }
        self.lane.push(now, reply, line);
    }

    /// Removes the first reply if its fsync has completed or failed.
    pub(super) fn pop(&mut self, watermarks: &Watermarks) -> Option<(GatedReply, BytesMut)> {
        let (reply, line) = self.lane.pop(watermarks, GatedReply::is_synced)?;

        if let Some(subject) = subject(&reply, &line)
            && let Entry::Occupied(mut count) = self.counts.entry(subject)
        {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        Some((reply, line))
    }

    pub(super) fn bytes(&self, socket: SocketId) -> usize {
        self.lane.bytes(socket)
    }

    /// Returns when the first reply entered the lane.
    pub(super) fn oldest_since(&self) -> Option<Time> {
        self.lane.front().map(|(since, _)| since)
    }

    pub(super) fn is_throttled(&self) -> bool {
        self.lane.is_throttled()
    }

    pub(super) fn end_throttling(&mut self) {
        self.lane.end_throttling();
    }
}

/// Returns the connection and the key of a reply. Few replies need this, so the line is parsed again
/// instead of storing every reply's key.
fn subject(reply: &GatedReply, line: &[u8]) -> Option<(SocketId, Key)> {
    let key = match reply.kind {
        ReplyKind::Barrier => barrier_keys(line).nth(1)?,
        _ => lease_key(line)?,
    };
    Some((reply.socket, key))
}

/// Returns the key that a barrier follows, and then the key that it delays.
fn barrier_keys(line: &[u8]) -> impl Iterator<Item = Key> {
    let fields = line.split(|byte| *byte == b' ');
    fields.filter_map(|field| Some(KeyRef::parse(field).ok()?.to_key()))
}
