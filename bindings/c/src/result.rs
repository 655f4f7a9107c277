//! The results of queries, which own the strings that their structs point to.

use crate::types::{millis, nul_terminated};
use fairlock::{HeldLock, Leader, Mode, Status, Waiter};
use std::ffi::{c_char, c_int};
use std::ptr;

/// The mode of a lock with one holder.
pub const FAIRLOCK_EXCLUSIVE: c_int = 0;
/// The mode of a lock that was requested with `shared`.
pub const FAIRLOCK_SHARED: c_int = 1;
/// The mode of a semaphore's permit, which was requested with `limit`.
pub const FAIRLOCK_PERMIT: c_int = 2;

/// A held lock, as reported by the server.
#[repr(C)]
pub struct fairlock_held_lock {
    /// The key, followed by a NUL.
    pub key: *const c_char,
    /// The length of the key in bytes, without the NUL.
    pub key_length: usize,
    /// The holder's fencing token.
    pub token: u64,
    /// The time until the lease expires.
    pub remaining_ms: u64,
    /// The number of requests queued for the key.
    pub waiters: u64,
    /// The holder's client name, or NULL if it sent none.
    pub name: *const c_char,
    /// The holder's "ip:port", as seen by the server.
    pub address: *const c_char,
    /// FAIRLOCK_EXCLUSIVE, FAIRLOCK_SHARED or FAIRLOCK_PERMIT.
    pub mode: c_int,
    /// The limit with which permits were requested, or 0 for a lock.
    pub limit: u32,
    /// The number of permits, or 1 for a lock.
    pub weight: u32,
    /// The number of holders of the key.
    pub holders: u64,
    /// The sum of the weights of those holders.
    pub held_weight: u64,
    /// The time since the grant.
    pub age_ms: u64,
    /// The holder's authenticated user, or NULL if it did not log in as a user.
    pub user: *const c_char,
    /// "held"; "disconnected" if the grant is valid but its client has no connection to the server;
    /// "released" or "expired" if only `min_hold_ms` keeps the key held; or "outranked" if it was
    /// evicted or lost a conflict, and awaits its release or expiry.
    pub state: *const c_char,
    /// The value that the holder published, followed by a NUL, or NULL if there is none.
    pub value: *const c_char,
    /// The length of the value in bytes, without the NUL.
    pub value_length: usize,
}

/// A queued acquire request.
#[repr(C)]
pub struct fairlock_waiter {
    /// The position in the queue, starting at 1.
    pub position: u64,
    /// The time spent in the queue so far.
    pub waited_ms: u64,
    /// The waiter's client name, or NULL if it sent none.
    pub name: *const c_char,
    /// The waiter's "ip:port", as seen by the server.
    pub address: *const c_char,
    /// FAIRLOCK_EXCLUSIVE, FAIRLOCK_SHARED or FAIRLOCK_PERMIT.
    pub mode: c_int,
    /// The limit with which permits were requested, or 0 for a lock.
    pub limit: u32,
    /// The number of permits, or 1 for a lock.
    pub weight: u32,
    /// The waiter's authenticated user, or NULL if it did not log in as a user.
    pub user: *const c_char,
}

/// The leader of an election.
#[repr(C)]
pub struct fairlock_leader {
    /// The fencing token of this leadership.
    pub token: u64,
    /// The value that the leader campaigned with, followed by a NUL.
    pub value: *const c_char,
    /// The length of the value in bytes, without the NUL.
    pub value_length: usize,
    /// The leader's client name, or NULL if it sent none.
    pub name: *const c_char,
}

/// The status of a node.
#[repr(C)]
pub struct fairlock_node_status {
    /// "starting", "standby", "active" or "leaving".
    pub role: *const c_char,
    /// The node's address.
    pub node: *const c_char,
    /// The active node's address, or NULL if it is unknown.
    pub active: *const c_char,
    /// The comma-separated addresses of the standbys that replicate this node.
    pub standbys: *const c_char,
    /// The comma-separated addresses of all nodes in the cluster, highest priority first.
    pub peers: *const c_char,
    /// The current term, which forms the upper 32 bits of new fencing tokens.
    pub term: u32,
    /// The number of held keys.
    pub held: u64,
    /// The number of queued acquire requests.
    pub waiting: u64,
    /// The number of client connections.
    pub connections: u64,
    /// The number of voting members in Raft mode, or 0 in priority mode.
    pub voters: u64,
    /// Nonzero if a requested handoff keeps a lower-priority node active.
    pub preemption_suspended: c_int,
    /// The node's misconfiguration, journal failure or wait for absent peers, or NULL.
    pub problem: *const c_char,
    /// The ID of the node's cluster as 16 hex digits, or NULL until it has formed or joined one.
    pub cluster_id: *const c_char,
    /// The node's software version, such as "0.1.0".
    pub version: *const c_char,
}

