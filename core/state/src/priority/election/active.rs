//! The active node: when it advances its term, hands off and steps down.

use super::context::Context;
use super::event::{Effect, ServingMode};
use super::handoff::Outgoing;
#[cfg(test)]
use super::normalize::{Normalize, Normalizer};
use super::peers::Peer;
use crate::cluster::{HandoffError, NodeId, NodeSet};
use crate::priority::message::{Heartbeat, Message, NodeState, RelayedProbe};
use crate::time::Time;
use fairlock_protocol::Millis;

/// Limits how often the clients of other nodes can freeze this one with a term advance.
const REPORTED_TERM_INTERVAL: Millis = Millis(1000);

/// The state of one period as the active node. A later promotion starts with a new one.
///
/// Invariants:
///
/// - `term` is persisted before it is used, is at least `promotion_term`, and never decreases.
/// - The node serves only while it knows of no higher term in use and no rival, and awaits no
///   merge. Otherwise it freezes: it keeps its role and its table, and defers requests.
/// - There is at most one handoff. Once that has frozen the log, the term does not advance, because
///   the successor would miss the entry.
/// - No term advance or handoff starts while `leadership_check` or `split_brain` is set, because
///   the table may be outdated.
/// - Heartbeats can be outdated, so a rival's alone does not depose the node: it probes first.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Active {
    /// Orders promotions. `term` cannot, because a node that was replaced may have advanced it.
    promotion_term: u32,
    /// The term of new tokens.
    term: u32,
    /// A higher term that is being persisted.
    advancing_to: Option<u32>,
    advanced_at: Option<Time>,
    handoff: Option<Outgoing>,
    /// The standbys to skip while this node must leave. Preemption uses a backoff instead.
    failed_successors: NodeSet,
    /// The successor that an administrator has chosen, and until when it may become ready.
    requested: Option<(NodeId, Time)>,
    /// Whether an administrator has chosen this node, which suspends preemption.
    pinned: bool,
    /// After a pause, the probe of all peers that shows whether this node has been replaced.
    leadership_check: Option<Probe>,
    /// The active node that outranks this one, and the probe that confirms it.
    split_brain: Option<(NodeId, Probe)>,
    /// The probe of a higher-priority active node that only a peer can reach.
    indirect_probe: Option<Probe>,
    /// The peers that have not answered their latest probe. It has no meaning once that has ended.
    unanswered: NodeSet,
    /// The peers whose grants this node may lack, and until when it waits for them to merge.
    pending_merges: Option<(NodeSet, Time)>,
    /// During a shutdown, when to stop looking for a successor.
    shutdown_deadline: Option<Time>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Probe {
    round: u64,
    deadline: Time,
}

/// Why a node stops being active.
pub(super) enum Demotion {
    HandedOff(NodeId),
    SteppedDown(NodeId),
    ShutdownWithoutSuccessor,
}

impl Active {
    pub(super) fn new(cx: &Context, term: u32) -> Self {
        Self {
            promotion_term: term,
            term,
            advancing_to: None,
            advanced_at: None,
            handoff: None,
            failed_successors: NodeSet::default(),
            requested: None,
            pinned: false,
            leadership_check: None,
            split_brain: None,
            indirect_probe: None,
            unanswered: NodeSet::default(),
            pending_merges: Some(expected_merges(cx)),
            shutdown_deadline: None,
        }
    }

    /// Applies the active node's rules in order of precedence.
    pub(super) fn poll(&mut self, cx: &mut Context) -> Option<Demotion> {
        // This comes first, because the successor could otherwise count as a rival. Stepping down
        // would mark this node's replica as not synced.
        if let Some(handoff) = self.handoff
            && handoff.is_complete(cx)
        {
            return Some(Demotion::HandedOff(handoff.successor()));
        }
        // No probe is needed, and during one the peer could replace its replica with this table.
        if self.leadership_check.is_some()
            && let Some(to) = newer_replica_source(cx)
        {
            return Some(Demotion::SteppedDown(to));
        }
        if let Some(rival) = self.rival(cx) {
            return self.resolve_split_brain(cx, rival);
        }
        // Wait for failed peers too, because they may have restarted during the pause.
        if self
            .leadership_check
            .is_some_and(|check| cx.now < check.deadline)
            && self.unanswered != NodeSet::default()
        {
            return None;
        }
        // No peer has replaced this node, but one may have served during the pause and stepped down
        // since (Clustering 19).
        if self.leadership_check.take().is_some() {
            self.pending_merges = Some(expected_merges(cx));
        }
        self.pending_merges.take_if(|(peers, deadline)| {
            // A diverged peer can sync only after its merge, so being synced shows that it is over.
            let is_pending = |peer: &Peer| peers.contains(peer.id) && peer.synced_since.is_none();
            cx.now >= *deadline || !cx.live_peers().any(is_pending)
        });
        // Any rival has failed or given up its role, so this node must keep its own.
        self.split_brain = None;
        self.probe_indirect_rival(cx);
        self.advance_term(cx);
        self.hand_off(cx)
    }

