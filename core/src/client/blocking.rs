//! A blocking client, for programs without an async runtime.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! let client = fairlock::blocking::Client::connect("127.0.0.1:7420")?;
//! let lock = client.acquire_with("order:42", |acquire| acquire.wait(Duration::from_secs(5)))?;
//! println!("fencing token: {}", lock.token());
//! lock.release()?;
//! # Ok::<(), fairlock::Error>(())
//! ```
//!
//! To set client options, convert an asynchronous client:
//!
//! ```no_run
//! let client: fairlock::blocking::Client = fairlock::Client::builder().name("cron").build()?.into();
//! # Ok::<(), fairlock::Error>(())
//! ```

use super::acquire::{Acquire, Attach, TryAcquire};
use super::call::Block;
use super::config::IntoServers;
use super::runtime::{block, block_timeout};
use fairlock_protocol::Token;
use fairlock_session::{
    Error, Holders, KeyState, Leader, LockEnd, LockPage, Member, Status, Waiters,
};
use std::ops::Deref;
use std::time::Duration;

/// The blocking counterpart of [`fairlock::Client`](crate::Client).
#[derive(Clone, Debug)]
pub struct Client(crate::Client);

impl Client {
    /// Creates a client that connects in the background.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::new`](crate::Client::new).
    pub fn new(servers: impl IntoServers) -> Result<Client, Error> {
        crate::Client::new(servers).map(Client)
    }

    /// Creates a client and waits until it is connected to a server.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::connect`](crate::Client::connect).
    pub fn connect(servers: impl IntoServers) -> Result<Client, Error> {
        let client = Client::new(servers)?;
        client.connected()?;
        Ok(client)
    }

    /// Waits until the client is connected to a server.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::connected`](crate::Client::connected).
    pub fn connected(&self) -> Result<(), Error> {
        self.0.connected().block()
    }

    /// Acquires the lock on `key` with a 30 s lease, waiting without limit.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::acquire`](crate::Client::acquire).
    pub fn acquire(&self, key: impl AsRef<[u8]>) -> Result<Lock, Error> {
        self.acquire_with(key, |acquire| acquire)
    }

    /// Acquires the lock on `key` with the options that the closure sets.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::acquire`](crate::Client::acquire).
    pub fn acquire_with(
        &self,
        key: impl AsRef<[u8]>,
        options: impl FnOnce(Acquire) -> Acquire,
    ) -> Result<Lock, Error> {
        options(self.0.acquire(key)).block().map(Lock)
    }

    /// Acquires the lock on `key` with a 30 s lease if it is free.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::try_acquire`](crate::Client::try_acquire).
    pub fn try_acquire(&self, key: impl AsRef<[u8]>) -> Result<Option<Lock>, Error> {
        self.try_acquire_with(key, |acquire| acquire)
    }

    /// Acquires the lock on `key` if it is free, with the options that the closure sets.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::try_acquire`](crate::Client::try_acquire).
    pub fn try_acquire_with(
        &self,
        key: impl AsRef<[u8]>,
        options: impl FnOnce(TryAcquire) -> TryAcquire,
    ) -> Result<Option<Lock>, Error> {
        let lock = options(self.0.try_acquire(key)).block()?;
        Ok(lock.map(Lock))
    }

    /// Runs `body` while holding the lock on `key`.
    ///
    /// # Errors
    ///
    /// See [`Acquire::run`].
    pub fn with_lock<R, E: From<Error>>(
        &self,
        key: impl AsRef<[u8]>,
        options: impl FnOnce(Acquire) -> Acquire,
        body: impl FnOnce(&Lock) -> Result<R, E>,
    ) -> Result<R, E> {
        let lock = self.acquire_with(key, options)?;
        // The lock can be lost before this thread wakes up. No work has started, so discard the
        // grant, which also ends its minimum hold.
        if let Err(error) = lock.check() {
            lock.0.discard();
            return Err(error.into());
        }

        let result = body(&lock);
        let finished = lock.finish();

        // The body's error takes precedence over a loss.
        let value = result?;
        finished?;
        Ok(value)
    }

    /// Acquires a lock set with a 30 s lease, waiting without limit.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::acquire_all`](crate::Client::acquire_all).
    pub fn acquire_all(&self, keys: impl IntoIterator<Item: AsRef<[u8]>>) -> Result<Lock, Error> {
        self.acquire_all_with(keys, |options| options)
    }

    /// Like [`acquire_all`](Self::acquire_all), with the options that the closure sets.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::acquire_all`](crate::Client::acquire_all).
    pub fn acquire_all_with(
        &self,
        keys: impl IntoIterator<Item: AsRef<[u8]>>,
        options: impl FnOnce(Acquire) -> Acquire,
    ) -> Result<Lock, Error> {
        options(self.0.acquire_all(keys)).block().map(Lock)
    }

