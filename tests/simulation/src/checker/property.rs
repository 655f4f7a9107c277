//! The properties that the checkers verify, and the report of a violation.

use crate::time::{Micros, seconds};
use std::fmt;

/// A property that holds unless the faults excuse it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Property {
    /// A writer is a key's only holder, and a semaphore has no more holders than its limit.
    MutualExclusion,
    /// An acknowledged grant exists until it is released or expires.
    Durability,
    /// A lease ends no later than its grant, its renewals and the failovers allow.
    LeasesEndOnTime,
    /// In Raft mode, a grant that was reported as released or expired never returns.
    EndsAreFinal,
    /// After healing, every grant that a surviving node knew is held.
    MergeKeepsGrants,
    /// After healing, no grant is held whose release a surviving node knew.
    MergeKeepsReleases,
    /// Every loss of a lock has a specific cause.
    LossHasWitness,
    /// A holder soon learns that a call by token or a forced release has ended its grant.
    LossIsReported,
    /// Soon after the faults, the applications hold what they believe they hold, the holders of
    /// each key are compatible, and all observers name the same leader.
    Agreement,
    /// A node that stops being active redirects only to a node that has its grants.
    MergeBeforeRedirect,
    /// No node grants a key that it knows another client holds, even in a split brain.
    GrantsOnlyFreeKeys,
    /// A counter with two-step fencing loses no update.
    FencedCounter,
    /// Within a minute of the last fault, the fence accepts every holder and every new token.
    FencedWorkResumes,
    /// After the faults, every waiter is served and every key becomes free.
    NoStuckKeys,
    /// A lock is released only if its holder asks, even after a loss, and then a node receives the
    /// release.
    Releases,
    /// Waiters are served in order.
    Fifo,
    /// A node executes a chained acquire only after granting its predecessor, with a lower token.
    Chains,
    /// A waiting client does not give back a valid grant, which would cost it its place.
    KeepsGrant,
    /// `WaitTimeout` means that a node found the key held or queued for, or had sent a grant.
    Contention,
    /// No two requests get the same token.
    TokenUniqueness,
    /// Tokens increase in real time.
    TokenOrder,
    /// Each request gets one reply, on time.
    Replies,
    /// A client does not resend a request without a backoff.
    Backoff,
    /// Exactly one attach of a held token succeeds, and gets a higher token.
    Attach,
    /// An observer receives only changes, each with the value that the leader published.
    Observers,
    /// Clients end waits, complete renewals and queries, and report lost locks on time.
    Deadlines,
    /// No call fails in a rolling restart, no unlimited wait or lock ends because of a slow path,
    /// no node with a healthy disk exits by itself, and ordinary operations cause no long outage.
    Availability,
    /// At most one node serves.
    SingleActive,
    /// After the faults, the right node is active and all replicas agree.
    Convergence,
    /// After the clients finish, no lock, waiter, request or connection is left.
    NoLeaks,
    /// No assertion fails.
    NoPanics,
}

/// A failed check.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The violated property.
    pub property: Property,
    /// The simulated time of detection.
    pub at: Micros,
    /// The evidence.
    pub message: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:?} violated at {:.6} s: {}",
            self.property,
            seconds(self.at),
            self.message
        )
    }
}
