//! [`Client`] and its builder.

use super::acquire::{Acquire, Attach, TryAcquire};
use super::call::Call;
use super::config::{IntoServers, LoadedConfig};
use super::election::Election;
use super::group::ClientGroup;
use super::handle::{ClientInner, Handle};
use super::log::OnLog;
use crate::net::{Address, Dialer};
use fairlock_protocol::{GrantState, Key, MemberChange, Token};
#[cfg(doc)]
use fairlock_session::ErrorKind;
use fairlock_session::config::{ClientOptions, Env};
use fairlock_session::{
    CallOutcome, Command, Error, FollowRedirects, Holders, KeyState, LockPage, LogRecord, Member,
    Status, Target, Waiters, validate,
};
use std::collections::HashMap;
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// An asynchronous client for a fairlock server or cluster.
///
/// Clones share one set of connections and can be used from any thread. The client reconnects and
/// follows failovers in the background. It closes when its last clone, lock and call are dropped.
/// In a forked child it opens new connections and never releases the parent's locks.
///
/// Keys are 1 to 512 arbitrary bytes. See "Clients" in `docs/semantics.md` for the retry rules.
///
/// # Errors
///
/// Every operation can fail with:
///
/// - [`InvalidArgument`](ErrorKind::InvalidArgument) if an argument is out of range,
/// - [`ConnectionFailed`](ErrorKind::ConnectionFailed) if no active node is reachable,
/// - [`Refused`](ErrorKind::Refused) if authentication, a permission or a server limit prevents it,
/// - [`Closed`](ErrorKind::Closed) after [`close`](Self::close).
#[derive(Clone, Debug)]
pub struct Client(Arc<ClientInner>);

impl Client {
    /// Returns a builder for configuring a client.
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// Creates a client that connects in the background. The first call waits for a connection.
    ///
    /// # Errors
    ///
    /// See [`ClientBuilder::build`].
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// let client = fairlock::Client::new(["10.0.0.1:7420", "10.0.0.2:7420"])?;
    /// # Ok(()) }
    /// ```
    pub fn new(servers: impl IntoServers) -> Result<Self, Error> {
        Self::builder().servers(servers).build()
    }

    /// Creates a client and waits until it is connected to a server.
    ///
    /// # Errors
    ///
    /// See [`ClientBuilder::build`] and [`connected`](Self::connected).
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// let client = fairlock::Client::connect("127.0.0.1:7420").await?;
    /// # Ok(()) }
    /// ```
    pub async fn connect(servers: impl IntoServers) -> Result<Self, Error> {
        let client = Self::new(servers)?;
        client.connected().await?;
        Ok(client)
    }

    /// Waits until the client is connected to a server.
    ///
    /// # Errors
    ///
    /// [`ConnectionFailed`](ErrorKind::ConnectionFailed) after
    /// [`retry_for`](ClientBuilder::retry_for), or [`Refused`](ErrorKind::Refused) if
    /// authentication fails.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// let client = fairlock::Client::builder().name("billing").build()?;
    /// client.connected().await?;
    /// # Ok(()) }
    /// ```
    pub fn connected(&self) -> Call<()> {
        Call::new(self.handle(), Ok(Command::Connect), |_, _| ())
    }

    /// Acquires the lock on `key`, waiting in FIFO order if it is held.
    ///
    /// By default the lease is 30 s and the wait is unlimited. Dropping the future removes the
    /// request from the queue, and releases the lock if it has just been granted. See "Locks" in
    /// `docs/semantics.md`.
    ///
    /// # Errors
    ///
    /// [`WaitTimeout`](ErrorKind::WaitTimeout) if the wait elapses, or a [common
    /// error](Self#errors).
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// use std::time::Duration;
    ///
    /// let lock = client.acquire("job").wait(Duration::from_secs(5)).await?;
    /// println!("fencing token: {}", lock.token());
    /// lock.release().await?;
    /// # Ok(()) }
    /// ```
    pub fn acquire(&self, key: impl AsRef<[u8]>) -> Acquire {
        Acquire::waiting(self.handle(), self.key(key).map(Target::Key))
    }

