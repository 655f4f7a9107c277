//! Refuses the requests whose leases the journal cannot protect (Durability 6 and 8).
//!
//! The commit gate would fail them too, but only after the table has changed.

use crate::locks::MAX_SHORT_LEASE;
use crate::reply::Subject;
use crate::store::Store;
use fairlock_protocol::{Reply, Request};

/// Returns whether a request asks for a lease or `min_hold` that outlasts the pause after a restart.
fn is_long(request: &Request<'_>) -> bool {
    match *request {
        Request::Acquire {
            lease, min_hold, ..
        } => lease.max(min_hold.unwrap_or_default()) > MAX_SHORT_LEASE,
        Request::Renew { lease, .. } | Request::Attach { lease, .. } => lease > MAX_SHORT_LEASE,
        _ => false,
    }
}

/// Returns the error for an acquire, a renewal or an attach, if the journal rejects it.
#[inline]
pub(super) fn refusal<'a>(store: &mut Store, request: &Request<'a>) -> Option<Reply<'a>> {
    if !store.journal.rejects_long_grants() {
        None
    } else if store.journal.rejects_grants() {
        Some(Subject::of(request).journal_failure())
    } else if needs_fsync(store, request) {
        Some(Subject::of(request).long_grant_failure())
    } else {
        None
    }
}

fn needs_fsync(store: &mut Store, request: &Request<'_>) -> bool {
    if !is_long(request) {
        return false;
    }
    let Request::Renew {
        key, token, lease, ..
    } = *request
    else {
        return true;
    };

    // The current lease covers a renewal that is no longer, if it is durable. A stale token gets
    // its usual reply.
    match store.engine.lease_of(key, token) {
        Some(current) => lease > current || store.unsynced_index(token).is_some(),
        None => false,
    }
}
