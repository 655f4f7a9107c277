//! The results of lock table queries.

use crate::locks::collections::RequestSlot;
use crate::record::{Owner, WaiterId};
use fairlock_protocol::{GrantState, KeyRef, Millis, Mode, Token, ValueRef};

/// A node-local handle to a grant. It is safe to use after the grant has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GrantId {
    /// The fencing token.
    pub token: Token,
    pub(in crate::locks) slot: RequestSlot,
}

/// The oldest and the newest grant of a key at some moment. If two of these have either grant in
/// common, the key counts as stuck: its waiters were blocked by the same holder at both moments.
#[derive(Clone, Copy)]
pub(in crate::locks) struct Blockers {
    /// The oldest grant. A single shared holder that stays blocks every exclusive request, even
    /// while others come and go. This is `None` for a semaphore, whose waiters can use the other
    /// permits.
    pub(super) oldest: Option<GrantId>,
    /// The newest grant. If it is unchanged, no later grant holds the key.
    pub(super) newest: Option<GrantId>,
}

impl Blockers {
    /// Returns whether the oldest or the newest grant is the same in both.
    pub(in crate::locks) fn overlaps(self, other: Self) -> bool {
        (self.oldest.is_some() && self.oldest == other.oldest)
            || (self.newest.is_some() && self.newest == other.newest)
    }
}

/// A held key and one of its holders.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LockRow<'a> {
    /// The key.
    pub key: KeyRef<'a>,
    /// The fencing token.
    pub token: Token,
    /// The time until the lease expires, or until a retained grant is removed.
    pub remaining: Millis,
    /// The time since the grant.
    pub held_for: Millis,
    /// Whether the grant is still valid. Never `Disconnected`, which only the engine can tell.
    pub state: GrantState,
    /// Whether the grant was evicted.
    pub evicted: bool,
    /// The longest time for which the grant still holds its key, or `None` if it can be renewed.
    pub free_in: Option<Millis>,
    /// The length of the queue.
    pub waiters: u64,
    /// The holder.
    pub owner: &'a Owner,
    /// The mode of the grant.
    pub mode: Mode,
    /// The number of holders of the key.
    pub holders: u64,
    /// The sum of the weights of those holders.
    pub held_weight: u64,
    /// The value that the holder published.
    pub value: Option<ValueRef<'a>>,
}

/// A waiting request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WaiterRow<'a> {
    /// The position in the queue, starting at 1.
    pub position: u64,
    /// The time since the request joined the queue.
    pub waited: Millis,
    /// The sender of the request.
    pub owner: &'a Owner,
    /// The requested mode.
    pub mode: Mode,
    /// Resumes the listing after this row.
    pub cursor: QueueCursor,
}

/// A position in the listing of a queue. It stays valid when waiters leave.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QueueCursor {
    /// The last waiter that was listed. The listing resumes at the next higher ID.
    pub(super) waiter: WaiterId,
    /// The position that was reported for that waiter. The numbering continues from it.
    pub(super) position: u64,
}