    /// Acquires a lock set with a 30 s lease if that needs no waiting.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::try_acquire_all`](crate::Client::try_acquire_all).
    pub fn try_acquire_all(
        &self,
        keys: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> Result<Option<Lock>, Error> {
        self.try_acquire_all_with(keys, |options| options)
    }

    /// Like [`try_acquire_all`](Self::try_acquire_all), with the options that the closure sets.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::try_acquire_all`](crate::Client::try_acquire_all).
    pub fn try_acquire_all_with(
        &self,
        keys: impl IntoIterator<Item: AsRef<[u8]>>,
        options: impl FnOnce(TryAcquire) -> TryAcquire,
    ) -> Result<Option<Lock>, Error> {
        Ok(options(self.0.try_acquire_all(keys)).block()?.map(Lock))
    }

    /// Returns a handle to the leader election on `key`.
    pub fn election(&self, key: impl AsRef<[u8]>) -> Election {
        Election(self.0.election(key))
    }

    /// Takes over a detached lock, with a new token and a 30 s lease.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::attach`](crate::Client::attach).
    pub fn attach(&self, key: impl AsRef<[u8]>, token: Token) -> Result<Lock, Error> {
        self.attach_with(key, token, |options| options)
    }

    /// Like [`attach`](Self::attach), with the options that the closure sets.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::attach`](crate::Client::attach).
    pub fn attach_with(
        &self,
        key: impl AsRef<[u8]>,
        token: Token,
        options: impl FnOnce(Attach) -> Attach,
    ) -> Result<Lock, Error> {
        options(self.0.attach(key, token)).block().map(Lock)
    }

    /// Returns whether any client holds `key`.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::locked`](crate::Client::locked).
    pub fn locked(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        self.0.locked(key).block()
    }

    /// Evicts all current grants of `key`. Returns false if there are none.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::evict`](crate::Client::evict).
    pub fn evict(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        self.0.evict(key).block()
    }

    /// Evicts one holder. Returns false if `token` does not hold `key`.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::evict_token`](crate::Client::evict_token).
    pub fn evict_token(&self, key: impl AsRef<[u8]>, token: Token) -> Result<bool, Error> {
        self.0.evict_token(key, token).block()
    }

    /// Releases all current grants of `key`. Returns false if there are none.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::force_release`](crate::Client::force_release).
    pub fn force_release(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        self.0.force_release(key).block()
    }

    /// Releases a lock by its token. Returns false if `token` does not hold `key`.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::release`](crate::Client::release).
    pub fn release(&self, key: impl AsRef<[u8]>, token: Token) -> Result<bool, Error> {
        self.0.release(key, token).block()
    }

    /// Renews a lock by its token. Returns false if `token` does not hold `key`.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::renew`](crate::Client::renew).
    pub fn renew(
        &self,
        key: impl AsRef<[u8]>,
        token: Token,
        lease: Duration,
    ) -> Result<bool, Error> {
        self.0.renew(key, token, lease).block()
    }

    /// Returns the holder of `key`, if any, and the length of its queue.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::inspect`](crate::Client::inspect).
    pub fn inspect(&self, key: impl AsRef<[u8]>) -> Result<KeyState, Error> {
        self.0.inspect(key).block()
    }

    /// Returns the number of holders of `key` and the first `limit` of them.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::holders`](crate::Client::holders).
    pub fn holders(&self, key: impl AsRef<[u8]>, limit: u32) -> Result<Holders, Error> {
        self.0.holders(key, limit).block()
    }

    /// Returns the length of the queue for `key` and its first `limit` waiters.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::waiters`](crate::Client::waiters).
    pub fn waiters(&self, key: impl AsRef<[u8]>, limit: u32) -> Result<Waiters, Error> {
        self.0.waiters(key, limit).block()
    }

    /// Lists up to `limit` held locks whose keys start with `prefix`.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::locks`](crate::Client::locks).
    pub fn locks(
        &self,
        prefix: impl AsRef<[u8]>,
        after: Option<&[u8]>,
        limit: u32,
    ) -> Result<LockPage, Error> {
        self.0.locks(prefix, after, limit).block()
    }

    /// Returns the status of the node that serves this client.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::status`](crate::Client::status).
    pub fn status(&self) -> Result<Status, Error> {
        self.0.status().block()
    }

    /// Lists the members of a cluster in Raft mode.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::members`](crate::Client::members).
    pub fn members(&self) -> Result<Vec<Member>, Error> {
        self.0.members().block()
    }

    /// Adds a running node to a cluster in Raft mode.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::add_member`](crate::Client::add_member).
    pub fn add_member(&self, address: &str) -> Result<Vec<Member>, Error> {
        self.0.add_member(address).block()
    }

    /// Removes a member from a cluster in Raft mode.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::remove_member`](crate::Client::remove_member).
    pub fn remove_member(&self, address: &str) -> Result<Vec<Member>, Error> {
        self.0.remove_member(address).block()
    }

    /// Makes a node the active node, and returns once it serves.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::handoff`](crate::Client::handoff).
    pub fn handoff(&self, address: &str) -> Result<(), Error> {
        self.0.handoff(address).block()
    }

    /// Closes the client, and waits at most 5 s for releases in flight. Held locks stay held.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Client::close`](crate::Client::close).
    pub fn close(&self) -> Result<(), Error> {
        self.0.close().block()
    }
}

impl From<crate::Client> for Client {
    fn from(client: crate::Client) -> Client {
        Client(client)
    }
}

/// The blocking counterpart of [`fairlock::Lock`](crate::Lock), to which it dereferences.
#[derive(Debug)]
#[must_use = "the lock is released when this is dropped"]
pub struct Lock(crate::Lock);

impl Lock {
    /// Releases the lock. Returns false if it had already been lost.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Lock::release`](crate::Lock::release).
    pub fn release(&self) -> Result<bool, Error> {
        self.0.release().block()
    }