    /// Acquires the lock on `key` if it is free, and returns `None` otherwise.
    ///
    /// Defaults and cancellation are the same as for [`acquire`](Self::acquire).
    ///
    /// # Errors
    ///
    /// A [common error](Self#errors).
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// match client.try_acquire("job").await? {
    ///     Some(lock) => println!("running with token {}", lock.token()),
    ///     None => println!("already running elsewhere"),
    /// }
    /// # Ok(()) }
    /// ```
    pub fn try_acquire(&self, key: impl AsRef<[u8]>) -> TryAcquire {
        Acquire::nonblocking(self.handle(), self.key(key).map(Target::Key))
    }

    /// Acquires 1 to 1,024 keys as one lock set. The options apply to every key.
    ///
    /// The keys are sorted, deduplicated and acquired in that order within one wait, so sets cannot
    /// deadlock with each other. Earlier keys are renewed while the call waits, and released if it
    /// fails or is cancelled. The returned lock renews and releases all keys, and is lost if any of
    /// them is. See "Lock sets" under "Clients" in `docs/semantics.md`.
    ///
    /// # Errors
    ///
    /// The errors of [`acquire`](Self::acquire), or [`LockLost`](ErrorKind::LockLost) if an earlier
    /// key is lost during the wait.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// let accounts = client.acquire_all(["account:7", "account:3"]).await?;
    /// println!("{:?}", accounts.token_for("account:7"));
    /// accounts.release().await?;
    /// # Ok(()) }
    /// ```
    pub fn acquire_all(&self, keys: impl IntoIterator<Item: AsRef<[u8]>>) -> Acquire {
        let keys = self.0.config.client.namespace.set(keys);
        Acquire::waiting(self.handle(), keys.map(Target::Set))
    }

    /// Like [`acquire_all`](Self::acquire_all), but returns `None` instead of waiting for a key.
    ///
    /// # Errors
    ///
    /// A [common error](Self#errors).
    pub fn try_acquire_all(&self, keys: impl IntoIterator<Item: AsRef<[u8]>>) -> TryAcquire {
        let keys = self.0.config.client.namespace.set(keys);
        Acquire::nonblocking(self.handle(), keys.map(Target::Set))
    }

    /// Returns a handle to the leader election on `key`, without contacting a server.
    pub fn election(&self, key: impl AsRef<[u8]>) -> Election {
        Election::new(self.0.clone(), key.as_ref().to_vec())
    }

