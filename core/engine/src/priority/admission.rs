//! Decides from the peers' handshake replies whether this node is misconfigured and must not serve
//! (Clustering 16 and "Misconfiguration" in `docs/semantics.md`).
//!
//! Nodes that reject each other exchange no heartbeats, so the election cannot see both. Instead,
//! each reply carries the responder's [`Standing`]. Rejected dials are repeated, and only the
//! latest result counts, so an exclusion ends with its cause.
//!
//! A listener that has not proved the cluster secret has no standing, so it never excludes this
//! node. It may be an active peer with a mistyped secret, so it still blocks this node's startup.
//!
//! A rejecting peer does not block the startup if it is excluded itself. Nor does it if it is
//! neither active nor accepted by any node, while another peer accepts this one
//! (Misconfiguration 4).
//!
//! An excluded node that was active resumes in a new term. Its grants are not merged into a node
//! that rejects it. If two active nodes exclude each other, the one that resumes may have stopped
//! serving until its next dial (Misconfiguration 3).

use super::link::{HandshakeResult, Link};
use crate::cluster::NodeId;
use crate::cluster::handshake::{PeerHandshake, Responder, Standing};
use std::collections::BTreeMap;

/// Why a node does not serve.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(super) enum AdmissionError<'a> {
    #[error("rejected by peer {peer}: {reason}")]
    Rejected { peer: &'a str, reason: &'a str },
    #[error("peer {peer} is this node, but `node` is {node}; set `node` to this host's entry")]
    DialedSelf { peer: &'a str, node: &'a str },
    #[error(
        "active peer {peer} cannot connect to this node at {node}; check `node`, `listen`, DNS \
         and firewalls"
    )]
    Unreachable { peer: &'a str, node: &'a str },
}

/// Detects misconfiguration from the peers' handshake replies.
pub(super) struct Admission<'a> {
    pub(super) links: &'a BTreeMap<NodeId, Link>,
    /// This node's entry in the peer list.
    pub(super) node: &'a str,
    pub(super) incarnation: u64,
    /// Whether this node has the active role, even if it is excluded.
    pub(super) active: bool,
    /// Whether this node has neither a synced replica nor an active node to follow.
    pub(super) joining: bool,
}

impl<'a> Admission<'a> {
    /// Returns why this node must neither serve nor be promoted.
    pub(super) fn exclusion(&self) -> Option<AdmissionError<'a>> {
        self.links.values().find_map(|link| self.exclusion_by(link))
    }

    /// Returns the exclusion that follows from the latest handshake with `link`'s peer.
    fn exclusion_by(&self, link: &'a Link) -> Option<AdmissionError<'a>> {
        let result = link.last_handshake()?;
        let responder = result.responder()?;
        let peer = link.address();
        let node = self.node;

        if responder.incarnation == self.incarnation {
            // For an established node, the likelier cause is a wrong DNS record of the peer.
            return self
                .joining
                .then_some(AdmissionError::DialedSelf { peer, node });
        }
        if responder.standing != Standing::Active {
            return None;
        }

        match result {
            HandshakeResult::Rejected(_, reason) => {
                // A Raft leader never yields, however many nodes accept this one.
                let excludes = responder.is_raft() || !self.is_accepted();
                excludes.then_some(AdmissionError::Rejected { peer, reason })
            }
            HandshakeResult::Accepted(_) => {
                let excludes = self.joining && link.is_one_way();
                excludes.then_some(AdmissionError::Unreachable { peer, node })
            }
        }
    }

    /// Returns the rejection by `link`'s peer, unless that peer cannot be or become active.
    pub(super) fn startup_blocker(&self, link: &'a Link) -> Option<AdmissionError<'a>> {
        let HandshakeResult::Rejected(responder, reason) = link.last_handshake()? else {
            return None;
        };

        let blocks = match responder.map(|responder| responder.standing) {
            Some(Standing::Excluded) => false,
            Some(Standing::Alone) => !self.is_accepted(),
            Some(Standing::Active | Standing::Member) | None => true,
        };
        let peer = link.address();
        blocks.then_some(AdmissionError::Rejected { peer, reason })
    }

    /// Returns the error to show to the operator.
    pub(super) fn error(&self) -> Option<AdmissionError<'a>> {
        match self.exclusion() {
            None if self.joining => self
                .links
                .values()
                .find_map(|link| self.startup_blocker(link)),
            exclusion => exclusion,
        }
    }

    /// Describes this node in the reply to `sender`.
    pub(super) fn responder(&self, sender: &PeerHandshake<'_>) -> Responder {
        let excluded = self.exclusion().is_some();

        // If two active nodes exclude each other, the one with the greater address stops claiming
        // to be active, which lets the other resume.
        let wins_tie_break = (self.node, self.incarnation) <= (sender.node, sender.incarnation);
        let yields = excluded && !wins_tie_break && self.has_answer_from(sender.incarnation);

        let standing = if self.active && !yields {
            Standing::Active
        } else if excluded {
            Standing::Excluded
        } else if self.is_accepted() {
            Standing::Member
        } else {
            Standing::Alone
        };
        Responder {
            incarnation: self.incarnation,
            standing,
        }
    }

    /// Returns whether any peer has accepted this node's latest dial.
    fn is_accepted(&self) -> bool {
        self.results()
            .any(|result| matches!(result, HandshakeResult::Accepted(_)))
    }

    /// Returns whether the process `incarnation` has answered this node's latest dial of a peer.
    fn has_answer_from(&self, incarnation: u64) -> bool {
        self.results()
            .filter_map(HandshakeResult::responder)
            .any(|responder| responder.incarnation == incarnation)
    }

    fn results(&self) -> impl Iterator<Item = &'a HandshakeResult> {
        self.links.values().filter_map(Link::last_handshake)
    }
}
