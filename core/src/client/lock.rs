//! A held lock.

use super::call::Call;
use super::handle::Handle;
use super::session::{Command, LockId, LockStatus, Outcome};
use super::validate;
use crate::error::{Error, LostReason};
use crate::protocol::{Key, Token};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// A held lock. It is not tied to a thread, task or connection.
///
/// Dropping it releases the lock without blocking. Use [`release`](Self::release) to wait for the
/// server's confirmation.
///
/// A lock can be lost. The client reports lease expiry when an eighth of the lease remains, and so
/// before the key is granted again, unless this process is paused. After a forced release, lost
/// server state or split brain, another client may hold the lock before you are notified. Protect
/// the resource with the fencing [`token`](Self::token). See "Leases" and "Failures" in
/// `docs/semantics.md`.
#[must_use = "the lock is released when this is dropped"]
pub struct Lock {
    guard: Arc<ReleaseOnDrop>,
    key: Vec<u8>,
    token: Token,
}

/// Shared by a [`Lock`] and its calls, which may outlive it.
struct ReleaseOnDrop {
    handle: Arc<Handle>,
    id: LockId,
}

impl Drop for ReleaseOnDrop {
    fn drop(&mut self) {
        self.handle.drop_lock(self.id);
    }
}

impl Lock {
    pub(super) fn new(handle: Arc<Handle>, id: LockId, key: &Key, token: Token) -> Self {
        Self {
            guard: Arc::new(ReleaseOnDrop { handle, id }),
            key: key.decode(),
            token,
        }
    }

    /// Returns the locked key.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// Returns the fencing token. See [`Fence`](crate::Fence) for how to use it.
    #[must_use]
    pub fn token(&self) -> Token {
        self.token
    }

    /// Returns the length of the lease: the one acquired, or the last one that extended the lock.
    #[must_use]
    pub fn lease(&self) -> Duration {
        self.status().lease
    }

    /// Returns a lower bound on the time until the lease expires, or zero if the lock is not held.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.status().remaining
    }

    /// Returns whether the lock is held, without contacting the server. False in a forked child.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.status().held
    }

    /// Returns why the lock was lost, or `None` if it is held or was released.
    #[must_use]
    pub fn lost_reason(&self) -> Option<LostReason> {
        self.status().lost
    }

    /// Renews the lease for its full length.
    ///
    /// The request is retried until it is confirmed or the lock is lost. A cancelled renewal may
    /// still take effect on the server.
    ///
    /// # Errors
    ///
    /// [`LockLost`](crate::ErrorKind::LockLost) if the lock was lost,
    /// [`Closed`](crate::ErrorKind::Closed) if the client is closed, or
    /// [`Forked`](crate::ErrorKind::Forked) in a forked child.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(lock: fairlock::Lock) -> Result<(), fairlock::Error> {
    /// for batch in 0..10 {
    ///     println!("processing batch {batch}");
    ///     lock.renew().await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn renew(&self) -> Call<()> {
        let lock = self.guard.id;
        self.call(Ok(Command::RenewLock { lock, lease: None }), drop)
    }

    /// Renews the lock so that it expires no earlier than `lease` from now. Never shortens it.
    ///
    /// # Errors
    ///
    /// The errors of [`renew`](Self::renew), or
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if `lease` is out of range.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(lock: fairlock::Lock) -> Result<(), fairlock::Error> {
    /// lock.renew_for(std::time::Duration::from_secs(300)).await?;
    /// # Ok(()) }
    /// ```
    pub fn renew_for(&self, lease: Duration) -> Call<()> {
        let command = validate::duration("lease", lease).map(|lease| Command::RenewLock {
            lock: self.guard.id,
            lease: Some(lease),
        });
        self.call(command, drop)
    }

    /// Releases the lock. Returns false if it had already been lost.
    ///
    /// The request is retried every 200 ms for 5 s, even if the call is cancelled. Releasing again
    /// returns the same result.
    ///
    /// # Errors
    ///
    /// [`ReleaseUnconfirmed`](crate::ErrorKind::ReleaseUnconfirmed) if no server replied, or
    /// [`Forked`](crate::ErrorKind::Forked) in a forked child.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(lock: fairlock::Lock) -> Result<(), fairlock::Error> {
    /// if !lock.release().await? {
    ///     eprintln!("the lock was lost before the work finished");
    /// }
    /// # Ok(()) }
    /// ```
    pub fn release(&self) -> Call<bool> {
        let lock = self.guard.id;
        self.call(Ok(Command::ReleaseLock { lock }), |outcome| {
            matches!(outcome, Outcome::Confirmed)
        })
    }

    /// Waits until the lock is lost and returns the reason, or `None` if it is released instead.
    ///
    /// This method is cancel safe.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn work() {}
    /// # async fn example(lock: fairlock::Lock) {
    /// tokio::select! {
    ///     () = work() => {}
    ///     Some(reason) = lock.lost() => eprintln!("lock lost: {reason}"),
    /// }
    /// # }
    /// ```
    pub async fn lost(&self) -> Option<LostReason> {
        if let Some(mut ended) = self.guard.handle.watch_lock(self.guard.id) {
            let _ = ended.changed().await;
        }
        self.lost_reason()
    }

    /// Calls `callback` once when the lock is lost, or immediately if it already is.
    ///
    /// The callback is dropped if the lock is released first. The rules of [`Call::submit`] apply
    /// to it; in particular, it must not block. As an exception, if the lock is already lost, the
    /// callback runs before this method returns, even inside another callback.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example(lock: fairlock::Lock) {
    /// lock.on_lost(|reason| eprintln!("lock lost: {reason}"));
    /// # }
    /// ```
    pub fn on_lost(&self, callback: impl FnOnce(LostReason) + Send + 'static) {
        self.guard.handle.on_lost(self.guard.id, Box::new(callback));
    }

    /// Stops renewing the lock and returns its token, without releasing it.
    ///
    /// The key stays locked until the lease expires or the token is passed to
    /// [`Client::release`](crate::Client::release).
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// let token = client.acquire("job").await?.detach();
    /// client.release("job", token).await?;
    /// # Ok(()) }
    /// ```
    pub fn detach(self) -> Token {
        self.guard.handle.detach_lock(self.guard.id);
        self.token
    }

    fn status(&self) -> LockStatus {
        self.guard.handle.lock_status(self.guard.id)
    }

    fn call<T: Send + 'static>(
        &self,
        command: Result<Command, Error>,
        convert: fn(Outcome) -> T,
    ) -> Call<T> {
        let guard = self.guard.clone();
        Call::new(Ok(guard.handle.clone()), command, move |outcome, _| {
            drop(guard);
            convert(outcome)
        })
    }
}

impl fmt::Debug for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lock")
            .field("key", &String::from_utf8_lossy(&self.key))
            .field("token", &self.token)
            .finish_non_exhaustive()
    }
}