    /// Gives up the leadership of an election.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Lock::resign`](crate::Lock::resign).
    pub fn resign(&self) -> Result<bool, Error> {
        self.release()
    }

    /// Renews the lease for its full length.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Lock::renew`](crate::Lock::renew).
    pub fn renew(&self) -> Result<(), Error> {
        self.0.renew().block()
    }

    /// Renews the lock so that it expires no earlier than `lease` from now.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Lock::renew_for`](crate::Lock::renew_for).
    pub fn renew_for(&self, lease: Duration) -> Result<(), Error> {
        self.0.renew_for(lease).block()
    }

    /// Waits until the lock is no longer held, and returns whether it was lost or released.
    ///
    /// Returns `None` if the lock is still held after `timeout`. [`Duration::MAX`] sets no limit.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Lock::wait_lost`](crate::Lock::wait_lost).
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example(lock: fairlock::blocking::Lock) -> Result<(), fairlock::Error> {
    /// while lock.wait_lost(std::time::Duration::from_secs(1))?.is_none() {
    ///     println!("still the leader");
    /// }
    /// # Ok(()) }
    /// ```
    pub fn wait_lost(&self, timeout: Duration) -> Result<Option<LockEnd>, Error> {
        let end = block_timeout(self.0.wait_lost().into_future(), timeout)?;

        // `None` promises that the lock is still held, but the lock may have ended just after the
        // timeout. In that case, a second call returns how it ended.
        match end {
            None if !self.is_held() => self.0.wait_lost().block().map(Some),
            end => Ok(end),
        }
    }

    /// Releases the lock, and fails if it was not held throughout.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Lock::finish`](crate::Lock::finish).
    pub fn finish(&self) -> Result<(), Error> {
        self.0.finish().block()
    }
}

impl From<crate::Lock> for Lock {
    fn from(lock: crate::Lock) -> Lock {
        Lock(lock)
    }
}

impl Deref for Lock {
    type Target = crate::Lock;

    fn deref(&self) -> &crate::Lock {
        &self.0
    }
}

/// The blocking counterpart of [`fairlock::Election`](crate::Election).
#[derive(Clone, Debug)]
pub struct Election(crate::Election);

impl Election {
    /// Waits to become the leader, and then publishes `value`.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Election::campaign`](crate::Election::campaign).
    pub fn campaign(&self, value: impl AsRef<[u8]>) -> Result<Lock, Error> {
        self.campaign_with(value, |options| options)
    }

    /// Like [`campaign`](Self::campaign), with the options that the closure sets.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Election::campaign`](crate::Election::campaign).
    pub fn campaign_with(
        &self,
        value: impl AsRef<[u8]>,
        options: impl FnOnce(Acquire) -> Acquire,
    ) -> Result<Lock, Error> {
        options(self.0.campaign(value)).block().map(Lock)
    }

    /// Returns the current leader, if any.
    ///
    /// # Errors
    ///
    /// See [`fairlock::Election::leader`](crate::Election::leader).
    pub fn leader(&self) -> Result<Option<Leader>, Error> {
        self.0.leader().block()
    }

    /// Yields the current leader and then each change. The iterator ends only after an error.
    pub fn observe(&self) -> impl Iterator<Item = Result<Option<Leader>, Error>> + use<> {
        let mut observer = Some(self.0.observe());
        std::iter::from_fn(move || {
            let result = block(observer.as_mut()?.recv());
            if result.is_err() {
                observer = None;
            }
            Some(result)
        })
    }
}