    /// Takes over a lock that was [detached](crate::Lock::detach), usually by another process.
    ///
    /// The server replaces the grant with one that has **a new, higher token** and the builder's
    /// lease (30 s by default), so only one attach of a token succeeds. The mode, the value and the
    /// end of `min_hold` stay the same. The call never waits in a queue. If it is cancelled or its
    /// reply is lost, the key stays held until the lease expires. See "Detach and attach" under
    /// "Clients" in `docs/semantics.md`.
    ///
    /// # Errors
    ///
    /// [`LockLost`](ErrorKind::LockLost) if `token` has been attached before or no longer holds
    /// `key`, or a [common error](Self#errors).
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(web: fairlock::Client, worker: fairlock::Client) -> Result<(), fairlock::Error> {
    /// let token = web.acquire("export").await?.detach();
    /// let lock = worker.attach("export", token).await?;
    /// # Ok(()) }
    /// ```
    pub fn attach(&self, key: impl AsRef<[u8]>, token: Token) -> Attach {
        let target = self.key(key).map(|key| Target::Attach(key, token));
        Attach::new(Acquire::waiting(self.handle(), target))
    }

    /// Returns whether any client holds `key`. The answer can be out of date when it arrives.
    ///
    /// # Errors
    ///
    /// A [common error](Self#errors).
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// println!("export running: {}", client.locked("export").await?);
    /// # Ok(()) }
    /// ```
    pub fn locked(&self, key: impl AsRef<[u8]>) -> Call<bool> {
        let command = self.key(key).map(|key| Command::Inspect { key });
        Call::new(
            self.handle(),
            command,
            |outcome, _| matches!(outcome, CallOutcome::Key(state) if matches!(*state, KeyState::Held(_))),
        )
    }

    /// Evicts the current grants of `key`. Returns false if there are none.
    ///
    /// Each holder loses its lock and cannot renew it, but its work is not interrupted. The key
    /// stays held until the holder releases it or its lease ends, so a holder that stops in time
    /// never overlaps its successor. A lock of this client is lost when the call returns. See
    /// "Eviction" in `docs/semantics.md`. This needs the permissions of
    /// [`force_release`](Self::force_release).
    ///
    /// # Errors
    ///
    /// A [common error](Self#errors). If the call fails or is cancelled, it may have taken effect.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// client.evict("stuck-job").await?;
    /// # Ok(()) }
    /// ```
    pub fn evict(&self, key: impl AsRef<[u8]>) -> Call<bool> {
        Call::new(self.handle(), self.eviction(key, None), |outcome, _| {
            matches!(outcome, CallOutcome::Evicted(Some(_)))
        })
    }

    /// Like [`evict`](Self::evict), for one holder. Returns false if `token` does not hold `key`.
    ///
    /// # Errors
    ///
    /// The errors of [`evict`](Self::evict).
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// if let fairlock::KeyState::Held(oldest) = client.inspect("workers").await? {
    ///     client.evict_token("workers", oldest.token).await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn evict_token(&self, key: impl AsRef<[u8]>, token: Token) -> Call<bool> {
        Call::new(
            self.handle(),
            self.eviction(key, Some(token)),
            |outcome, _| matches!(outcome, CallOutcome::Evicted(Some(_))),
        )
    }

    /// Like `evict` or `evict_token`, but returns how long the evicted grants can still hold `key`.
    #[doc(hidden)]
    pub fn evict_with_remaining(
        &self,
        key: impl AsRef<[u8]>,
        token: Option<Token>,
    ) -> Call<Option<Duration>> {
        Call::new(
            self.handle(),
            self.eviction(key, token),
            |outcome, _| match outcome {
                CallOutcome::Evicted(remaining) => remaining,
                other => unreachable!("evict returned {other:?}"),
            },
        )
    }

    fn eviction(&self, key: impl AsRef<[u8]>, token: Option<Token>) -> Result<Command, Error> {
        self.key(key).map(|key| Command::Evict { key, token })
    }

    /// Releases the current grants of `key`, ignoring `min_hold`. Returns false if there are none,
    /// or if one of them ends by itself during the call.
    ///
    /// The server notifies the holder, but does not wait for it to stop, so try
    /// [`evict`](Self::evict) first. Retries never release a later grant. This needs the `inspect`
    /// permission, and `release_others` for another user's lock.
    ///
    /// # Errors
    ///
    /// The errors of [`release`](Self::release).
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// client.force_release("stuck-job").await?;
    /// # Ok(()) }
    /// ```
    pub fn force_release(&self, key: impl AsRef<[u8]>) -> Call<bool> {
        let command = self.key(key).map(|key| Command::ForceRelease { key });
        Call::new(self.handle(), command, |outcome, _| {
            matches!(outcome, CallOutcome::Confirmed)
        })
    }