    /// Returns whether a peer was promoted after this node, and is still active.
    pub(super) fn sees_later_promotion(&self, cx: &Context) -> bool {
        cx.live_peers()
            .any(|peer| peer.status.promotion_term > self.promotion_term)
    }

    /// Returns an active node that has a higher priority, or replaced this one during a pause.
    fn rival(&self, cx: &Context) -> Option<NodeId> {
        let was_paused = self.leadership_check.is_some();
        // A suspended peer is no rival: it may be about to give up its role, and then neither node
        // would be active.
        let live = cx
            .live_peers()
            .filter(|peer| peer.is_serving())
            .find(|peer| {
                let promoted_later =
                    (peer.status.promotion_term, peer.id) > (self.promotion_term, cx.id);
                peer.id < cx.id || (was_paused && promoted_later)
            });
        // A replacement makes this node's table outdated, even if it has failed since.
        let replacement = || {
            let (rival, _) = self.split_brain.filter(|_| was_paused)?;
            cx.peers.get(rival).filter(|peer| peer.is_serving())
        };
        live.or_else(replacement).map(|peer| peer.id)
    }

    /// Freezes, and steps down once a probe confirms that `rival` is active and reachable. Its
    /// heartbeat may be outdated, and stepping down at once could leave no node with the grants.
    fn resolve_split_brain(&mut self, cx: &mut Context, rival: NodeId) -> Option<Demotion> {
        let probe = match self.split_brain {
            Some((known, probe)) if known == rival => probe,
            previous => {
                // The leadership check has already probed every peer.
                let round = match self.leadership_check {
                    Some(check) => check.round,
                    None => {
                        let round = cx.new_round();
                        self.unanswered.insert(rival);
                        cx.send(rival, Message::Heartbeat(self.heartbeat(cx)));
                        cx.send(rival, Message::Probe { round });
                        round
                    }
                };
                // A change of rival does not restart the timeout.
                let deadline = previous.map_or(cx.failure_deadline(), |(_, probe)| probe.deadline);
                Probe { round, deadline }
            }
        };
        self.split_brain = Some((rival, probe));

        let detector = &cx.peers.get(rival)?.detector;
        let confirmed = detector.is_connected() && !self.unanswered.contains(rival);
        // Heartbeats without a reply mean that the link works in one direction only, and the rival
        // will keep serving. But after a closed connection, the last heartbeat may be from a
        // process that has exited.
        let timed_out = cx.now >= probe.deadline && !detector.is_stale();
        // Only a node that replaced this one during a pause remains a rival after it has failed.
        (confirmed || timed_out || !detector.is_alive(cx.now))
            .then_some(Demotion::SteppedDown(rival))
    }

    /// Probes a higher-priority active node through a peer that follows it. The peer's report is
    /// not enough: it may be outdated, and the merge needs a path in both directions.
    fn probe_indirect_rival(&mut self, cx: &mut Context) {
        self.indirect_probe
            .take_if(|probe| cx.now >= probe.deadline);
        if self.indirect_probe.is_none()
            && !cx.excluded
            && let Some(target) = cx.peers.indirect_active(cx.now, cx.id)
            && target < cx.id
            && let Some(relay) = cx.peers.witness_of(cx.now, target).map(|peer| peer.id)
        {
            let (origin, round, deadline) = (cx.id, cx.new_round(), cx.failure_deadline());
            self.indirect_probe = Some(Probe { round, deadline });
            let probe = RelayedProbe {
                origin,
                target,
                round,
            };
            cx.send(relay, Message::IndirectProbe(probe));
        }
    }

