//! Leader election.

use super::acquire::Acquire;
use super::call::Call;
use super::handle::ClientInner;
#[cfg(doc)]
use crate::Client;
use fairlock_protocol::{Key, Token};
use fairlock_session::{CallOutcome, Command, Error, Leader, Target};
use std::sync::Arc;

/// A leader election, created by [`Client::election`].
///
/// The leader holds an exclusive lock that its campaign acquired, and the other candidates wait in
/// the queue. A leader can be deposed like any holder, so it must watch
/// [`Lock::wait_lost`](crate::Lock::wait_lost) and fence its writes. See "Elections" under
/// "Clients" in `docs/semantics.md`.
///
/// ```
/// # async fn schedule_jobs() {}
/// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
/// let leadership = client.election("scheduler").campaign("10.0.0.5:80").await?;
/// tokio::select! {
///     () = schedule_jobs() => {}
///     _ = leadership.wait_lost() => eprintln!("no longer the leader"),
/// }
/// leadership.resign().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Election {
    client: Arc<ClientInner>,
    key: Vec<u8>,
}

impl Election {
    pub(super) fn new(client: Arc<ClientInner>, key: Vec<u8>) -> Self {
        Self { client, key }
    }

    /// Waits to become the leader, and then publishes `value` (up to 512 bytes).
    ///
    /// The leadership is renewed automatically. Its lease (30 s by default, at least 1 s) bounds
    /// how long a crashed leader goes unreplaced; see also [`Acquire::release_after_disconnect`].
    /// Dropping the future withdraws the candidacy.
    /// Without a wait limit, the campaign outlasts any outage, and logs a warning instead of
    /// failing.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::acquire`]. [`Acquire::shared`] and [`Acquire::limit`] are invalid.
    pub fn campaign(&self, value: impl AsRef<[u8]>) -> Acquire {
        let acquire = Acquire::waiting(self.client.handle(), self.key().map(Target::Campaign));
        acquire.value(value)
    }

    /// Returns the current leader, if any. This needs the `inspect` permission.
    ///
    /// # Errors
    ///
    /// A [common error](Client#errors).
    pub fn leader(&self) -> Call<Option<Leader>> {
        self.call(|key| Command::Leader { key })
    }

    /// Waits until the leader's token differs from `known`, and returns the new leader, if any.
    ///
    /// The call keeps retrying through failovers and outages until it is cancelled.
    ///
    /// # Errors
    ///
    /// A [common error](Client#errors) other than `ConnectionFailed`.
    pub fn changed(&self, known: Option<Token>) -> Call<Option<Leader>> {
        self.call(|key| Command::Observe { key, known })
    }

    /// Returns an observer that yields the current leader and then each change.
    ///
    /// ```
    /// # async fn example(client: fairlock::Client) -> Result<(), fairlock::Error> {
    /// let mut observer = client.election("scheduler").observe();
    /// loop {
    ///     println!("leader: {:?}", observer.recv().await?);
    /// }
    /// # }
    /// ```
    pub fn observe(&self) -> Observer {
        Observer {
            election: self.clone(),
            last_seen: LastSeen::Nothing,
        }
    }

    fn key(&self) -> Result<Key, Error> {
        self.client.config.client.namespace.key(&self.key)
    }

    fn call(&self, command: impl FnOnce(Key) -> Command) -> Call<Option<Leader>> {
        let command = self.key().map(command);
        Call::new(self.client.handle(), command, |outcome, _| match outcome {
            CallOutcome::Leader(leader) => leader,
            other => unreachable!("observe returned {other:?}"),
        })
    }
}

/// Follows the leader of an election. Created by [`Election::observe`].
#[derive(Debug)]
pub struct Observer {
    election: Election,
    last_seen: LastSeen,
}

/// The result that an [`Observer`] returned last.
#[derive(Clone, Copy, Debug)]
enum LastSeen {
    /// It has not returned a result yet.
    Nothing,
    NoLeader,
    Leader(Token),
}

impl Observer {
    /// Returns the current leader on the first call, and waits for a change on later ones.
    ///
    /// `None` means that there is no leader. Leaders that come and go between two calls are
    /// skipped. This method is cancel safe.
    ///
    /// # Errors
    ///
    /// The errors of [`Election::leader`], and later those of [`Election::changed`].
    pub async fn recv(&mut self) -> Result<Option<Leader>, Error> {
        let leader = match self.last_seen {
            LastSeen::Nothing => self.election.leader().await?,
            LastSeen::NoLeader => self.election.changed(None).await?,
            LastSeen::Leader(token) => self.election.changed(Some(token)).await?,
        };

        self.last_seen = match &leader {
            Some(leader) => LastSeen::Leader(leader.token),
            None => LastSeen::NoLeader,
        };
        Ok(leader)
    }
}
