//! The builder for acquiring a lock.

use super::call::{Call, CallFuture, CancelHandle, Convert};
use super::callback::{self, LostCallback};
use super::handle::Handle;
use super::lock::Lock;
use super::span::AcquireSpan;
use fairlock_protocol::Token;
use fairlock_session::{AcquireOptions, CallOutcome, Error, LostReason, Target};
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The builder returned by [`Client::acquire`](crate::Client::acquire). Set options, then await it.
///
/// Durations are rounded up to whole milliseconds. An acquire other than a campaign has a `tracing`
/// span named `fairlock.acquire`, at the info level. See `docs/tracing.md`.
#[must_use = "the lock is not requested until this is awaited or submitted"]
pub struct Acquire<T = Lock> {
    handle: Result<Arc<Handle>, Error>,
    target: Result<Target, Error>,
    /// The options as the caller set them. They are validated when the call is created.
    options: AcquireOptions,
    /// The session expects a duration, so this is converted to the remaining time and stored in
    /// `options` when the call is created.
    deadline: Option<Instant>,
    on_lost: Option<LostCallback>,
    convert: Convert<T>,
    /// Disposes of the result of a cancelled call.
    discard: fn(T),
    /// Returns the token in the result, for the span.
    token: fn(&T) -> Option<Token>,
}

/// The builder returned by [`Client::try_acquire`](crate::Client::try_acquire).
pub type TryAcquire = Acquire<Option<Lock>>;

impl TryAcquire {
    /// Creates a builder whose call returns `None` instead of waiting.
    pub(super) fn nonblocking(
        handle: Result<Arc<Handle>, Error>,
        target: Result<Target, Error>,
    ) -> Self {
        let convert: Convert<_> = Box::new(|outcome, handle| Ok(to_lock(outcome, handle).ok()));
        let discard = |lock: Option<Lock>| lock.iter().for_each(Lock::discard);
        let token = |lock: &Option<Lock>| lock.as_ref().map(Lock::token);

        let mut acquire = Self::new(handle, target, convert, discard, token);
        acquire.options.is_try = true;
        acquire
    }
}

impl Acquire<Lock> {
    /// Creates a builder whose call returns a lock or fails.
    pub(super) fn waiting(
        handle: Result<Arc<Handle>, Error>,
        target: Result<Target, Error>,
    ) -> Self {
        let token = |lock: &Lock| Some(lock.token());
        Self::new(
            handle,
            target,
            Box::new(to_lock),
            |lock| lock.discard(),
            token,
        )
    }

    /// Sets how long to wait for the lock, including reconnects and retries.
    ///
    /// **Zero, the default, waits without limit**, as does [`Duration::MAX`]. For a time budget that
    /// may run out, use [`deadline`](Self::deadline). To avoid waiting, use
    /// [`Client::try_acquire`](crate::Client::try_acquire).
    pub fn wait(mut self, wait: Duration) -> Self {
        self.options.wait = Some(wait);
        self
    }

    /// Waits for the lock until `deadline`. Setting a [`wait`](Self::wait) as well is an error.
    ///
    /// If the deadline has passed, the call makes one attempt, and fails with
    /// [`WaitTimeout`](crate::ErrorKind::WaitTimeout) if the key is held.
    pub fn deadline(mut self, deadline: Instant) -> Self {
        self.deadline = Some(deadline);
        self
    }

    /// Acquires the lock, runs `body` to completion and releases the lock.
    ///
    /// Dropping the future releases the lock. See "Scopes" under "Clients" in `docs/semantics.md`.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::acquire`](crate::Client::acquire), the error of `body`, or else
    /// [`LockLost`](crate::ErrorKind::LockLost) if the lock was lost before `body` finished. `body`
    /// does not start if the lock is lost by the time that this future is polled.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn write_report(_: fairlock::Token) -> Result<(), fairlock::Error> { Ok(()) }
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// client.acquire("report").run(async |lock| write_report(lock.token()).await).await?;
    /// # Ok(()) }
    /// ```
    pub async fn run<R, E: From<Error>>(
        self,
        body: impl AsyncFnOnce(&Lock) -> Result<R, E>,
    ) -> Result<R, E> {
        let lock = self.await?;
        // The lock can be lost between its grant and the next poll of this future. No work has
        // started, so discard the grant, which also ends its minimum hold.
        if let Err(error) = lock.check() {
            lock.discard();
            return Err(error.into());
        }

        let result = body(&lock).await;
        let finished = lock.finish().await;

        // The body's error takes precedence over a loss.
        let value = result?;
        finished?;
        Ok(value)
    }
}