    /// Returns whether a reply answers the current indirect probe in time.
    pub(super) fn awaits_indirect_reply(&self, now: Time, round: u64) -> bool {
        self.indirect_probe
            .is_some_and(|probe| probe.round == round && now < probe.deadline)
    }

    /// Starts persisting a new term if a higher one is in use elsewhere, or tokens are running out.
    fn advance_term(&mut self, cx: &mut Context) {
        let elapsed = |interval| {
            self.advanced_at
                .is_none_or(|at| cx.now >= at.after(interval))
        };
        // Two nodes could raise their terms forever: the two sides of a handoff, or two active
        // nodes that a third can hear, but not connect.
        let held_back = self.is_handing_off() || !elapsed(cx.timing.heartbeat_interval);
        // With a failed disk, the node stays in its old term and tries to hand off.
        if held_back || self.advancing_to.is_some() || !cx.disk.is_healthy() {
            return;
        }
        // Adopt reported terms only between advances, so that clients cannot starve one.
        if cx.terms.used() <= self.term && elapsed(REPORTED_TERM_INTERVAL) {
            cx.terms.record_used(cx.terms.reported());
        }
        if cx.terms.used() > self.term || cx.low_on_tokens {
            self.advancing_to = cx.write_next_term();
        }
    }

    /// Aborts a failed handoff, and starts one if needed.
    fn hand_off(&mut self, cx: &mut Context) -> Option<Demotion> {
        if let Some(failed) = self.handoff.take_if(|handoff| handoff.has_failed(cx)) {
            self.failed_successors.insert(failed.successor());
            failed.abort(cx);
            if self
                .requested
                .is_some_and(|(to, _)| to == failed.successor())
            {
                self.end_request(cx, Err(HandoffError::Failed));
            }
        }
        if self.handoff.is_none() {
            self.handoff = self.choose_successor(cx).map(|to| Outgoing::offer(cx, to));
        }
        // An offer may still be accepted, so a request has no result until that has ended.
        match self.requested.filter(|_| self.handoff.is_none()) {
            // A request follows the role through a redirect, so it succeeds only on its target
            // (Clustering 20).
            Some((to, _)) if to == cx.id => {
                self.pinned = true;
                self.end_request(cx, Ok(()));
            }
            Some((_, deadline)) if cx.now >= deadline => {
                self.end_request(cx, Err(HandoffError::NotReady))
            }
            _ => {}
        }
        // During a shutdown, wait for an eligible peer even if it is not synced yet. A handoff that
        // has started may outlast the deadline.
        let keep_trying =
            cx.now < self.shutdown_deadline? && cx.live_peers().any(|peer| peer.status.eligible);
        (self.handoff.is_none() && !keep_trying).then_some(Demotion::ShutdownWithoutSuccessor)
    }

    pub(super) fn request_handoff(&mut self, cx: &Context, to: NodeId) {
        self.requested = Some((to, cx.failure_deadline()));
    }

    fn end_request(&mut self, cx: &mut Context, result: Result<(), HandoffError>) {
        self.requested = None;
        cx.emit(Effect::HandoffEnded(result));
    }

    fn choose_successor(&mut self, cx: &Context) -> Option<NodeId> {
        let standbys = || {
            cx.live_peers()
                .filter(|peer| peer.status.eligible && peer.synced_since.is_some())
        };
        // A node that can stay hands off only on request or to a higher priority (Clustering 12).
        if !self.is_shutting_down() && cx.disk.is_healthy() {
            let is_due = |peer: &&Peer| match self.requested {
                Some((to, _)) => peer.id == to,
                None => !self.pinned && preempts_at(cx, peer).is_some_and(|at| cx.now >= at),
            };
            return standbys().find(is_due).map(|peer| peer.id);
        }
        // This node must leave, so any standby will do. Try each in turn, and repeat until the
        // shutdown's deadline, if there is one.
        let untried = |failed: NodeSet| {
            standbys()
                .map(|peer| peer.id)
                .find(|id| !failed.contains(*id))
        };
        if untried(self.failed_successors).is_none()
            && self
                .shutdown_deadline
                .is_none_or(|deadline| cx.now < deadline)
        {
            self.failed_successors = NodeSet::default();
        }
        untried(self.failed_successors)
    }

