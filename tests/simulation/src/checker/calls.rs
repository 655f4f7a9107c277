//! Compares what a client reports to its application with what the nodes have told it.
//!
//! The traffic alone cannot show these bugs: a client that gives a grant back and queues again
//! looks like one that has used its lock and wants it once more.
//!
//! A call is recognized in the traffic by its lease, which the workload chooses at random. Calls
//! with the same lease can only excuse each other.

use super::replies::{Acquire, Pending};
use crate::time::{MS, Micros};
use fairlock_engine::locks::LockTable;
use fairlock_engine::time::Time;
use fairlock_protocol::{Millis, Token};
use std::collections::{BTreeMap, BTreeSet};

/// A grant that a node has sent to a call that has not completed.
struct Offer {
    lease: Millis,
    sent_at: Micros,
}

impl Offer {
    /// Returns until when the client cannot have run out of time to confirm the grant. It has about
    /// seven eighths of the lease (Leases 5 and 8), so half of it leaves an empirical margin.
    fn kept_until(&self) -> Micros {
        self.sent_at + self.lease.0 * MS / 2
    }
}

/// The acquire calls of the run, each identified by its lease.
#[derive(Default)]
pub(super) struct Calls {
    /// The calls for which a node has reported a busy key or sent a grant.
    answered: BTreeSet<Millis>,
    /// The calls that have had a grant or have completed.
    granted: BTreeSet<Millis>,
    /// The first grant of each pending call.
    offers: BTreeMap<Token, Offer>,
}

impl Calls {
    pub(super) fn found_busy(&mut self, lease: Millis) {
        self.answered.insert(lease);
    }

    pub(super) fn granted(&mut self, now: Micros, acquire: Acquire, token: Token) {
        let lease = acquire.lease;
        self.answered.insert(lease);

        // A chained grant is never the first of its call, even if the node has replaced the reply
        // to the first with an error.
        if self.granted.contains(&lease) || acquire.if_granted.is_some() {
            return;
        }

        self.granted.insert(lease);
        let offer = Offer {
            lease,
            sent_at: now,
        };
        self.offers.insert(token, offer);
    }

    /// Allows a call to give back a grant that a node has reported as stale. A grant can expire
    /// before it is sent, if its node is paused in between.
    pub(super) fn found_stale(&mut self, token: Token) {
        self.offers.remove(&token);
    }

    pub(super) fn completed(&mut self, lease: Millis) {
        self.granted.insert(lease);
        self.offers.retain(|_, offer| offer.lease != lease);
    }

    /// Checks a `WaitTimeout` (Clients 6).
    pub(super) fn check_contention(&self, lease: Millis) -> Result<(), String> {
        if self.answered.contains(&lease) {
            Ok(())
        } else {
            Err(format!(
                "no node found the key busy for the call with {lease:?}"
            ))
        }
    }

    /// Checks a release that a serving node has read. A call that still waits may give a grant back
    /// only if the node has lost it, or if it could not be confirmed in time.
    pub(super) fn check_release(&self, request: Pending, table: &LockTable) -> Result<(), String> {
        let token = request.token.expect("a release");
        let offer = self.offers.get(&token);
        let is_early = offer.is_some_and(|offer| request.read_at < offer.kept_until());

        // The time affects only the durations in the grants, which are not used here.
        if is_early && table.grants(Time(0)).any(|grant| grant.token == token) {
            Err(format!("a waiting call gave back the valid grant {token}"))
        } else {
            Ok(())
        }
    }
}
