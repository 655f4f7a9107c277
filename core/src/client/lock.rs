//! A held lock.
//!
//! The `#[doc(hidden)]` methods are public only for the language bindings and the command line.

use super::call::Call;
use super::callback;
use super::handle::{Handle, LockHandle};
use fairlock_protocol::{Key, Token};
use fairlock_session::{
    CallOutcome, Command, Error, ErrorExt, FenceSql, LockEnd, LockId, LockStatus, LostReason,
    SqlDialect, validate,
};
use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// A held lock, permit, leadership or [lock set](crate::Client::acquire_all).
///
/// It is not tied to a thread, task or connection.
///
/// Dropping it releases the lock without blocking. Use [`release`](Self::release) to wait for the
/// server's confirmation, or [`Client::close`](crate::Client::close) before the process exits.
///
/// A lock can be lost. The client reports lease expiry when an eighth of the lease remains, and so
/// before the key is granted again, unless this process is paused. After a forced release, lost
/// server state or split brain, another client may hold the lock before you are notified. Protect
/// the resource with the fencing [`token`](Self::token). See "Leases" and "Failures" in
/// `docs/semantics.md`.
///
/// Release or drop a lost lock too, or its key can stay held until the lease expires.
#[must_use = "the lock is released when this is dropped"]
pub struct Lock(Arc<LockHandle>);

impl Lock {
    pub(super) fn new(
        handle: Arc<Handle>,
        id: LockId,
        key: Key,
        token: Token,
        others: Vec<(Key, Token)>,
    ) -> Self {
        Self(Arc::new(LockHandle {
            handle,
            id,
            key,
            token,
            others,
            release_on_drop: AtomicBool::new(true),
        }))
    }

    /// Returns another handle to the same lock.
    #[doc(hidden)]
    pub fn share(&self) -> Self {
        Self(self.0.clone())
    }

    /// Returns the SQL that makes a database reject this grant's transactions once a later holder
    /// has claimed one of its keys. It works with any driver, and does not contact the server.
    ///
    /// See `docs/fencing.md`, and "Fenced transactions" in `docs/semantics.md`.
    ///
    /// ```
    /// # fn example(lock: fairlock::Lock, execute: impl Fn(&str)) -> Result<(), fairlock::Error> {
    /// let fence = lock.fence_sql(fairlock::SqlDialect::PostgreSql)?;
    /// execute(&fence.claim); // Once for each grant.
    /// execute("BEGIN");
    /// execute(&fence.check); // Raises an error if the token is stale.
    /// execute("UPDATE invoices SET paid = true WHERE id = 42");
    /// execute("COMMIT");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the lock is shared, a permit,
    /// released or detached, and [`Forked`](crate::ErrorKind::Forked) in a forked child.
    pub fn fence_sql(&self, dialect: SqlDialect) -> Result<FenceSql, Error> {
        let sql = self.0.handle.fence_sql(self.0.id, dialect);
        sql.map_err(|error| error.with_key(self.key_bytes()))
    }

    /// Interprets the error of a [`fence_sql`](Self::fence_sql) statement. `message` contains the
    /// database's SQLSTATE and error text.
    ///
    /// Fails with `StaleToken` if the fence rejected the token. For any other error, returns an
    /// explanation if one is known.
    ///
    /// A stale token also loses the lock, which could otherwise be renewed forever although it
    /// cannot write (Fenced transactions 7).
    #[doc(hidden)]
    pub fn explain_fence_error(
        &self,
        dialect: SqlDialect,
        message: &str,
    ) -> Result<Option<String>, Error> {
        self.0
            .handle
            .explain_fence_error(self.0.id, dialect, message)
    }

    /// Reports that the application's handle was garbage collected, and disables release on drop.
    ///
    /// If the lock is held, returns a phrase for a warning that describes whether it is still
    /// renewed.
    #[doc(hidden)]
    pub fn handle_collected(&self) -> Option<&'static str> {
        self.0.release_on_drop.store(false, Ordering::Relaxed);