impl<T: Send + 'static> Acquire<T> {
    fn new(
        handle: Result<Arc<Handle>, Error>,
        target: Result<Target, Error>,
        convert: Convert<T>,
        discard: fn(T),
        token: fn(&T) -> Option<Token>,
    ) -> Self {
        Self {
            options: AcquireOptions {
                log: handle.as_ref().is_ok_and(|handle| handle.logs_locks()),
                ..AcquireOptions::default()
            },
            handle,
            target,
            deadline: None,
            on_lost: None,
            convert,
            discard,
            token,
        }
    }

    /// Requests a shared (read) lock, which can be held together with other shared locks.
    ///
    /// Readers and writers wait in one FIFO queue, so a reader never overtakes a waiting writer. A
    /// shared lock cannot be upgraded. See "Shared locks and semaphores" in `docs/semantics.md`.
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// let reader = client.acquire("document").shared().await?;
    /// # Ok(()) }
    /// ```
    pub fn shared(mut self) -> Self {
        self.options.shared = true;
        self
    }

    /// Requests a permit of a semaphore that has `limit` of them (at least 1).
    ///
    /// The request waits until the permits in use, plus its own, fit this limit. Other requests can
    /// have other limits. While the key is in use as a lock, the request is
    /// [refused](crate::ErrorKind::Refused) with the code `conflict`. Permits are held
    /// concurrently, so their tokens cannot fence a single resource.
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// let permit = client.acquire("gpu").limit(4).await?;
    /// # Ok(()) }
    /// ```
    pub fn limit(mut self, limit: u32) -> Self {
        self.options.limit = Some(limit);
        self
    }

    /// Takes `weight` permits in one grant, instead of one. A lock set takes that many of each key.
    ///
    /// The permits are granted, renewed and released together. Lighter requests do not overtake
    /// this one. The call fails with [`InvalidArgument`](crate::ErrorKind::InvalidArgument) unless
    /// `weight` is from 1 to the [`limit`](Self::limit). See "Shared locks and semaphores" in
    /// `docs/semantics.md`.
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// let two_gpus = client.acquire("gpu").limit(4).weight(2).await?;
    /// # Ok(()) }
    /// ```
    pub fn weight(mut self, weight: u32) -> Self {
        self.options.weight = Some(weight);
        self
    }

    /// Publishes up to 512 bytes with the grant, such as its owner or a note.
    ///
    /// [`inspect`](crate::Client::inspect) and the listings show it. Empty, the default, means none.
    pub fn value(mut self, value: impl AsRef<[u8]>) -> Self {
        self.options.value = value.as_ref().to_vec();
        self
    }

    /// Sets how long the lock lasts. **Setting a lease turns automatic renewal off**, unless
    /// [`keep_alive`](Self::keep_alive) is set.
    ///
    /// By default, the lease is 30 s and is renewed until the lock is released. The range is 1 ms
    /// to the server's `max_lease`. If this process dies, other clients wait until the lease
    /// expires, unless [`release_after_disconnect`](Self::release_after_disconnect) is set. See
    /// "Leases" in `docs/semantics.md`.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.options.lease = Some(lease);
        self
    }

    /// Renews the lock in the background every `lease / 3`, even with a [`lease`](Self::lease).
    ///
    /// Renewals continue while the caller's thread is busy. The lease must be at least 1 s.
    pub fn keep_alive(mut self) -> Self {
        self.options.keep_alive = Some(true);
        self
    }

    /// Replaces the options with those that a binding has collected. `is_try` and `log` stay set if
    /// they already are.
    #[doc(hidden)]
    pub fn options(mut self, options: AcquireOptions) -> Self {
        self.options = AcquireOptions {
            is_try: self.options.is_try || options.is_try,
            log: self.options.log || options.log,
            ..options
        };
        self
    }

    /// Keeps the key locked for at least this long after the grant, even if the lock is released or
    /// expires sooner. Releasing does not wait.
    ///
    /// This makes a scheduled job run once although the hosts' clocks differ. The range is zero, the
    /// default, to the server's `max_lease`.
    pub fn min_hold(mut self, min_hold: Duration) -> Self {
        self.options.min_hold = min_hold;
        self
    }

    /// Lets the server end the grant once this client has been disconnected for `delay`, so that a
    /// killed process does not block its key for a whole lease. The range is 1 ms to 1 year, and
    /// the option is off by default.
    ///
    /// After a connection breaks, the lock is lost unless a server confirms it within seven eighths
    /// of `delay`, so choose more than a failover takes. [`min_hold`](Self::min_hold) still
    /// applies, and [`Lock::detach`] turns the option off. A proxy that closes only the server's
    /// side of a connection can cause two holders. See "Disconnected holders" in
    /// `docs/semantics.md`.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// let request = client.acquire("job");
    /// let lock = request.release_after_disconnect(Duration::from_secs(3)).await?;
    /// # Ok(()) }
    /// ```
    pub fn release_after_disconnect(mut self, delay: Duration) -> Self {
        self.options.release_after_disconnect = Some(delay);
        self
    }

    /// Stops renewing this long after the grant, so that a hung task cannot hold the lock forever.
    ///
    /// With a [`lease`](Self::lease), this requires [`keep_alive`](Self::keep_alive). By default
    /// there is no limit.
    pub fn max_hold(mut self, max_hold: Duration) -> Self {
        self.options.max_hold = Some(max_hold);
        self
    }

    /// Registers `callback` with [`Lock::on_lost`] as soon as the lock is granted.
    pub fn on_lost(mut self, callback: impl FnOnce(LostReason) + Send + 'static) -> Self {
        self.on_lost = Some(callback::on_lost(callback));
        self
    }

    /// Requests the lock and passes the result to `callback`. See [`Call::submit`].
    pub fn submit(self, callback: impl FnOnce(Result<T, Error>) + Send + 'static) -> CancelHandle {
        Call::from(self).submit(callback)
    }
}

