//! The builder for acquiring a lock.

use super::call::{Call, CallFuture, CancelHandle};
use super::handle::Handle;
use super::lock::Lock;
use super::session::{AcquireOptions, Command, Outcome};
use super::state::OnLost;
use super::validate;
use crate::error::{Error, LostReason};
use crate::protocol::{Key, Wait};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// The default of [`Acquire::lease`].
pub const DEFAULT_LEASE: Duration = Duration::from_secs(30);

const MIN_KEEP_ALIVE_LEASE: Duration = Duration::from_secs(1);

/// The builder returned by [`Client::acquire`](crate::Client::acquire). Set options, then await it.
///
/// Durations are rounded down to whole milliseconds.
#[must_use = "the lock is not requested until this is awaited or submitted"]
pub struct Acquire<T = Lock> {
    handle: Result<Arc<Handle>, Error>,
    key: Result<Key, Error>,
    lease: Duration,
    wait: Result<Wait, Error>,
    keep_alive: bool,
    max_hold: Option<Duration>,
    on_lost: Option<OnLost>,
    convert: fn(Option<Lock>) -> T,
}

/// The builder returned by [`Client::try_acquire`](crate::Client::try_acquire).
pub type TryAcquire = Acquire<Option<Lock>>;

impl Acquire<Lock> {
    /// Sets how long to wait for the lock, including reconnects and retries.
    ///
    /// **Zero, the default, waits without limit.** To avoid waiting, use
    /// [`Client::try_acquire`](crate::Client::try_acquire).
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = validate::wait(wait);
        self
    }
}

impl<T: Send + 'static> Acquire<T> {
    pub(super) fn new(
        handle: Result<Arc<Handle>, Error>,
        key: &[u8],
        wait: Wait,
        convert: fn(Option<Lock>) -> T,
    ) -> Self {
        Self {
            handle,
            key: validate::key(key),
            lease: DEFAULT_LEASE,
            wait: Ok(wait),
            keep_alive: false,
            max_hold: None,
            on_lost: None,
            convert,
        }
    }

    /// Sets how long the lock lasts unless it is renewed. The default is 30 s.
    ///
    /// The range is 1 ms to the server's `max_lease`. If this process dies, other clients wait
    /// until the lease expires.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.lease = lease;
        self
    }

    /// Renews the lock in the background every `lease / 3`, until it is released.
    ///
    /// Renewals continue while the caller's thread is busy. The lease must be at least 1 s.
    pub fn keep_alive(mut self) -> Self {
        self.keep_alive = true;
        self
    }

    /// Stops renewing this long after the grant, so that a hung task cannot hold the lock forever.
    ///
    /// Requires [`keep_alive`](Self::keep_alive). By default there is no limit.
    pub fn max_hold(mut self, max_hold: Duration) -> Self {
        self.max_hold = Some(max_hold);
        self
    }

    /// Registers `callback` with [`Lock::on_lost`] as soon as the lock is granted.
    pub fn on_lost(mut self, callback: impl FnOnce(LostReason) + Send + 'static) -> Self {
        self.on_lost = Some(Box::new(callback));
        self
    }

    /// Requests the lock and passes the result to `callback`. See [`Call::submit`].
    pub fn submit(self, callback: impl FnOnce(Result<T, Error>) + Send + 'static) -> CancelHandle {
        Call::from(self).submit(callback)
    }

    fn command(&self) -> Result<Command, Error> {
        if self.keep_alive && self.lease < MIN_KEEP_ALIVE_LEASE {
            let expected = "at least 1 s with keep_alive";
            return Err(Error::invalid_duration("lease", self.lease, expected));
        }
        let key = self.key.clone()?;
        let max_hold = self
            .max_hold
            .map(|value| validate::duration("max_hold", value));
        let options = AcquireOptions {
            lease: validate::duration("lease", self.lease)?,
            wait: self.wait.clone()?,
            keep_alive: self.keep_alive,
            max_hold: max_hold.transpose()?,
        };
        if self.max_hold.is_some() && !self.keep_alive {
            return Err(Error::invalid_argument("max_hold requires keep_alive"));
        }
        Ok(Command::Acquire { key, options })
    }
}

impl<T: Send + 'static> From<Acquire<T>> for Call<T> {
    fn from(acquire: Acquire<T>) -> Self {
        let command = acquire.command();
        let Acquire {
            handle,
            on_lost,
            convert,
            ..
        } = acquire;
        Call::new(handle, command, move |outcome, handle| {
            let Outcome::Acquired { lock, key, token } = outcome else {
                return convert(None);
            };
            if let Some(on_lost) = on_lost {
                handle.on_lost(lock, on_lost);
            }
            convert(Some(Lock::new(handle, lock, &key, token)))
        })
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
            .field("key", &self.key)
            .field("lease", &self.lease)
            .field("wait", &self.wait)
            .field("keep_alive", &self.keep_alive)
            .field("max_hold", &self.max_hold)
            .finish_non_exhaustive()
    }
}