    /// Releases a lock by its token. Returns false if `token` does not hold `key`.
    ///
    /// It also returns false for an evicted token, but frees its key. The lock may belong to
    /// another client; see "Authorization" in `docs/semantics.md`. The request is retried for 5 s,
    /// even if the call is cancelled.
    ///
    /// # Errors
    ///
    /// [`ReleaseUnconfirmed`](ErrorKind::ReleaseUnconfirmed) if the request was sent but no server
    /// replied, or a [common error](Self#errors).
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// if let fairlock::KeyState::Held(held) = client.inspect("job").await? {
    ///     client.release("job", held.token).await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn release(&self, key: impl AsRef<[u8]>, token: Token) -> Call<bool> {
        let force = false;
        self.release_token(key, token, force)
    }

    /// Like `release`. With `force`, it also ends the grant's `min_hold`.
    #[doc(hidden)]
    pub fn release_token(&self, key: impl AsRef<[u8]>, token: Token, force: bool) -> Call<bool> {
        let command = self
            .key(key)
            .map(|key| Command::Release { key, token, force });
        Call::new(self.handle(), command, |outcome, _| {
            matches!(outcome, CallOutcome::Confirmed)
        })
    }

    /// Like `release`, but returns the state of the grant that it has ended, if there was one:
    /// `Held` or `Outranked`.
    #[doc(hidden)]
    pub fn release_with_state(
        &self,
        key: impl AsRef<[u8]>,
        token: Token,
    ) -> Call<Option<GrantState>> {
        let force = false;
        let command = self
            .key(key)
            .map(|key| Command::Release { key, token, force });
        Call::new(self.handle(), command, |outcome, _| match outcome {
            CallOutcome::Confirmed => Some(GrantState::Held),
            CallOutcome::Outranked => Some(GrantState::Outranked),
            _ => None,
        })
    }

    /// Renews a lock by its token. Returns false if `token` does not hold `key`.
    ///
    /// The lock then expires no earlier than `lease` from now. See "Leases" in `docs/semantics.md`.
    ///
    /// # Errors
    ///
    /// A [common error](Self#errors).
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// let token = client.acquire("job").await?.detach();
    /// let held = client.renew("job", token, std::time::Duration::from_secs(60)).await?;
    /// # Ok(()) }
    /// ```
    pub fn renew(&self, key: impl AsRef<[u8]>, token: Token, lease: Duration) -> Call<bool> {
        let command = self.key(key).and_then(|key| {
            let lease = validate::duration("lease", lease)?;
            Ok(Command::Renew { key, token, lease })
        });
        Call::new(self.handle(), command, |outcome, _| {
            matches!(outcome, CallOutcome::Confirmed)
        })
    }

    /// Returns one holder of `key`, if any, and the length of its queue. See [`KeyState`].
    ///
    /// # Errors
    ///
    /// A [common error](Self#errors).
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// if let fairlock::KeyState::Held(held) = client.inspect("job").await? {
    ///     println!("held by {} for another {:?}", held.address, held.remaining);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn inspect(&self, key: impl AsRef<[u8]>) -> Call<KeyState> {
        let command = self.key(key).map(|key| Command::Inspect { key });
        Call::new(self.handle(), command, |outcome, _| match outcome {
            CallOutcome::Key(state) => *state,
            other => unreachable!("inspect returned {other:?}"),
        })
    }

    /// Returns the number of holders of `key` and the first `limit` of them (1 to 100,000).
    ///
    /// # Errors
    ///
    /// A [common error](Self#errors).
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// for holder in client.holders("gpu", 10).await?.first {
    ///     println!("{} holds a {} lock", holder.address, holder.mode);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn holders(&self, key: impl AsRef<[u8]>, limit: u32) -> Call<Holders> {
        self.holders_after(key, None, limit)
    }

    /// Like `holders`, but skips the tokens up to `after`.
    #[doc(hidden)]
    pub fn holders_after(
        &self,
        key: impl AsRef<[u8]>,
        after: Option<Token>,
        limit: u32,
    ) -> Call<Holders> {
        let command = self.key(key).and_then(|key| {
            let limit = validate::row_limit(limit)?;
            Ok(Command::Holders { key, after, limit })
        });
        Call::new(self.handle(), command, |outcome, _| match outcome {
            CallOutcome::Holders(holders) => holders,
            other => unreachable!("holders returned {other:?}"),
        })
    }

    /// Returns the length of the queue for `key` and its first `limit` waiters (1 to 100,000).
    ///
    /// # Errors
    ///
    /// A [common error](Self#errors).
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// for waiter in client.waiters("job", 10).await?.first {
    ///     println!("{} has waited {:?}", waiter.address, waiter.waited);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn waiters(&self, key: impl AsRef<[u8]>, limit: u32) -> Call<Waiters> {
        let command = self.key(key).and_then(|key| {
            let limit = validate::row_limit(limit)?;
            Ok(Command::Waiters { key, limit })
        });
        Call::new(self.handle(), command, |outcome, _| match outcome {
            CallOutcome::Waiters(waiters) => waiters,
            other => unreachable!("waiters returned {other:?}"),
        })
    }

    /// Lists up to `limit` held locks (1 to 100,000) whose keys start with `prefix`.
    ///
    /// Each key is listed with one holder, chosen as in [`KeyState`]. An empty prefix matches all
    /// keys. Pass a page's `next` as `after` to get the next page.
    ///
    /// # Errors
    ///
    /// A [common error](Self#errors).
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// let mut page = client.locks("order:", None, 1000).await?;
    /// let mut locks = page.locks;
    /// while let Some(after) = page.next {
    ///     page = client.locks("order:", Some(&after), 1000).await?;
    ///     locks.extend(page.locks);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn locks(
        &self,
        prefix: impl AsRef<[u8]>,
        after: Option<&[u8]>,
        limit: u32,
    ) -> Call<LockPage> {
        let namespace = &self.0.config.client.namespace;
        let command = validate::row_limit(limit).and_then(|limit| {
            Ok(Command::Locks {
                prefix: namespace.prefix(prefix.as_ref())?,
                after: after.map(|after| namespace.cursor(after)).transpose()?,
                limit,
            })
        });
        Call::new(self.handle(), command, |outcome, _| match outcome {
            CallOutcome::Locks(page) => page,
            other => unreachable!("locks returned {other:?}"),
        })
    }

    /// Returns the status of the node that serves this client.
    ///
    /// # Errors
    ///
    /// A [common error](Self#errors).
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// let status = client.status().await?;
    /// println!("{} holds {} locks", status.node, status.held);
    /// # Ok(()) }
    /// ```
    pub fn status(&self) -> Call<Status> {
        Call::new(
            self.handle(),
            Ok(Command::Status),
            |outcome, _| match outcome {
                CallOutcome::Status(status) => *status,
                other => unreachable!("status returned {other:?}"),
            },
        )
    }

    /// Lists the members of a cluster in priority order. See "Raft mode" in `docs/semantics.md`.
    ///
    /// # Errors
    ///
    /// A [common error](Self#errors). The server refuses the request in priority mode, and unless
    /// the client has every permission on every key.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// for member in client.members().await? {
    ///     println!("{} {} {}", member.address, member.role, member.health);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn members(&self) -> Call<Vec<Member>> {
        self.call_for_members(Ok(Command::Members(None)))
    }

    /// Adds the running node whose `node` setting is `address`, and returns the members.
    ///
    /// The node is a learner until it has caught up. If it has lost its data directory, it replaces
    /// its earlier membership. The call is idempotent. Cancelling it does not undo the change.
    ///
    /// # Errors
    ///
    /// As for [`members`](Self::members). The server also refuses a node that is unreachable or
    /// belongs to another cluster.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// client.add_member("d.example.org:7420").await?;
    /// # Ok(()) }
    /// ```
    pub fn add_member(&self, address: &str) -> Call<Vec<Member>> {
        let change = MemberChange::Add(address.to_owned());
        let command = Address::parse(address).map(|_| Command::Members(Some(change)));
        self.call_for_members(command)
    }

    /// Removes a member, and returns the others.
    ///
    /// The call is idempotent: it also succeeds if there is no such member. Cancelling it does not
    /// undo the change.
    ///
    /// # Errors
    ///
    /// As for [`members`](Self::members). The server also refuses if the quorum would be lost.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// client.remove_member("a.example.org:7420").await?;
    /// # Ok(()) }
    /// ```
    pub fn remove_member(&self, address: &str) -> Call<Vec<Member>> {
        let change = MemberChange::Remove(address.to_owned());
        let command = Address::parse(address).map(|_| Command::Members(Some(change)));
        self.call_for_members(command)
    }

    /// Makes the node at `address` the active node, and returns once it serves. Locks and queues
    /// are kept. See "Clustering" in `docs/semantics.md`.
    ///
    /// `address` is the node's `node` or `advertise` setting. Higher-priority nodes do not take the
    /// role back until the active node changes again. The call is idempotent. If it is cancelled,
    /// the handoff may still happen, but without suspending preemption.
    ///
    /// # Errors
    ///
    /// A [common error](Self#errors). The server refuses the request unless the client has every
    /// permission on every key, and if the node is unknown, is not synced or fails to take over.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// client.handoff("b.example.org:7420").await?;
    /// # Ok(()) }
    /// ```
    pub fn handoff(&self, address: &str) -> Call<()> {
        let change = MemberChange::Handoff(address.to_owned());
        let command = Address::parse(address).map(|_| Command::Members(Some(change)));
        Call::new(self.handle(), command, |_, _| ())
    }

    /// Creates the call for a command whose outcome lists the members.
    fn call_for_members(&self, command: Result<Command, Error>) -> Call<Vec<Member>> {
        Call::new(self.handle(), command, |outcome, _| match outcome {
            CallOutcome::Members(members) => members,
            other => unreachable!("members returned {other:?}"),
        })
    }

    /// Closes the client and all its clones. This is idempotent.
    ///
    /// Pending and new calls of the client fail with [`Closed`](ErrorKind::Closed). **Closing
    /// releases no held lock.** Each [`Lock`](crate::Lock) keeps its renewal and its methods until it
    /// is released or dropped, and a warning names its key. A campaign is notified of the loss
    /// [`Closed`](crate::LostReason::Closed), and keeps its key until it resigns.
    ///
    /// The call waits 1 s for those resignations, and for releases and cancellations in flight, or
    /// up to 5 s while their confirmations keep arriving. See "Clients" in `docs/semantics.md`.
    ///
    /// # Errors
    ///
    /// Closing succeeds even if the servers are unreachable.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// client.close().await?;
    /// # Ok(()) }
    /// ```
    pub fn close(&self) -> Call<()> {
        Call::new(self.handle(), Ok(Command::Close), |_, _| ())
    }

    /// Returns the configured server addresses, as `host:port`.
    #[must_use]
    pub fn servers(&self) -> Vec<String> {
        (&self.0.config.client.servers).into_servers()
    }

    /// Returns the [namespace](ClientBuilder::namespace), which may be empty.
    #[must_use]
    pub fn namespace(&self) -> &[u8] {
        self.0.config.client.namespace.as_bytes()
    }

    /// Returns the name that this process's session sends to the servers.
    #[doc(hidden)]
    #[must_use]
    pub fn name(&self) -> Vec<u8> {
        self.0.config.name()
    }

    fn key(&self, key: impl AsRef<[u8]>) -> Result<Key, Error> {
        self.0.config.client.namespace.key(key.as_ref())
    }

    fn handle(&self) -> Result<Arc<Handle>, Error> {
        self.0.handle()
    }
}