/// The immutable result of a query. It owns all structs and strings that are obtained from it.
/// Free it with fairlock_result_free().
#[derive(Default)]
pub struct fairlock_result {
    pub(crate) locks: Vec<fairlock_held_lock>,
    pub(crate) waiters: Vec<fairlock_waiter>,
    pub(crate) count: u64,
    pub(crate) leader: Option<fairlock_leader>,
    pub(crate) node: Option<fairlock_node_status>,
    pub(crate) next: Option<Vec<u8>>,
    /// Storage for the strings in the other fields.
    strings: Vec<Vec<u8>>,
}

impl fairlock_result {
    /// Returns a NUL-terminated copy of `string` that lives as long as this result. Moving a `Vec`
    /// does not move its contents, so the pointer stays valid when `strings` grows.
    fn store(&mut self, string: impl AsRef<[u8]>) -> *const c_char {
        let string = nul_terminated(string);
        let pointer = string.as_ptr().cast();
        self.strings.push(string);
        pointer
    }

    /// Like [`Self::store`], but returns NULL for `None`.
    fn store_optional(&mut self, string: Option<impl AsRef<[u8]>>) -> *const c_char {
        match string {
            Some(string) => self.store(string),
            None => ptr::null(),
        }
    }

    pub(crate) fn push_lock(&mut self, lock: HeldLock) {
        let lock = fairlock_held_lock {
            key: self.store(&lock.key_bytes),
            key_length: lock.key_bytes.len(),
            token: lock.token.get(),
            remaining_ms: millis(lock.remaining),
            waiters: lock.waiters,
            name: self.store_optional(lock.name),
            address: self.store(lock.address),
            mode: mode(lock.mode),
            limit: lock.mode.limit().map_or(0, u32::from),
            weight: lock.mode.weight(),
            holders: lock.holders,
            held_weight: lock.held_weight,
            age_ms: millis(lock.age),
            user: self.store_optional(lock.user),
            state: self.store(lock.state.as_str()),
            value_length: lock.value_bytes.as_ref().map_or(0, Vec::len),
            value: self.store_optional(lock.value_bytes),
        };
        self.locks.push(lock);
    }

    pub(crate) fn push_waiter(&mut self, waiter: Waiter) {
        let waiter = fairlock_waiter {
            position: waiter.position,
            waited_ms: millis(waiter.waited),
            user: self.store_optional(waiter.user),
            name: self.store_optional(waiter.name),
            address: self.store(waiter.address),
            mode: mode(waiter.mode),
            limit: waiter.mode.limit().map_or(0, u32::from),
            weight: waiter.mode.weight(),
        };
        self.waiters.push(waiter);
    }

    pub(crate) fn set_leader(&mut self, leader: Option<Leader>) {
        self.leader = leader.map(|leader| fairlock_leader {
            token: leader.token.get(),
            value: self.store(&leader.value_bytes),
            value_length: leader.value_bytes.len(),
            name: self.store_optional(leader.name),
        });
    }

    pub(crate) fn set_node(&mut self, status: Status) {
        self.node = Some(fairlock_node_status {
            role: self.store(status.role.as_str()),
            node: self.store(status.node),
            active: self.store_optional(status.active),
            standbys: self.store(status.standbys.join(",")),
            peers: self.store(status.peers.join(",")),
            term: status.term,
            held: status.held,
            waiting: status.waiting,
            connections: status.connections,
            voters: status.voters.unwrap_or(0),
            preemption_suspended: status.preemption_suspended.into(),
            problem: self.store_optional(status.problem),
            cluster_id: self.store_optional(status.cluster_id),
            version: self.store(status.version),
        });
    }
}

fn mode(mode: Mode) -> c_int {
    match mode {
        Mode::Shared => FAIRLOCK_SHARED,
        Mode::Permit(_) => FAIRLOCK_PERMIT,
        _ => FAIRLOCK_EXCLUSIVE,
    }
}
