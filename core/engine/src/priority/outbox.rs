//! The queue of encoded frames for one peer.

use super::frame::{Append, Frame};
use crate::buffer;
use crate::log::{Log, Position};
use crate::time::Time;
use bytes::{Bytes, BytesMut};

/// Entries and merge parts are queued only while fewer bytes than this are unsent.
const WINDOW: usize = 4 << 20;

/// Control frames, such as heartbeats, are queued even if the window is full. After more than this
/// many in a row, the connection counts as stalled.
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
    /// Queues a frame. If the window is full, the frame is still queued, but counts towards
    /// [`MAX_OVERFLOW`].
    pub(super) fn push(&mut self, frame: &Frame) {
        if self.has_room() {
            self.overflow = 0;
        } else {
            self.overflow += 1;
        }
        frame.encode(&mut self.queued);
    }

    /// Queues all entries after `previous` for a candidate, or none if the window is full or
    /// `previous` is not in the backlog.
    ///
    /// The entries may overfill the window, by at most the backlog's size. They do not count
    /// towards [`MAX_OVERFLOW`].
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

    /// Returns whether the peer has stopped reading. This counts frames rather than bytes, so that
    /// one large entry or snapshot chunk does not look like a stall.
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
