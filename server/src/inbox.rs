//! Waits for signals and for messages from other threads at once.

use crate::sys::signal::Signal;
use std::sync::mpsc;
use std::time::Duration;

/// A queue of signals and messages for one receiving thread.
///
/// The channel is unbounded, so its producers provide the bound. At most one signal is queued at a
/// time, and each [`Sender`] must send a bounded number of messages.
pub(crate) struct Inbox<T> {
    receiver: mpsc::Receiver<Received<T>>,
    sender: mpsc::Sender<Received<T>>,
    /// The two ends of a channel with one slot, which is full while a signal is queued.
    slot_sender: mpsc::SyncSender<()>,
    slot_receiver: mpsc::Receiver<()>,
}

pub(crate) enum Received<T> {
    Signal(Signal),
    Message(T),
}

/// Sends messages to an [`Inbox`] from another thread.
pub(crate) struct Sender<T>(mpsc::Sender<Received<T>>);

impl<T> Sender<T> {
    pub(crate) fn send(&self, message: T) {
        // The inbox may have been dropped.
        let _ = self.0.send(Received::Message(message));
    }
}

impl<T> Inbox<T> {
    pub(crate) fn new() -> Inbox<T> {
        let (sender, receiver) = mpsc::channel();
        let (slot_sender, slot_receiver) = mpsc::sync_channel(1);
        Inbox {
            receiver,
            sender,
            slot_sender,
            slot_receiver,
        }
    }

    pub(crate) fn sender(&self) -> Sender<T> {
        Sender(self.sender.clone())
    }

    /// Returns a function that queues a signal, blocking until the previous one has been received.
    pub(crate) fn signal_sender(&self) -> impl Fn(Signal) + Clone + use<T> {
        let slot = self.slot_sender.clone();
        let sender = self.sender.clone();
        move |signal| {
            let _ = slot.send(());
            let _ = sender.send(Received::Signal(signal));
        }
    }

    /// Returns the next signal or message, or `None` on timeout.
    pub(crate) fn next(&self, timeout: Option<Duration>) -> Option<Received<T>> {
        let timeout = timeout.unwrap_or(Duration::MAX);
        let received = self.receiver.recv_timeout(timeout).ok()?;
        if matches!(received, Received::Signal(_)) {
            // Free the slot, so that the next signal can be queued.
            let _ = self.slot_receiver.recv();
        }
        Some(received)
    }
}
