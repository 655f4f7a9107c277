//! The queue of encoded frames for one peer.

use super::frame::{Append, Frame};
use crate::buffer;
use crate::log::{Log, Position};
use crate::time::Time;
use bytes::{Bytes, BytesMut};

/// Entries and merges are queued only while fewer bytes than this are unsent.
const WINDOW: usize = 4 << 20;

/// Control frames are queued even if the window is full, up to this many in a row.
const MAX_OVERFLOW: usize = 1000;

/// The buffer capacity to keep. It covers what a busy node queues between two writes, for which the
/// allocator would otherwise map and unmap a buffer each time.
const RETAINED_BYTES: usize = 1 << 20;

/// The send queue of one connection.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    queued: BytesMut,
    /// Bytes that were handed to the driver and that the socket has not accepted yet.
    in_flight: usize,
    /// Frames queued since the window last had room.
    overflow: usize,
}

impl Outbox {
    /// Queues a frame even if the window is full, which counts towards a stall.
    pub(super) fn push(&mut self, frame: &Frame) {
        if self.has_room() {
            self.overflow = 0;
        } else {
            self.overflow += 1;
        }
        frame.encode(&mut self.queued);
    }

    /// Queues all entries after `previous` for a candidate. The backlog's size bounds them.
    pub(super) fn push_catch_up(&mut self, now: Time, log: &Log, mut previous: Position) {
        if self.has_room()
            && let Some(entries) = log.entries_after(previous)
        {
            for entry in entries {
                Frame::CatchUp(Append::new(now, previous, entry)).encode(&mut self.queued);
                previous = entry.1.position;
            }
        }
    }

    pub(super) fn unsent(&self) -> usize {
        self.queued.len() + self.in_flight
    }

    pub(super) fn has_room(&self) -> bool {
        self.unsent() < WINDOW
    }

    /// Returns whether the peer has stopped reading. One large entry or chunk does not count.
    pub(super) fn is_stalled(&self) -> bool {
        self.overflow > MAX_OVERFLOW
    }

    /// Takes the queued bytes, which count as unsent until [`sent`](Self::sent) reports them.
    pub(super) fn take(&mut self) -> Option<Bytes> {
        if self.queued.is_empty() {
            return None;
        }

        self.in_flight += self.queued.len();
        Some(buffer::take(&mut self.queued, RETAINED_BYTES))
    }

    /// Records that the socket has accepted `len` more bytes.
    pub(super) fn sent(&mut self, len: usize) {
        self.in_flight = self.in_flight.saturating_sub(len);
    }
}