        let renews = self.0.handle.mark_collected(self.0.id)?;
        if renews {
            Some("it stays held and is still being renewed")
        } else {
            Some("it is not being renewed, and stays held until its lease expires")
        }
    }

    /// Returns the locked key, without the client's namespace. For a set, this is the first key.
    ///
    /// Invalid UTF-8 is replaced with U+FFFD.
    #[must_use]
    pub fn key(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(self.key_bytes())
    }

    /// Returns the exact bytes of [`key`](Self::key).
    #[must_use]
    pub fn key_bytes(&self) -> &[u8] {
        self.0.key.bytes()
    }

    /// Returns the fencing token of [`key`](Self::key). `docs/fencing.md` shows how to use it.
    #[must_use]
    pub fn token(&self) -> Token {
        self.0.token
    }

    /// Returns each key of a set with its fencing token, in key order. A single lock has one.
    pub fn tokens(&self) -> impl Iterator<Item = (&[u8], Token)> {
        let others = self
            .0
            .others
            .iter()
            .map(|(key, token)| (key.bytes(), *token));
        std::iter::once((self.key_bytes(), self.token())).chain(others)
    }

    /// Returns the fencing token of `key`, or `None` if the lock does not cover it.
    pub fn token_for(&self, key: impl AsRef<[u8]>) -> Option<Token> {
        self.tokens()
            .find_map(|(held, token)| (held == key.as_ref()).then_some(token))
    }

    /// Returns the lease length with which the lock was acquired, or zero once it is detached.
    /// [`renew_for`](Self::renew_for) does not change it.
    #[must_use]
    pub fn lease(&self) -> Duration {
        self.status().lease
    }

    /// Returns a lower bound on the time until the lease expires, or zero if the lock is not held.
    ///
    /// It never exceeds [`release_after_disconnect`](crate::Acquire::release_after_disconnect).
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

    /// Fails unless the lock is held. This does not contact the server.
    ///
    /// # Errors
    ///
    /// [`LockLost`](crate::ErrorKind::LockLost) if the lock was lost,
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if it was released or detached, or
    /// [`Forked`](crate::ErrorKind::Forked) in a forked child.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example(lock: fairlock::Lock) -> Result<(), fairlock::Error> {
    /// for batch in 0..10 {
    ///     lock.check()?;
    ///     println!("processing batch {batch}");
    /// }
    /// # Ok(()) }
    /// ```
    pub fn check(&self) -> Result<(), Error> {
        if self.is_held() {
            return Ok(());
        }

        if let Some(loss) = self.0.handle.loss(self.0.id) {
            return Err(loss);
        }

        let error = if self.0.handle.is_inherited() {
            Error::forked()
        } else {
            Error::invalid_argument("lock was released or detached")
        };
        Err(error.with_key(self.key_bytes()))
    }

    /// Renews the lease for its full length.
    ///
    /// The request is retried until it is confirmed or the lock is lost. A cancelled renewal may
    /// still take effect on the server.
    ///
    /// # Errors
    ///
    /// [`LockLost`](crate::ErrorKind::LockLost) if the lock was lost, or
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
        let lock = self.0.id;
        self.call(Ok(Command::RenewLock { lock, lease: None }), drop)
    }

    /// Renews the lock so that it expires no earlier than `lease` from now. Never shortens it.
    ///
    /// This extends the lock once. Later renewals still use [`lease`](Self::lease).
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
            lock: self.0.id,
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
        let lock = self.0.id;
        self.call(Ok(Command::ReleaseLock { lock }), |outcome| {
            matches!(outcome, CallOutcome::Confirmed)
        })
    }

    /// Gives up the leadership of an [election](crate::Election) to the next candidate.
    ///
    /// This is the same operation as [`release`](Self::release).
    ///
    /// # Errors
    ///
    /// The errors of [`release`](Self::release).
    pub fn resign(&self) -> Call<bool> {
        self.release()
    }

    /// Ends a critical section: releases the lock, and fails if it was not held throughout.
    ///
    /// Unlike with [`release`](Self::release), a release that cannot be confirmed is only logged,
    /// because the work was protected. This does nothing after `release` or
    /// [`detach`](Self::detach). See "Scopes" under "Clients" in `docs/semantics.md`.
    ///
    /// # Errors
    ///
    /// [`LockLost`](crate::ErrorKind::LockLost) if the lock was lost, or
    /// [`Forked`](crate::ErrorKind::Forked) in a forked child.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// let lock = client.acquire("job").await?;
    /// println!("working");
    /// lock.finish().await?;
    /// # Ok(()) }
    /// ```
    pub fn finish(&self) -> Call<()> {
        self.call(Ok(Command::FinishLock { lock: self.0.id }), drop)
    }

    /// Waits until the lock is no longer held, and returns whether it was lost or released.
    ///
    /// Cancelling the call does not affect the lock. See "Leases" in `docs/semantics.md`.
    ///
    /// # Errors
    ///
    /// [`Forked`](crate::ErrorKind::Forked) in a forked child.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn work() {}
    /// # async fn example(lock: fairlock::Lock) -> Result<(), fairlock::Error> {
    /// tokio::select! {
    ///     () = work() => {}
    ///     end = lock.wait_lost() => eprintln!("no longer holding the lock: {}", end?),
    /// }
    /// # Ok(()) }
    /// ```
    pub fn wait_lost(&self) -> Call<LockEnd> {
        self.wait_for_end(|loss| match loss.and_then(|loss| loss.lost_reason()) {
            Some(reason) => LockEnd::Lost(reason),
            None => LockEnd::Released,
        })
    }

    /// Like `wait_lost`, but returns the result of `convert`. Its argument is the error that
    /// `check` returns after a loss, or `None` if the lock was not lost.
    #[doc(hidden)]
    pub fn wait_for_end<T: Send + 'static>(&self, convert: fn(Option<Error>) -> T) -> Call<T> {
        // This avoids `self.call`, which keeps the lock alive until the call completes. Dropping
        // the `Lock` would then not release it, and the call would wait for an end that it
        // prevents.
        let command = Ok(Command::WaitLost { lock: self.0.id });
        let handle = Ok(self.0.handle.clone());
        Call::new(handle, command, move |outcome, _| match outcome {
            CallOutcome::Ended(loss) => convert(loss),
            other => unreachable!("wait_lost returned {other:?}"),
        })
    }

    /// Calls `callback` once when the lock is lost, or immediately if it already is.
    ///
    /// The callback is dropped if the lock is released first. All loss callbacks of a process run
    /// one at a time on a dedicated thread. One that blocks delays only other loss callbacks.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example(lock: fairlock::Lock) {
    /// lock.on_lost(|reason| eprintln!("lock lost: {reason}"));
    /// # }
    /// ```
    pub fn on_lost(&self, callback: impl FnOnce(LostReason) + Send + 'static) {
        self.0
            .handle
            .on_lost(self.0.id, callback::on_lost(callback));
    }

    /// Stops renewing the lock and returns its token, without releasing it.
    ///
    /// The key stays locked until the lease expires. Until then, any process can pass the token to
    /// [`Client::attach`](crate::Client::attach) or [`Client::release`](crate::Client::release).
    /// This handle no longer affects the lock, and its `release` returns false.
    ///
    /// This sends a request that turns
    /// [`release_after_disconnect`](crate::Acquire::release_after_disconnect) off, and retries it
    /// like a release. [`Client::close`](crate::Client::close) waits for it.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// let token = client.acquire("job").await?.detach();
    /// client.release("job", token).await?;
    /// # Ok(()) }
    /// ```
    pub fn detach(&self) -> Token {
        self.0.handle.detach_lock(self.0.id);
        self.0.token
    }

    /// Disposes of a lock under which no work started, and ends its minimum hold.
    #[doc(hidden)]
    pub fn discard(&self) {
        self.0.handle.discard_lock(self.0.id);
    }

    /// Returns a consistent snapshot of the lock's state, without contacting the server.
    #[doc(hidden)]
    pub fn status(&self) -> LockStatus {
        self.0.handle.lock_status(self.0.id)
    }

    /// Creates a call that keeps the lock alive until it completes.
    fn call<T: Send + 'static>(
        &self,
        command: Result<Command, Error>,
        convert: impl FnOnce(CallOutcome) -> T + Send + 'static,
    ) -> Call<T> {
        let handle = Ok(self.0.handle.clone());
        Call::new(handle, command, |outcome, _| convert(outcome)).with_lock(self.0.clone())
    }
}

