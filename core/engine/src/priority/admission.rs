//! Decides from the peers' handshake replies whether this node is misconfigured and must not serve
//! (Clustering 16 and "Misconfiguration" in `docs/semantics.md`).
//!
//! Nodes that reject each other exchange no heartbeats, so their elections do not know of each
//! other, and both could become active. To prevent that, each handshake reply carries the
//! responder's [`Standing`]. A reply can have two consequences for this node:
//!
//! - An *exclusion* keeps it from serving and from being promoted. The usual cause is that an
//!   active peer rejects it (Misconfiguration 3).
//! - A *startup blocker* only keeps a node without a synced replica from becoming active. It is a
//!   rejection by a peer that could be or become active (Misconfiguration 4).
//!
//! Rejected dials are repeated, and only the latest result counts, so both end with their cause.
//!
//! A listener that has not proved the cluster secret has no standing, so it never excludes this
//! node. It may be an active peer with a mistyped secret, so it still blocks this node's startup.
//!
//! A rejecting peer does not block the startup if it is excluded itself. Nor does it if it is
//! neither active nor accepted by any node, while another peer accepts this node.
//!
//! An excluded node that was active resumes in a new term. Its grants are not merged into a node
//! that rejects it. If two active nodes exclude each other, both may stop serving. One of them
//! resumes after its next dial, which shows that the other has yielded.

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
            // This node has reached itself at the peer's address. That excludes it only while it is
            // joining. Once it has joined, the likelier cause is a wrong DNS record of the peer,
            // which is no reason to stop serving.
            return self
                .joining
                .then_some(AdmissionError::DialedSelf { peer, node });
        }
        if responder.standing != Standing::Active {
            return None;
        }

        match result {
            HandshakeResult::Rejected(_, reason) => {
                // If another peer accepts this node, the rejecting peer may be the misconfigured
                // one, so this node carries on. But a Raft cluster never gives way, so its
                // rejection excludes this node regardless (Raft mode 14).
                let excludes = responder.is_raft() || !self.is_accepted();
                excludes.then_some(AdmissionError::Rejected { peer, reason })
            }
            HandshakeResult::Accepted(_) => {
                // The active peer accepts this node's dials but cannot dial back, so this node
                // cannot receive its heartbeats or its log.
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

    /// Returns the error to show to the operator: an exclusion or, while this node is joining, a
    /// startup blocker.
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

        // Two active nodes that exclude each other would both stay excluded. To break the tie, the
        // one with the greater address yields: it stops claiming to be active in its replies to the
        // other, which lets the other resume.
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
