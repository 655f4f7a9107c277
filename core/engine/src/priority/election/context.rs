//! The part of the election's state that outlives role changes.

use super::event::{Effect, Notice};
use super::peers::{ElectionPeer, Peers};
use super::terms::{DiskHealth, Terms};
use crate::cluster::{NodeId, Timing};
use crate::priority::message::{ElectionMessage, HandoffStep, Heartbeat, NodeState, ReplicaStatus};
use crate::time::Time;
use std::collections::VecDeque;

/// The state that the rules of every role read, and the queue of their effects.
#[derive(Clone, Hash, Debug)]
pub(super) struct ElectionContext {
    pub(super) id: NodeId,
    pub(super) incarnation: u64,
    pub(super) timing: Timing,
    /// The time of the latest event.
    pub(super) now: Time,
    /// The wall clock at that time, as a term.
    pub(super) wall: u32,
    pub(super) peers: Peers,
    pub(super) terms: Terms,
    pub(super) disk: DiskHealth,
    /// Whether a configuration conflict keeps this node from serving.
    pub(super) excluded: bool,
    /// Whether a peer is merging grants that this node may lack.
    pub(super) merging: bool,
    /// Whether this node has used half of its term's tokens.
    pub(super) low_on_tokens: bool,
    /// Whether to advance the term, because an absent peer may have used a later term.
    pub(super) renewal_due: bool,
    /// Whether this node is behind with TLS handshakes.
    pub(super) overloaded: bool,
    pub(super) replica: ReplicaStatus,
    /// Whether this node keeps a journal. Its peers are assumed to do the same.
    pub(super) has_journal: bool,
    /// The replica that was recovered from the journal, if any.
    pub(super) recovered: Option<ReplicaStatus>,
    /// Whether that journal may lack grants that have yet to expire.
    pub(super) may_lack_grants: bool,
    /// When a client that already had a token first connected.
    pub(super) client_returned_at: Option<Time>,
    /// Whether a client has reported a token that is newer than the replica.
    pub(super) client_ahead: bool,
    /// After a pause, this node is no candidate until this time, as in Redis Sentinel's TILT mode.
    pub(super) no_election_until: Time,
    /// The round, or request id, of this node's latest probe, catch-up request or handoff.
    pub(super) last_round: u64,
    pub(super) effects: VecDeque<Effect>,
}

impl ElectionContext {
    pub(super) fn emit(&mut self, effect: Effect) {
        self.effects.push_back(effect);
    }

    pub(super) fn notify(&mut self, notice: Notice) {
        self.emit(Effect::Notice(notice));
    }

    pub(super) fn send(&mut self, to: NodeId, message: ElectionMessage) {
        self.emit(Effect::Send(to, message));
    }

    pub(super) fn send_handoff(&mut self, to: NodeId, round: u64, step: HandoffStep) {
        self.send(to, ElectionMessage::Handoff { round, step });
    }

    pub(super) fn broadcast(&mut self, message: ElectionMessage) {
        self.effects
            .extend(self.peers.iter().map(|peer| Effect::Send(peer.id, message)));
    }

    /// Returns the round for a new request, which its replies echo.
    pub(super) fn new_round(&mut self) -> u64 {
        self.last_round = self.last_round.wrapping_add(1);
        self.last_round
    }

    /// Returns the time one failure timeout from now.
    pub(super) fn failure_deadline(&self) -> Time {
        self.now.after(self.timing.failure_timeout)
    }

    /// Returns the earliest deadline that is still in the future. Past deadlines were handled with
    /// the latest event.
    pub(super) fn earliest(&self, deadlines: impl Iterator<Item = Option<Time>>) -> Option<Time> {
        deadlines.flatten().filter(|at| *at > self.now).min()
    }

    pub(super) fn live_peers(&self) -> impl Iterator<Item = &ElectionPeer> {
        self.peers.alive(self.now)
    }

    pub(super) fn is_alive(&self, id: NodeId) -> bool {
        self.live_peers().any(|peer| peer.id == id)
    }

    /// Doubles the time for which the peer `id` must be synced before it may preempt this node.
    pub(super) fn increase_backoff(&mut self, id: NodeId) {
        if let Some(peer) = self.peers.get_mut(id) {
            peer.backoff.increase(self.now, &self.timing);
        }
    }

    /// Gives the write of `term` a deadline, one failure timeout from now, after which the disk
    /// counts as failed. This does not start a write, and keeps a deadline that is already set.
    pub(super) fn set_write_deadline(&mut self, term: u32) {
        self.disk.set_write_deadline(term, self.failure_deadline());
    }

    /// Starts persisting `term`, with a deadline.
    pub(super) fn write_term(&mut self, term: u32) {
        self.set_write_deadline(term);
        self.emit(Effect::WriteTerm(term));
    }

    /// Starts persisting the next term and returns it, unless terms are exhausted. The write has
    /// no deadline until [`set_write_deadline`](Self::set_write_deadline).
    pub(super) fn write_next_term(&mut self) -> Option<u32> {
        let term = self.terms.next(self.wall);
        match term {
            Some(term) => self.emit(Effect::WriteTerm(term)),
            None => self.notify(Notice::TermsExhausted),
        }
        term
    }

    /// Returns the term for a promotion, and starts persisting it if necessary. Returns `None` if
    /// terms are exhausted.
    pub(super) fn prepare_promotion(&mut self) -> Option<u32> {
        if let Some(term) = self.terms.spare(self.wall) {
            return Some(term);
        }

        let term = self.write_next_term()?;
        self.set_write_deadline(term);
        Some(term)
    }

    /// Returns a heartbeat that names no active node.
    pub(super) fn heartbeat(&self, state: NodeState) -> Heartbeat {
        Heartbeat {
            incarnation: self.incarnation,
            state,
            term: self.terms.used(),
            client_reported_term: self.terms.reported(),
            promotion_term: 0,
            active: None,
            secondhand: false,
            replica: self.replica,
            recovered: self.recovered == Some(self.replica),
            eligible: self.disk.is_healthy() && !self.excluded && state != NodeState::Leaving,
            overloaded: self.overloaded,
            journal_failed: self.disk.has_journal_failed(),
            may_lack_grants: self.may_lack_grants,
            report: Default::default(),
        }
    }
}
