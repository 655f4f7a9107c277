//! A single operation, which can be awaited, blocked on or given a callback.
//!
//! All three ways start the operation with [`Call::submit_inline`]. They differ in where the result
//! goes: [`Call::submit`] queues it for the callback thread, [`CallFuture`] receives it through a
//! channel, and [`Block`] polls that future on the current thread.

use super::delivery::Delivery;
use super::handle::{Handle, LockHandle};
use super::runtime::{block, block_on};
use super::span::AcquireSpan;
use crate::sys::fork;
use crate::worker::COMPLETIONS;
use fairlock_session::{CallId, CallOutcome, Command, Error, ErrorExt};
use futures_channel::oneshot;
use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

/// An operation that has not started yet. Await it, or [`submit`](Self::submit) it with a callback.
///
/// The future works with any executor. Dropping it cancels the operation, except that a release
/// that has started continues in the background.
#[must_use = "a call does nothing unless it is awaited or submitted"]
pub struct Call<T> {
    /// The session and the command to submit to it. An error, such as an invalid argument, is kept
    /// here and becomes the result when the call starts.
    request: Result<(Arc<Handle>, Command), Error>,
    /// The lock that the call applies to. This reference keeps the lock from being released while
    /// the call is pending, even if the application drops its `Lock`.
    lock: Option<Arc<LockHandle>>,
    convert: Convert<T>,
    /// Disposes of a result that arrives too late for a cancelled future. An acquire uses this to
    /// undo its grant.
    discard: fn(T),
    span: Option<Box<AcquireSpan<T>>>,
}

/// Turns the session's outcome into a call's result. Boxing a closure that captures nothing needs
/// no allocation.
pub(super) type Convert<T> = Box<dyn FnOnce(CallOutcome, &Arc<Handle>) -> Result<T, Error> + Send>;

impl<T: Send + 'static> Call<T> {
    pub(super) fn new(
        handle: Result<Arc<Handle>, Error>,
        command: Result<Command, Error>,
        convert: impl FnOnce(CallOutcome, &Arc<Handle>) -> T + Send + 'static,
    ) -> Self {
        let convert: Convert<T> = Box::new(|outcome, handle| Ok(convert(outcome, handle)));
        Self::fallible(handle, command, convert)
    }

    /// Like `new`, for a conversion that can fail.
    pub(super) fn fallible(
        handle: Result<Arc<Handle>, Error>,
        command: Result<Command, Error>,
        convert: Convert<T>,
    ) -> Self {
        Self {
            request: command.and_then(|command| Ok((handle?, command))),
            lock: None,
            convert,
            discard: drop,
            span: None,
        }
    }

    pub(super) fn with_lock(mut self, lock: Arc<LockHandle>) -> Self {
        self.lock = Some(lock);
        self
    }

    pub(super) fn with_discard(mut self, discard: fn(T)) -> Self {
        self.discard = discard;
        self
    }

    pub(super) fn with_span(mut self, span: Option<Box<AcquireSpan<T>>>) -> Self {
        self.span = span;
        self
    }

    /// Starts the operation and passes its result to `callback`, exactly once.
    ///
    /// All completion callbacks of a process run one at a time on a dedicated thread, possibly
    /// before `submit` returns. A callback may block, and may make blocking calls; that delays only
    /// other completion callbacks. If it forks, the child exits when the callback returns.
    ///
    /// ```
    /// # fn example(client: fairlock::Client) {
    /// client.inspect("job").submit(|state| println!("{state:?}"));
    /// # }
    /// ```
    pub fn submit(
        mut self,
        callback: impl FnOnce(Result<T, Error>) + Send + 'static,
    ) -> CancelHandle {
        let span = self.span.take();
        let complete = move |result| {
            if let Some(mut span) = span {
                span.end(&result);
            }
            callback(result);
        };

        self.submit_inline(|result| COMPLETIONS.push(|| complete(result)))
    }

    /// Like `submit`, but saves a thread switch for a callback that only enqueues the result.
    ///
    /// `complete` runs on the I/O thread or on any thread that is calling this client, so it must
    /// neither block nor run application code. A `tracing` subscriber is application code, so the
    /// result is not recorded in the call's span.
    #[doc(hidden)]
    pub fn submit_inline(
        self,
        complete: impl FnOnce(Result<T, Error>) + Send + 'static,
    ) -> CancelHandle {
        self.start(None, |result, _| complete(result))
    }

    /// Like `submit_inline`, for a completion queue. A result that contains a new lock comes with
    /// its [`Delivery`].
    pub(super) fn submit_for_delivery(
        self,
        complete: impl FnOnce(Result<T, Error>, Option<Arc<Delivery>>) + Send + 'static,
    ) -> CancelHandle {
        let acquires = matches!(&self.request, Ok((_, command)) if command.acquires());
        let delivery = acquires.then(|| Arc::new(Delivery::new()));
        self.start(delivery, complete)
    }

    /// Starts the operation. `complete` receives `delivery` only if a lock is granted.
    fn start(
        self,
        delivery: Option<Arc<Delivery>>,
        complete: impl FnOnce(Result<T, Error>, Option<Arc<Delivery>>) + Send + 'static,
    ) -> CancelHandle {
        match self.request {
            Err(error) => complete(Err(error), None),
            Ok((handle, _)) if handle.is_inherited() => complete(Err(Error::forked()), None),
            Ok((handle, command)) => {
                // The closure owns the handle and the lock, which keeps both alive until the call
                // completes.
                let owner = handle.clone();
                let convert = move |result: Result<CallOutcome, Error>| {
                    let result = result.and_then(|outcome| (self.convert)(outcome, &owner));
                    let key = self.lock.as_ref().map(|lock| &lock.key);
                    result.map_err(|error| error.or_key(key))
                };

                let shared_delivery = delivery.clone();
                let completion = Box::new(|result| {
                    let is_grant = matches!(result, Ok(CallOutcome::Acquired { .. }));
                    complete(convert(result), delivery.filter(|_| is_grant));
                });

                let call = handle.submit(command, completion, shared_delivery);
                return CancelHandle(call.map(|call| (Arc::downgrade(&handle), call)));
            }
        }

        // The call has failed without starting, so there is nothing to cancel.
        CancelHandle(None)
    }
}