/// Configures a [`Client`]. Options take precedence over environment variables.
#[derive(Clone, Default)]
#[must_use = "a builder does nothing until `build` is called"]
pub struct ClientBuilder {
    options: ClientOptions,
    on_log: Option<OnLog>,
    log_locks: Option<bool>,
    environment: Option<HashMap<String, String>>,
    group: Option<ClientGroup>,
}

impl ClientBuilder {
    /// Sets the server addresses, as `host` or `host:port`, in any order.
    ///
    /// Alternatively, pass one URL: `fairlock://a:7420,b:7420`, or `fairlocks://` for TLS. It may
    /// start with a percent-encoded `user:password@` or `secret@`, which [`secret`](Self::secret)
    /// overrides.
    ///
    /// The default is `FAIRLOCK_SERVERS`, or else `127.0.0.1:7420`.
    pub fn servers(mut self, servers: impl IntoServers) -> Self {
        self.options.servers = Some(servers.into_servers());
        self
    }

    /// Sets a literal prefix for all keys, such as `"billing:"`. Returned keys omit it.
    ///
    /// It counts towards the key length limit. The default is `FAIRLOCK_NAMESPACE`, or else none.
    pub fn namespace(mut self, prefix: impl AsRef<[u8]>) -> Self {
        self.options.namespace = Some(prefix.as_ref().to_vec());
        self
    }