impl<T: Send + 'static> From<Acquire<T>> for Call<T> {
    fn from(acquire: Acquire<T>) -> Self {
        let Acquire {
            handle,
            target,
            mut options,
            deadline,
            on_lost,
            convert,
            discard,
            token,
        } = acquire;

        if let Some(deadline) = deadline {
            options.deadline = Some(deadline.saturating_duration_since(Instant::now()));
        }

        let span = match (&handle, &target) {
            (Ok(handle), Ok(target)) => {
                AcquireSpan::start(target, handle.namespace_len(), &options, token)
            }
            _ => None,
        };

        let command = target.and_then(|target| options.command(target));
        // Register the loss listener as part of the conversion, before the caller receives the
        // lock.
        let convert: Convert<T> = match on_lost {
            None => convert,
            Some(on_lost) => Box::new(|outcome, handle| {
                if let CallOutcome::Acquired { lock, .. } = outcome {
                    handle.on_lost(lock, on_lost);
                }
                convert(outcome, handle)
            }),
        };

        Call::fallible(handle, command, convert)
            .with_discard(discard)
            .with_span(span)
    }
}

/// Converts the outcome of an acquire to a lock. Fails if the key was held and the call did not
/// wait.
fn to_lock(outcome: CallOutcome, handle: &Arc<Handle>) -> Result<Lock, Error> {
    match outcome {
        CallOutcome::Acquired {
            lock,
            key,
            token,
            others,
        } => Ok(Lock::new(handle.clone(), lock, key, token, others)),
        CallOutcome::NotAcquired(error) => Err(error),
        other => unreachable!("acquire returned {other:?}"),
    }
}

impl<T: Send + 'static> IntoFuture for Acquire<T> {
    type Output = Result<T, Error>;
    type IntoFuture = CallFuture<T>;

    fn into_future(self) -> CallFuture<T> {
        Call::from(self).into_future()
    }
}

impl<T> fmt::Debug for Acquire<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Acquire")
            .field("target", &self.target)
            .field("options", &self.options)
            .field("deadline", &self.deadline)
            .finish_non_exhaustive()
    }
}

/// The builder returned by [`Client::attach`](crate::Client::attach). Set options, then await it.
#[derive(Debug)]
#[must_use = "the lock is not attached until this is awaited or submitted"]
pub struct Attach(Acquire);

impl Attach {
    pub(super) fn new(acquire: Acquire) -> Self {
        Self(acquire)
    }

    /// Sets the new lease. See [`Acquire::lease`].
    pub fn lease(self, lease: Duration) -> Self {
        Self(self.0.lease(lease))
    }

    /// Renews the lock even if a lease is set. See [`Acquire::keep_alive`].
    pub fn keep_alive(self) -> Self {
        Self(self.0.keep_alive())
    }

    /// Stops renewing this long after attaching. See [`Acquire::max_hold`].
    pub fn max_hold(self, max_hold: Duration) -> Self {
        Self(self.0.max_hold(max_hold))
    }

    /// Registers `callback` with [`Lock::on_lost`] as soon as the lock is attached.
    pub fn on_lost(self, callback: impl FnOnce(LostReason) + Send + 'static) -> Self {
        Self(self.0.on_lost(callback))
    }

    /// Attaches the lock, runs `body` to completion and releases the lock.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::attach`](crate::Client::attach) and of [`Acquire::run`].
    pub async fn run<R, E: From<Error>>(
        self,
        body: impl AsyncFnOnce(&Lock) -> Result<R, E>,
    ) -> Result<R, E> {
        self.0.run(body).await
    }

    /// Attaches the lock and passes the result to `callback`. See [`Call::submit`].
    pub fn submit(
        self,
        callback: impl FnOnce(Result<Lock, Error>) + Send + 'static,
    ) -> CancelHandle {
        Call::from(self).submit(callback)
    }

    /// Returns the underlying builder, so that a binding can set options as for an acquire. An
    /// option that an attach does not support makes the call fail.
    #[doc(hidden)]
    pub fn into_acquire(self) -> Acquire {
        self.0
    }
}

impl From<Attach> for Call<Lock> {
    fn from(attach: Attach) -> Self {
        attach.0.into()
    }
}

impl IntoFuture for Attach {
    type Output = Result<Lock, Error>;
    type IntoFuture = CallFuture<Lock>;

    fn into_future(self) -> CallFuture<Lock> {
        Call::from(self).into_future()
    }
}