impl fmt::Debug for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lock")
            .field("key", &self.key())
            .field("token", &self.0.token)
            .finish_non_exhaustive()
    }
}

#[cfg(all(test, feature = "server"))]
mod tests {
    use crate::{Client, Server};
    use std::sync::mpsc::channel;
    use std::time::Duration;

    /// The thread that calls `close` runs the loss listeners, while the driver can finish closing
    /// on its own thread. The call must not complete before those listeners have run.
    #[test]
    fn close_completes_after_its_losses_are_queued() {
        let builder = Server::builder().listen("127.0.0.1:0");
        let server = builder.start_blocking().expect("a server");
        let client = Client::new([server.address().to_string()]).expect("a client");

        // Closing reports a loss only to a campaign, and then waits for it to resign.
        let campaign = client.election("k").campaign("v");
        let lock = pollster::block_on(campaign.into_future()).expect("a lock");

        // The listener stalls the closing thread where it would queue the application's callback.
        // It resigns so that the session can finish closing, and then reports whether the close has
        // overtaken it by completing during the stall.
        let (closed_tx, closed_rx) = channel();
        let leader = lock.share();
        let (overtaken_tx, overtaken_rx) = channel();
        let stall = move |_| {
            leader.resign().submit(drop);
            let result = closed_rx.recv_timeout(Duration::from_millis(500));
            _ = overtaken_tx.send(result.is_ok());
        };
        lock.0.handle.on_lost(lock.0.id, Box::new(stall));

        let _call = client.close().submit(move |_| _ = closed_tx.send(()));
        assert_eq!(overtaken_rx.recv(), Ok(false));
    }
}