    /// Passes reconnects, failovers, lost locks and failed releases to `callback`.
    ///
    /// By default they are logged with `tracing`. Without a subscriber, only the warnings about a
    /// long wait, an outage or a rejected connection are printed, on stderr. Either way, the
    /// records of a process are delivered in order on a dedicated thread, so a slow logger delays
    /// nothing else. If 1024 are waiting (512 for debug records), further ones are dropped, and a
    /// `log_dropped` record reports how many. Closing a client and exiting the process wait up to
    /// 250 ms for undelivered records.
    pub fn on_log(mut self, callback: impl Fn(&LogRecord) + Send + Sync + 'static) -> Self {
        self.on_log = Some(super::callback::on_log(callback));
        self
    }

    /// Sets whether to log a debug record for every `acquire` and `release`, with the wait or the
    /// hold time. See "Configuration and logging" in `docs/semantics.md`.
    ///
    /// With [`on_log`](Self::on_log), the default is false. Otherwise they are logged while
    /// `tracing` accepts debug events, and their `seconds` field is the
    /// [duration](LogRecord::duration).
    ///
    /// ```
    /// let builder = fairlock::Client::builder().log_locks(true).on_log(|record| {
    ///     if let ("acquire", Some(wait)) = (record.event, record.duration) {
    ///         println!("waited {wait:?}");
    ///     }
    /// });
    /// ```
    pub fn log_locks(mut self, enabled: bool) -> Self {
        self.log_locks = Some(enabled);
        self
    }

