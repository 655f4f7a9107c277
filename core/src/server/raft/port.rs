//! Reports to the Raft log whether this node can accept new connections (Raft mode 16).

use crate::net::tls::Acceptor;
use crate::server::accepts::AcceptHistory;
use crate::server::clock;
use fairlock_raft::{PortFault, PortState};
use std::sync::Arc;

/// A certificate *expires soon* during its last this many seconds. The certificates of a cluster
/// are often issued moments apart, and the first expiry must not cause a handoff to nodes that can
/// no longer connect to each other when it completes. This also allows for some clock skew.
const EXPIRY_MARGIN_SECONDS: u64 = 60;

/// Derives the [`PortState`] from the listener's accepts and the current certificate.
#[derive(Clone)]
pub(super) struct PortMonitor {
    accepts: Arc<AcceptHistory>,
    /// `None` without TLS.
    acceptor: Option<Arc<Acceptor>>,
}

impl PortMonitor {
    pub(super) fn new(accepts: Arc<AcceptHistory>, acceptor: Option<Arc<Acceptor>>) -> Self {
        Self { accepts, acceptor }
    }

    pub(super) fn state(&self) -> PortState {
        // Only the node's own certificate counts, because clients may not need an intermediate.
        let not_after = self.acceptor.as_ref().and_then(|tls| tls.leaf_not_after());
        let expires_within = |seconds: u64| {
            not_after.is_some_and(|time| clock::unix_time().as_secs() + seconds > time)
        };

        let now = clock::time();
        let fault = if expires_within(0) {
            Some(PortFault::CertificateExpired)
        } else if self.accepts.is_out_of_descriptors(now) {
            Some(PortFault::OutOfDescriptors)
        } else {
            None
        };

        PortState {
            fault,
            expires_soon: expires_within(EXPIRY_MARGIN_SECONDS),
            flooded: self.accepts.is_flooded(now),
        }
    }
}