    pub(super) fn handle_heartbeat(&self, cx: &mut Context, from: NodeId, heartbeat: &Heartbeat) {
        // Both nodes have issued tokens in this term, so neither may continue in it. The log
        // shows the peer's own term, whereas `heartbeat.term` may only echo this node's.
        let terms = [heartbeat.term, heartbeat.replica.position.term];
        if heartbeat.state == NodeState::Active && terms == [self.term; 2] {
            cx.terms.record_used(self.term.saturating_add(1));
        }
        // The `synced` flag survives a change of active node, so the log must also end with an
        // entry since this promotion. A standby that has dropped out of the backlog needs a
        // snapshot, and a handoff to it would freeze this node until that is loaded.
        let position = heartbeat.replica.position;
        let synced = heartbeat.state == NodeState::Standby
            && heartbeat.replica.synced
            && position.node == cx.id.0
            && position.term >= self.promotion_term
            && position.index >= cx.replica.base.index;
        if let Some(peer) = cx.peers.get_mut(from) {
            peer.synced_since = synced.then(|| peer.synced_since.unwrap_or(cx.now));
        }
        // The peer may have had no connection to reply on until now.
        if self.unanswered.contains(from) {
            self.resend_probe(cx, from);
        }
    }

    pub(super) fn resend_probe(&self, cx: &mut Context, to: NodeId) {
        if let Some(round) = self.probe_round(to) {
            cx.send(to, Message::Probe { round });
        }
    }

    pub(super) fn handle_reply(&mut self, from: NodeId, round: u64) {
        if self.probe_round(from) == Some(round) {
            self.unanswered.remove(from);
        }
    }

    fn probe_round(&self, peer: NodeId) -> Option<u64> {
        match (self.leadership_check, self.split_brain) {
            (Some(check), _) => Some(check.round),
            (None, Some((rival, probe))) if rival == peer => Some(probe.round),
            _ => None,
        }
    }

    /// Freezes until every peer has answered a probe, much like Raft's ReadIndex. Heartbeats are
    /// not enough, because they may have waited in a socket buffer throughout the pause.
    pub(super) fn check_leadership(&mut self, cx: &mut Context) {
        let round = cx.new_round();
        self.leadership_check = Some(Probe {
            round,
            deadline: cx.failure_deadline(),
        });
        // Replies to the earlier probes may have been buffered, too.
        (self.split_brain, self.indirect_probe) = (None, None);
        for peer in cx.peers.iter() {
            self.unanswered.insert(peer.id);
        }
        // The heartbeat goes first, so that a candidate withdraws before it replies.
        cx.broadcast(Message::Heartbeat(self.heartbeat(cx)));
        cx.broadcast(Message::Probe { round });
    }

    pub(super) fn handle_term_written(&mut self, cx: &mut Context, term: u32) {
        let expected = self.advancing_to.take_if(|next| *next == term).is_some();
        // Discard a term that was overtaken during the write, or that a successor may also use.
        if expected && term > cx.terms.used_anywhere() && !self.is_handing_off() {
            self.term = term;
            self.advanced_at = Some(cx.now);
            cx.terms.record_used(term);
            cx.emit(Effect::AdvanceTerm(term));
        }
    }

    pub(super) fn handle_term_failed(&mut self) {
        self.advancing_to = None;
    }

    pub(super) fn shut_down(&mut self, cx: &Context) {
        self.shutdown_deadline
            .get_or_insert(cx.now.after(cx.timing.drain_timeout));
    }

    pub(super) fn handoff_mut(&mut self) -> Option<&mut Outgoing> {
        self.handoff.as_mut()
    }

    pub(super) fn term(&self) -> u32 {
        self.term
    }

    pub(super) fn is_shutting_down(&self) -> bool {
        self.shutdown_deadline.is_some()
    }

    pub(super) fn is_pinned(&self) -> bool {
        self.pinned
    }

    fn is_handing_off(&self) -> bool {
        self.handoff.is_some_and(|handoff| handoff.is_frozen())
    }

    pub(super) fn node_state(&self) -> NodeState {
        if self.is_handing_off() || self.leadership_check.is_some() {
            NodeState::Suspended
        } else {
            NodeState::Active
        }
    }