    /// Like `on_log`, with the restrictions of `Call::submit_inline`.
    ///
    /// The value that `callback` returns is dropped once the completions and loss listeners that
    /// accompany the record have run.
    #[doc(hidden)]
    pub fn on_log_inline<H: Send + 'static>(
        mut self,
        callback: impl Fn(&LogRecord) -> H + Send + Sync + 'static,
    ) -> Self {
        self.on_log = Some(Arc::new(move |record| Box::new(callback(record))));
        self
    }

    /// Sets the name shown for this client's locks, 1 to 128 bytes. The default is `hostname:pid`.
    pub fn name(mut self, name: impl AsRef<[u8]>) -> Self {
        self.options.name = Some(name.as_ref().to_vec());
        self
    }

    /// Sets the shared secret, or `user:password`, for authentication.
    ///
    /// The default is `FAIRLOCK_SECRET`, or else the contents of `FAIRLOCK_SECRET_FILE`.
    pub fn secret(mut self, secret: impl AsRef<[u8]>) -> Self {
        self.options.secret = Some(secret.as_ref().to_vec());
        self
    }

    /// Reads the [`secret`](Self::secret) from the first line of a file.
    ///
    /// The client reads the file again for each new connection, so the secret can be rotated. If the
    /// file has become missing or invalid, the client logs that and uses the previous secret.
    pub fn secret_file(mut self, path: impl AsRef<Path>) -> Self {
        self.options.secret_file = Some(path.as_ref().to_owned());
        self
    }

    /// Limits each connection attempt, including TLS and authentication. The default is 3 s.
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.options.connect_timeout = Some(timeout);
        self
    }

    /// Sets how long an acquire or a query keeps retrying while it reaches no active node. The
    /// default is 3 s.
    ///
    /// The call then fails with [`ConnectionFailed`](ErrorKind::ConnectionFailed), but never before
    /// one attempt per connection, which is all that zero allows. An acquire's wait still applies.
    /// See "Clients" in `docs/semantics.md`.
    pub fn retry_for(mut self, duration: Duration) -> Self {
        self.options.retry_for = Some(duration);
        self
    }

    /// Sets which redirects the client follows. The default is [`FollowRedirects::Any`].
    pub fn follow_redirects(mut self, policy: FollowRedirects) -> Self {
        self.options.follow_redirects = policy;
        self
    }

    /// Creates the client, which connects in the background.
    ///
    /// # Errors
    ///
    /// [`InvalidArgument`](ErrorKind::InvalidArgument) if an option or environment variable is
    /// invalid, a file cannot be loaded, or TLS is requested without the `tls` feature or without
    /// a crypto provider.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// let client = fairlock::Client::builder()
    ///     .servers("lock-1,lock-2,lock-3")
    ///     .secret_file("/run/secrets/fairlock")
    ///     .build()?;
    /// # Ok(()) }
    /// ```
    pub fn build(self) -> Result<Client, Error> {
        let group = self.group.clone();
        let config = self.load()?;
        let client = Client(Arc::new(ClientInner::new(config, group)));

        // Starts the session, which begins to connect.
        client.handle()?;
        Ok(client)
    }

    /// Returns the dialer and the secret, for tools that use the wire protocol directly.
    #[doc(hidden)]
    pub fn into_dialer_and_secret(self) -> Result<(Dialer, Option<Vec<u8>>), Error> {
        let config = self.load()?;
        Ok((config.dialer(), config.secret()))
    }

    /// Reads the `FAIRLOCK_*` variables from `variables` instead of the process's environment. This
    /// is for a host that keeps its own copy of the environment, such as Node.js.
    #[doc(hidden)]
    pub fn environment(mut self, variables: HashMap<String, String>) -> Self {
        self.environment = Some(variables);
        self
    }

    /// Replaces all options with those that a binding has collected.
    #[doc(hidden)]
    pub fn options(mut self, options: ClientOptions) -> Self {
        self.options = options;
        self
    }

    /// Adds the client to `group`, so that `ClientGroup::exit` ends its session.
    #[doc(hidden)]
    pub fn group(mut self, group: &ClientGroup) -> Self {
        self.group = Some(group.clone());
        self
    }

    /// Combines the options with the environment, and reads the files that they name.
    fn load(self) -> Result<LoadedConfig, Error> {
        let variable = |name: &str| match &self.environment {
            Some(variables) => variables.get(name).map(Into::into),
            None => std::env::var_os(name),
        };

        let client = self
            .options
            .resolve(Env(&variable), cfg!(feature = "tls"))?;
        LoadedConfig::new(client, self.on_log, self.log_locks)
    }
}

