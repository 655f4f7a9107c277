//! Compares what a client reports to its application with what the nodes have told it.
//!
//! The traffic alone cannot show these bugs: a client that gives a grant back and queues again
//! looks like one that has used its lock and wants it once more.
//!
//! A call is recognized in the traffic by its lease, which the workload chooses at random. Calls
//! with the same lease can only excuse each other.

use super::replies::Pending;
use crate::network::node_address;
use crate::time::{MS, Micros, SECOND};
use fairlock_engine::locks::{node_of, term_of};
use fairlock_protocol::{Millis, Token};
use std::collections::{BTreeMap, BTreeSet};

/// How long a client may believe a node that has named the wrong one as active: until it finds
/// that one stalled (Clients 4).
const RUMOUR: Micros = 2 * SECOND + 100 * MS;

#[derive(Default)]
pub(super) struct Calls {
    /// The calls for which a node has reported a busy key or sent a grant.
    answered: BTreeSet<Millis>,
    /// The calls that have had a grant or have completed.
    granted: BTreeSet<Millis>,
    /// The first grant of each pending call, with its lease and the time when it was sent.
    offers: BTreeMap<Token, (Millis, Micros)>,
    /// When a notification, a redirect or a status last named each address as active.
    named_at: BTreeMap<String, Micros>,
    /// The end of the last pause of any client.
    resumed_at: Micros,
}

impl Calls {
    pub(super) fn found_busy(&mut self, lease: Millis) {
        self.answered.insert(lease);
    }

    pub(super) fn named(&mut self, now: Micros, address: &str) {
        self.named_at.insert(address.to_owned(), now);
    }

    /// A paused client reads the replies that name a node only when it resumes.
    pub(super) fn delay_rumours(&mut self, until: Micros) {
        self.resumed_at = self.resumed_at.max(until);
    }

    pub(super) fn granted(&mut self, now: Micros, lease: Millis, token: Token) {
        self.answered.insert(lease);
        if self.granted.insert(lease) {
            self.offers.insert(token, (lease, now));
        }
    }

    /// A grant can expire before it is sent, if its node is paused in between.
    pub(super) fn found_stale(&mut self, token: Token) {
        self.offers.remove(&token);
    }

    pub(super) fn completed(&mut self, lease: Millis) {
        self.granted.insert(lease);
        self.offers.retain(|_, (offered, _)| *offered != lease);
    }

    /// Checks a `WaitTimeout` (Clients 6).
    pub(super) fn check_contention(&self, lease: Millis) -> Result<(), String> {
        match self.answered.contains(&lease) {
            true => Ok(()),
            false => Err(format!(
                "no node found the key busy for the call with {lease:?}"
            )),
        }
    }

    /// Checks a release that a serving node has read in `term`. A call that still waits may give a
    /// grant back only if its node was said to be replaced, or if it could not be confirmed in time.
    pub(super) fn check_release(&self, request: Pending, term: u32) -> Result<(), String> {
        let token = request.token.expect("a release");
        let own = node_address(request.node);
        let seems_replaced = |since: Micros| {
            let is_recent = |at: Micros| at.max(self.resumed_at) + RUMOUR > since;
            let mut named = self.named_at.iter();
            named.any(|(address, at)| *address != own && is_recent(*at))
        };
        match self.offers.get(&token) {
            Some((lease, sent_at))
                if (usize::from(node_of(token)), term_of(token)) == (request.node, term)
                    && request.read_at < sent_at + lease.0 * MS / 2
                    && !seems_replaced(*sent_at) =>
            {
                Err(format!("a waiting call gave back the valid grant {token}"))
            }
            _ => Ok(()),
        }
    }
}