    pub(super) fn mode(&self, cx: &Context) -> ServingMode {
        let suspended = self.node_state() == NodeState::Suspended;
        let incomplete = self.split_brain.is_some() || self.pending_merges.is_some() || cx.merging;
        // In an overtaken term, new tokens would be below existing ones (Fencing tokens 6).
        if suspended || incomplete || cx.terms.used() > self.term {
            ServingMode::Freeze
        } else {
            ServingMode::Serve
        }
    }

    pub(super) fn heartbeat(&self, cx: &Context) -> Heartbeat {
        Heartbeat {
            promotion_term: self.promotion_term,
            active: Some((cx.id, cx.incarnation)),
            ..cx.heartbeat(self.node_state())
        }
    }

    pub(super) fn next_deadline(&self, cx: &Context) -> Option<Time> {
        let after_advance = |interval| self.advanced_at.map(|at| at.after(interval));
        let deadlines = [
            self.handoff.map(|handoff| handoff.deadline()),
            self.leadership_check.map(|check| check.deadline),
            self.split_brain.map(|(_, probe)| probe.deadline),
            self.indirect_probe.map(|probe| probe.deadline),
            self.pending_merges.map(|(_, deadline)| deadline),
            self.requested.map(|(_, deadline)| deadline),
            self.shutdown_deadline,
            after_advance(cx.timing.heartbeat_interval),
            after_advance(REPORTED_TERM_INTERVAL).filter(|_| cx.terms.reported() > cx.terms.used()),
        ];
        cx.earliest(
            cx.peers
                .iter()
                .map(|peer| preempts_at(cx, peer))
                .chain(deadlines),
        )
    }
}

/// Returns the peers whose logs may have branched off this node's, and the deadline for their
/// merges (Clustering 19). Recovered grants are never merged.
fn expected_merges(cx: &Context) -> (NodeSet, Time) {
    let own = cx.replica.position;
    let mut peers = NodeSet::default();
    for peer in cx.live_peers().filter(|peer| !peer.status.recovered) {
        let end = peer.status.replica.position;
        // A log that ends in the same term of the same node differs only in length. It is longer
        // if the catch-up timed out.
        if end.term != 0 && ((end.term, end.node) != (own.term, own.node) || end > own) {
            peers.insert(peer.id);
        }
    }
    (peers, cx.failure_deadline())
}

/// If a peer that is not serving has a newer replica than this node, returns the node that wrote
/// it. That node may have failed since, in which case stepping down leads to an election.
fn newer_replica_source(cx: &Context) -> Option<NodeId> {
    let newest = cx
        .live_peers()
        .filter(|peer| !peer.is_serving() && peer.status.is_authoritative())
        .max_by_key(|peer| peer.status.replica.position)?;
    let position = newest.status.replica.position;
    let source = cx.peers.get(NodeId(position.node))?;
    (position > cx.replica.position).then_some(source.id)
}

/// Returns when `peer` is due a handoff because of its higher priority.
fn preempts_at(cx: &Context, peer: &Peer) -> Option<Time> {
    let since = peer.synced_since?;
    (cx.timing.preempt && peer.id < cx.id)
        .then(|| since.after(peer.backoff.delay(cx.now, &cx.timing)))
}

#[cfg(test)]
impl Normalize for Active {
    fn normalize(&mut self, n: &Normalizer<'_>) {
        n.ages(
            &mut self.advanced_at,
            n.timing.heartbeat_interval.max(REPORTED_TERM_INTERVAL),
        );
        n.deadlines(&mut self.shutdown_deadline);
        n.deadlines(self.requested.as_mut().map(|(_, deadline)| deadline));
        n.deadlines(self.pending_merges.as_mut().map(|(_, deadline)| deadline));
        if let Some(handoff) = &mut self.handoff {
            handoff.normalize(n);
        }
        let split_brain = self.split_brain.as_mut().map(|(_, probe)| probe);
        let probes = self.leadership_check.iter_mut().chain(split_brain);
        for probe in probes.chain(&mut self.indirect_probe) {
            n.deadlines([&mut probe.deadline]);
            n.round(n.own, &mut probe.round);
        }
    }
}
