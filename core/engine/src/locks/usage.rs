//! What each user has in a table or a queue, and the counters of each user.
//!
//! Requests update these by [`UserId`]. An ID is already a hash of a name from the users file,
//! which clients cannot choose, so the maps need no seeded hash function.

use crate::record::UserId;
use rustc_hash::FxHashMap;
use std::ops::{AddAssign, SubAssign};

/// The resources of one request, or the sum of several.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    /// The bytes that count towards `max_memory`.
    pub bytes: u64,
    /// Grants that hold a key.
    pub holders: u64,
    /// Waiters, including disconnected ones.
    pub waiters: u64,
}

impl Usage {
    /// Returns the usage of an item that is neither a holder nor a waiter.
    pub(crate) fn memory(bytes: u64) -> Self {
        Self {
            bytes,
            ..Self::default()
        }
    }
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.holders += other.holders;
        self.waiters += other.waiters;
    }
}

impl SubAssign for Usage {
    fn sub_assign(&mut self, other: Self) {
        self.bytes -= other.bytes;
        self.holders -= other.holders;
        self.waiters -= other.waiters;
    }
}

/// Resources in use, in total and by each user.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(crate) struct UsageByUser {
    total: Usage,
    /// Has no entry for a user that uses nothing.
    by_user: FxHashMap<UserId, Usage>,
}

impl UsageByUser {
    pub(crate) fn total(&self) -> Usage {
        self.total
    }

    pub(crate) fn of(&self, user: UserId) -> Usage {
        self.by_user.get(&user).copied().unwrap_or_default()
    }

    pub(crate) fn add(&mut self, user: Option<UserId>, usage: Usage) {
        self.total += usage;
        if let Some(user) = user {
            *self.by_user.entry(user).or_default() += usage;
        }
    }

    pub(crate) fn remove(&mut self, user: Option<UserId>, usage: Usage) {
        self.total -= usage;
        if let Some(user) = user {
            let used = self.by_user.get_mut(&user).expect("the usage was added");
            *used -= usage;
            if *used == Usage::default() {
                self.by_user.remove(&user);
            }
        }
    }
}

/// The events of one user on this node. Like all counters, they exclude replicated changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct UserCounters {
    /// Leases that expired, other than those of evicted grants.
    pub expired: u64,
    /// Grants that were evicted.
    pub evicted: u64,
    /// Waits that ended without a grant.
    pub failed_waits: u64,
}

/// The counters of the users in the users file, which bounds their number.
#[derive(Clone, Default)]
pub(crate) struct CountersByUser {
    by_user: FxHashMap<UserId, UserCounters>,
    /// For requests without a user, or whose user is not in the file.
    other: UserCounters,
}

impl CountersByUser {
    /// Replaces the set of users. Those that stay keep their counts.
    pub(crate) fn set_users(&mut self, users: impl Iterator<Item = UserId>) {
        let previous = std::mem::take(&mut self.by_user);
        self.by_user = users
            .map(|user| (user, previous.get(&user).copied().unwrap_or_default()))
            .collect();
    }

    pub(crate) fn of(&self, user: Option<UserId>) -> UserCounters {
        let own = user.and_then(|user| self.by_user.get(&user));
        own.copied().unwrap_or(self.other)
    }

    pub(super) fn of_mut(&mut self, user: Option<UserId>) -> &mut UserCounters {
        let own = user.and_then(|user| self.by_user.get_mut(&user));
        own.unwrap_or(&mut self.other)
    }
}
