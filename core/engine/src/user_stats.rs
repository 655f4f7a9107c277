//! The figures of each user, for the admin API. See "Users" in `docs/monitoring.md`.

use crate::acl::{Acl, LoginCounts, Users};
use crate::locks::{CountersByUser, Engine, Usage, UsageByUser, UserCounters};
use crate::record::UserId;
use std::sync::Arc;

/// The figures of one user.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct UserStats {
    /// The user's name. `None` stands for the clients without a user, and for removed users.
    pub name: Option<String>,
    /// The holders, waiters and memory. A standby reports its replica.
    pub usage: Usage,
    /// The user's own memory limit, if it has one.
    pub max_memory: Option<u64>,
    /// Counters since startup.
    pub counters: UserCounters,
    /// The logins on this node with each of the user's secrets, in the order of the users file.
    /// Without a user, these are the logins with each shared secret.
    pub logins: Vec<u64>,
}

/// A point-in-time copy of the figures of all users.
///
/// Taking it copies only flat tables of numbers, to keep the node's step short. Another thread
/// then joins them with [`Self::to_stats`].
pub struct UsersSnapshot {
    users: Arc<Users>,
    shared_secrets: usize,
    /// The node's `max_memory`.
    max_memory: u64,
    logins: LoginCounts,
    requests: UsageByUser,
    observers: UsageByUser,
    counters: CountersByUser,
}

impl UsersSnapshot {
    pub(crate) fn new(acl: &Acl, engine: &Engine) -> Self {
        Self {
            users: acl.users().clone(),
            shared_secrets: acl.secret_count(),
            max_memory: engine.stats().max_memory,
            logins: acl.logins().clone(),
            requests: engine.table().usage().clone(),
            observers: engine.observers().usage().clone(),
            counters: engine.user_counters().clone(),
        }
    }

    /// Returns an entry without a name, followed by one for each user in the order of their names.
    pub fn to_stats(&self) -> Vec<UserStats> {
        let mut unclaimed = self.requests.total();
        unclaimed += self.observers.total();

        let mut stats = Vec::with_capacity(self.users.len() + 1);
        for (name, user) in self.users.iter() {
            let mut usage = self.requests.of(user.id());
            usage += self.observers.of(user.id());
            unclaimed -= usage;

            stats.push(UserStats {
                name: Some(name.clone()),
                usage,
                max_memory: user.max_memory(self.max_memory),
                counters: self.counters.of(Some(user.id())),
                logins: self.logins(Some(user.id()), user.credentials().len()),
            });
        }

        let unnamed = UserStats {
            name: None,
            usage: unclaimed,
            max_memory: None,
            counters: self.counters.of(None),
            logins: self.logins(None, self.shared_secrets),
        };
        stats.insert(0, unnamed);
        stats
    }

    fn logins(&self, user: Option<UserId>, secrets: usize) -> Vec<u64> {
        (0..secrets)
            .map(|index| self.logins.get(&(user, index)).copied().unwrap_or(0))
            .collect()
    }
}
