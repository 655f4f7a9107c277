//! What the applications believe once the faults have ended (Clustering 20). No earlier fault
//! excuses a violation.

use super::holders::conflicts;
use crate::coverage::Coverage;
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
    /// Its locks, each with the time for which it can still rely on the lock.
    pub(crate) holds: Vec<(Hold, Micros)>,
    /// The leader that it has last observed, unless it does not observe.
    pub(crate) leader: Option<Option<Token>>,
}

/// Describes holders that are incompatible with each other.
pub(crate) fn overlap(beliefs: &[Beliefs]) -> Option<String> {
    let holds = || {
        beliefs
            .iter()
            .flat_map(|beliefs| &beliefs.holds)
            .map(|(hold, _)| hold)
    };

    holds().find_map(|hold| {
        let others =
            Vec::from_iter(holds().filter(|other| other.key == hold.key && *other != hold));
        let conflict = conflicts(hold, &others, &mut Coverage::default()).pop()?;
        Some(format!("{conflict:?} still overlap"))
    })
}

/// Describes a holder whose lock the active node lacks.
pub(crate) fn wrong_holder(beliefs: &[Beliefs], table: &LockTable, clock: Time) -> Option<String> {
    for (hold, remaining) in beliefs.iter().flat_map(|beliefs| &beliefs.holds) {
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
    let holds = beliefs.iter().flat_map(|beliefs| &beliefs.holds);
    let leading = holds.filter(|(hold, _)| hold.key.bytes() == ELECTION);
    let observed = beliefs.iter().filter_map(|beliefs| beliefs.leader);
    let leaders = Vec::from_iter(leading.map(|(hold, _)| Some(hold.token)).chain(observed));

    let agree = leaders.iter().all(|leader| *leader == leaders[0]);
    (!agree).then(|| format!("the applications name the leaders {leaders:?}"))
}
