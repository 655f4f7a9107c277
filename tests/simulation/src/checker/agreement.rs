//! What the applications believe once the faults have ended (Clustering 20). No earlier fault
//! excuses a violation.

use super::holders::conflicts;
use crate::history::Hold;
use crate::time::{MS, Micros, SECOND};
use crate::workload::ELECTION;
use fairlock_engine::locks::LockTable;
use fairlock_engine::time::Time;
use fairlock_protocol::Token;

/// How long after reconnection the applications may still be wrong (Clustering 20).
pub(crate) const AGREEMENT_TIME: Micros = 10 * SECOND;

/// What one application has learned from its session.
pub(crate) struct Beliefs {
    pub(crate) holds: Vec<HeldLock>,
    /// The leader that it has last observed. `None` if it does not observe, and `Some(None)` if it
    /// has observed that there is no leader.
    pub(crate) leader: Option<Option<Token>>,
}

/// A lock that an application believes it holds.
pub(crate) struct HeldLock {
    pub(crate) hold: Hold,
    /// How much longer the application may rely on it.
    pub(crate) remaining: Micros,
}

fn held_locks(beliefs: &[Beliefs]) -> impl Iterator<Item = &HeldLock> {
    beliefs.iter().flat_map(|beliefs| &beliefs.holds)
}

/// Describes holders that are incompatible with each other.
pub(crate) fn overlap(beliefs: &[Beliefs]) -> Option<String> {
    for HeldLock { hold, .. } in held_locks(beliefs) {
        let others: Vec<_> = held_locks(beliefs)
            .map(|lock| &lock.hold)
            .filter(|other| other.key == hold.key && *other != hold)
            .collect();
        if let Some(conflict) = conflicts(hold, &others).last() {
            return Some(format!("{conflict:?} still overlap"));
        }
    }
    None
}

/// Describes a holder whose lock is missing, stale or shorter on the active node.
pub(crate) fn wrong_holder(beliefs: &[Beliefs], table: &LockTable, clock: Time) -> Option<String> {
    for HeldLock { hold, remaining } in held_locks(beliefs) {
        let Some(grant) = table.grant(clock, hold.key.as_ref(), hold.token) else {
            return Some(format!("{hold:?} does not know that it lost its lock"));
        };
        if grant.outranked || grant.retained.is_some() {
            return Some(format!("{hold:?} does not know that its token is stale"));
        }
        if grant.remaining.0 * MS < *remaining {
            return Some(format!("{hold:?} relies on a longer lease than it has"));
        }
    }
    None
}

/// Describes how the observers disagree with each other, or with an application that leads.
pub(crate) fn wrong_leader(beliefs: &[Beliefs]) -> Option<String> {
    let leading = held_locks(beliefs)
        .filter(|lock| lock.hold.key.bytes() == ELECTION)
        .map(|lock| Some(lock.hold.token));
    let observed = beliefs.iter().filter_map(|beliefs| beliefs.leader);
    let leaders = Vec::from_iter(leading.chain(observed));

    let agree = leaders.iter().all(|leader| *leader == leaders[0]);
    (!agree).then(|| format!("the applications name the leaders {leaders:?}"))
}
