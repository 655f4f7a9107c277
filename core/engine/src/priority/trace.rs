//! The election's debug log. It omits what repeats while nothing changes: heartbeats and dials.

use super::election::{Effect, ElectionEvent, LinkEvent, PriorityElection};
use super::message::{ElectionMessage, NodeState};
use crate::cluster::{Membership, NodeId};
use crate::time::Time;
use std::collections::BTreeMap;
use tracing::debug;

/// The parts of a peer's heartbeat that decide an election, and whether the peer is alive.
#[derive(Clone, Copy, PartialEq, Eq)]
struct PeerSummary {
    alive: bool,
    state: NodeState,
    term: u32,
    active: Option<NodeId>,
    synced: bool,
    eligible: bool,
}

/// What was logged last about each peer.
#[derive(Default)]
pub(super) struct ElectionTrace {
    peers: BTreeMap<NodeId, PeerSummary>,
    links: BTreeMap<NodeId, LinkEvent>,
}

impl ElectionTrace {
    /// Logs an event that `election` has just handled.
    pub(super) fn event(
        &mut self,
        now: Time,
        members: &Membership,
        event: ElectionEvent,
        election: &PriorityElection,
    ) {
        match event {
            ElectionEvent::Received(_, ElectionMessage::Heartbeat(_)) => {}
            ElectionEvent::Received(peer, content) => {
                let peer = members.address(peer);
                debug!(peer, ?content, "received election message");
            }
            ElectionEvent::Link(peer, event) => {
                let previous = self.links.insert(peer, event);
                if previous != Some(event) {
                    debug!(peer = members.address(peer), ?event, "peer link changed");
                }
            }
            ElectionEvent::TermWritten(term) => debug!(term, "term persisted"),
            _ => {}
        }

        self.log_peer_changes(now, members, election);
    }

    /// Logs each peer whose summary has changed since it was last logged.
    fn log_peer_changes(&mut self, now: Time, members: &Membership, election: &PriorityElection) {
        for (peer, heartbeat, alive) in election.peers(now) {
            let summary = PeerSummary {
                alive,
                state: heartbeat.state,
                term: heartbeat.term,
                active: heartbeat.active.map(|(node, _)| node),
                synced: heartbeat.replica.synced,
                eligible: heartbeat.eligible,
            };

            let previous = self.peers.insert(peer, summary);
            if previous != Some(summary) {
                debug!(
                    peer = members.address(peer),
                    alive,
                    state = ?summary.state,
                    term = summary.term,
                    index = heartbeat.replica.position.index,
                    active = summary.active.and_then(|node| members.address(node)),
                    synced = summary.synced,
                    eligible = summary.eligible,
                    "peer status changed"
                );
            }
        }
    }
}

/// Logs term writes, term advances, and each [`Effect::Send`] that is not a heartbeat.
pub(super) fn effect(members: &Membership, effect: Effect) {
    match effect {
        Effect::Send(_, ElectionMessage::Heartbeat(_)) => {}
        Effect::Send(peer, content) => {
            let peer = members.address(peer);
            debug!(peer, ?content, "sent election message");
        }
        Effect::WriteTerm(term) => debug!(term, "persisting term"),
        Effect::AdvanceTerm(term) => debug!(term, "advancing term"),
        _ => {}
    }
}