impl<T> fmt::Debug for Call<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let command = self.request.as_ref().map(|(_, command)| command);
        f.debug_tuple("Call").field(&command).finish()
    }
}

impl<T: Send + 'static> IntoFuture for Call<T> {
    type Output = Result<T, Error>;
    type IntoFuture = CallFuture<T>;

    fn into_future(mut self) -> CallFuture<T> {
        let (sender, receiver) = oneshot::channel();
        CallFuture {
            discard: self.discard,
            span: self.span.take(),
            unstarted: Some((self, sender)),
            receiver,
            cancel: CancelHandle(None),
            fork_generation: fork::generation(),
        }
    }
}

/// Cancels a [submitted](Call::submit) operation. Dropping the handle has no effect.
#[derive(Debug)]
pub struct CancelHandle(Option<(Weak<Handle>, CallId)>);

impl CancelHandle {
    /// Cancels the operation, unless it has already completed.
    ///
    /// The callback receives [`Cancelled`](crate::ErrorKind::Cancelled).
    /// An acquire leaves the server's queue, and a release continues in the background.
    pub fn cancel(&self) {
        if let Some((handle, call)) = &self.0
            && let Some(handle) = handle.upgrade()
        {
            handle.cancel(*call);
        }
    }
}

type ResultSender<T> = oneshot::Sender<Result<T, Error>>;

/// The future of a [`Call`]. The first poll starts the operation, and dropping cancels it.
#[derive(Debug)]
#[must_use = "futures do nothing unless polled"]
pub struct CallFuture<T> {
    /// Taken when the operation starts.
    unstarted: Option<(Call<T>, ResultSender<T>)>,
    /// Receives the result from the thread that completes the call.
    receiver: oneshot::Receiver<Result<T, Error>>,
    /// Cancels the operation. It is empty before the start, and once the result has been received.
    cancel: CancelHandle,
    discard: fn(T),
    span: Option<Box<AcquireSpan<T>>>,
    /// The [`fork::generation`] in which the future was created. The result never arrives in a
    /// forked child, so polling there fails instead of hanging.
    fork_generation: u32,
}

impl<T: Send + 'static> CallFuture<T> {
    /// Starts the operation without waiting for the first poll, and returns a handle with which
    /// another thread can cancel it.
    #[doc(hidden)]
    pub fn start(&mut self) -> CancelHandle {
        self.ensure_started();
        CancelHandle(self.cancel.0.clone())
    }

    fn ensure_started(&mut self) {
        if let Some((call, sender)) = self.unstarted.take() {
            let discard = self.discard;
            self.cancel = call.submit_inline(move |result| {
                // If the future has been dropped, the send fails and returns the result. The caller
                // will never see it, so dispose of it here.
                if let Err(Ok(unwanted)) = sender.send(result) {
                    discard(unwanted);
                }
            });
        }
    }
}

impl<T: Send + 'static> Future for CallFuture<T> {
    type Output = Result<T, Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.ensure_started();
        if self.fork_generation != fork::generation() {
            return Poll::Ready(Err(Error::forked()));
        }

        let result = ready!(Pin::new(&mut self.receiver).poll(cx));
        self.cancel = CancelHandle(None);

        let result = result.unwrap_or_else(|_| Err(Error::closed()));
        if let Some(span) = &mut self.span {
            span.end(&result);
        }
        Poll::Ready(result)
    }
}

impl<T> Drop for CallFuture<T> {
    fn drop(&mut self) {
        self.cancel.cancel();

        // The operation may have completed before the cancellation. Closing the channel makes the
        // sender discard a result that it has not sent yet. A result that is already in the channel
        // must be discarded here.
        self.receiver.close();
        if let Ok(Some(Ok(unwanted))) = self.receiver.try_recv() {
            (self.discard)(unwanted);
        }
    }
}

/// Runs a call on the current thread. This underlies the blocking client and the bindings.
pub trait Block<T: Send + 'static>: IntoFuture<IntoFuture = CallFuture<T>> + Sized {
    /// Blocks until the call completes.
    fn block(self) -> Result<T, Error> {
        block(self.into_future())
    }

    /// Like `block`, but calls `should_continue` every `interval` and cancels if it returns false.
    fn block_interruptible(
        self,
        interval: Duration,
        mut should_continue: impl FnMut() -> bool,
    ) -> Result<T, Error> {
        block_on(self.into_future(), |parker| {
            parker.park_timeout(interval) || should_continue()
        })
    }
}

impl<T: Send + 'static, F: IntoFuture<IntoFuture = CallFuture<T>>> Block<T> for F {}
