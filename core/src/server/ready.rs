//! Records which event sources were woken, so that one task can serve many sockets without
//! polling them all. `FuturesUnordered` uses the same technique.

use fairlock_engine::SocketId;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadySource {
    /// The listener, the timer, the disk threads, the Raft thread or a command.
    Control,
    Socket(SocketId),
}

/// The woken sources, in order. Each appears at most once.
#[derive(Clone, Default)]
pub(super) struct ReadyQueue(Arc<Mutex<ReadyList>>);

#[derive(Default)]
struct ReadyList {
    sources: Vec<ReadySource>,
    /// The task that is waiting for a source.
    task: Option<Waker>,
}

impl ReadyQueue {
    /// Adds a source, which starts out ready.
    pub(super) fn register(&self, source: ReadySource) -> ReadyHandle {
        let entry = Arc::new(SourceWaker {
            source,
            queued: AtomicBool::new(false),
            queue: self.clone(),
        });
        entry.wake_by_ref();

        ReadyHandle {
            waker: entry.clone().into(),
            entry,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lock().sources.is_empty()
    }

    /// Moves the woken sources to `sources`. None of them is queued again before its
    /// [`ReadyHandle::rearm`].
    pub(super) fn drain_into(&self, sources: &mut Vec<ReadySource>) {
        sources.append(&mut self.lock().sources);
    }

    /// Waits until a source is ready.
    pub(super) async fn wait(&self) {
        poll_fn(|cx| {
            let mut state = self.lock();
            if !state.sources.is_empty() {
                return Poll::Ready(());
            }
            state.task = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    fn lock(&self) -> MutexGuard<'_, ReadyList> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The waker of one source.
#[derive(Clone)]
pub(super) struct ReadyHandle {
    entry: Arc<SourceWaker>,
    waker: Waker,
}

impl ReadyHandle {
    pub(super) fn context(&self) -> Context<'_> {
        Context::from_waker(&self.waker)
    }

    /// Lets a dequeued source be queued again. Call it before polling the source, so that a wakeup
    /// during the poll is not lost.
    pub(super) fn rearm(&self) {
        // Unlike a store, a swap synchronizes with a waker that found the flag already set. The
        // poll therefore sees the event that caused that wakeup.
        self.entry.queued.swap(false, Ordering::AcqRel);
    }

    pub(super) fn wake(&self) {
        self.waker.wake_by_ref();
    }
}

struct SourceWaker {
    source: ReadySource,
    /// Whether the source has been queued since it was last rearmed.
    queued: AtomicBool,
    queue: ReadyQueue,
}

impl Wake for SourceWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.queued.swap(true, Ordering::AcqRel) {
            return;
        }

        let mut state = self.queue.lock();
        state.sources.push(self.source);
        let task = state.task.take();
        drop(state);

        if let Some(task) = task {
            task.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queues_once_until_rearmed() {
        let queue = ReadyQueue::default();
        let mut sources = Vec::new();
        let registration = queue.register(ReadySource::Control);

        // A new source is already queued, so this adds no second entry.
        registration.wake();
        queue.drain_into(&mut sources);
        assert_eq!(sources, [ReadySource::Control]);

        // Draining does not rearm the source.
        registration.wake();
        assert!(queue.is_empty());

        registration.rearm();
        registration.wake();
        assert!(!queue.is_empty());
    }
}