/// TLS options. Changed files are read again for new connections.
///
/// TLS uses the process's default rustls `CryptoProvider`. Install one before you build the client,
/// or enable the `aws-lc-rs` feature.
#[cfg(feature = "tls")]
impl ClientBuilder {
    /// Enables or disables TLS.
    ///
    /// By default, TLS is enabled if `FAIRLOCK_TLS` is `true` or any other TLS option is set, here
    /// or in the environment.
    pub fn tls(mut self, enabled: bool) -> Self {
        self.options.tls.enabled = Some(enabled);
        self
    }

    /// Sets the PEM file with the CAs that sign the servers' certificates.
    ///
    /// The default is `FAIRLOCK_CA_FILE`, or else the system's trust store.
    pub fn ca_file(mut self, path: impl AsRef<Path>) -> Self {
        self.options.tls.ca_file = Some(path.as_ref().to_owned());
        self
    }

    /// Sets the PEM file with the client's certificate chain. The default is `FAIRLOCK_CERT_FILE`.
    pub fn cert_file(mut self, path: impl AsRef<Path>) -> Self {
        self.options.tls.cert_file = Some(path.as_ref().to_owned());
        self
    }

    /// Sets the PEM file with the client's unencrypted key. The default is `FAIRLOCK_KEY_FILE`.
    pub fn key_file(mut self, path: impl AsRef<Path>) -> Self {
        self.options.tls.key_file = Some(path.as_ref().to_owned());
        self
    }

    /// Sets the name that server certificates must match.
    ///
    /// The default is `FAIRLOCK_SERVER_NAME`, or else the host of each address.
    pub fn server_name(mut self, name: impl Into<String>) -> Self {
        self.options.tls.server_name = Some(name.into());
        self
    }
}

impl fmt::Debug for ClientBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omit the options: the addresses are not validated yet and could contain a password.
        f.debug_struct("ClientBuilder").finish_non_exhaustive()
    }
}
