//! Drives the election: passes events and local changes to it, and executes its effects.

use super::election::{Effect, ElectionEvent, PromotionReason};
use super::frame::Frame;
use super::link::Link;
use super::message::{ElectionMessage, Heartbeat};
use super::skipped::SkippedPeers;
use super::{Priority, ServingMode, replica_status, trace};
use crate::cluster::{ClusterContext, ClusterOutput, NodeId, NodeSet, RESTART_GRACE};
use crate::locks::{Leases, Term, TermError, term_of};
use crate::log_rate_limited;
use crate::time::Time;
use fairlock_protocol::Token;
use std::cmp::Ordering;

impl Priority {
    /// Passes an event to the election, and executes the resulting effects.
    pub(super) fn dispatch(&mut self, cx: &mut ClusterContext<'_>, event: ElectionEvent) {
        self.election.handle(cx.now, event);
        if tracing::enabled!(tracing::Level::DEBUG) {
            let members = &self.config.membership;
            self.trace
                .event(cx.now.time, members, event, &self.election);
        }
        self.run_election(cx);
    }

    /// Executes the election's effects and reports local changes to it, until neither is left. Then
    /// announces a change of the serving mode, and schedules the next tick.
    pub(super) fn run_election(&mut self, cx: &mut ClusterContext<'_>) {
        // A synced node has the table of an active one, with any pause of grants.
        if self.replica.is_synced() {
            self.lost_grants_end = Time::IMMEDIATELY;
        }

        // An effect can change the local state, and reporting that can cause further effects.
        loop {
            if let Some(effect) = self.election.poll_effect() {
                self.execute(cx, effect);
            } else if let Some(event) = self.poll_local_event(cx) {
                self.election.handle(cx.now, event);
            } else {
                break;
            }
        }

        let mode = self.mode();
        if mode != self.announced_mode {
            self.announced_mode = mode;
            let active = self.active().map(|node| self.address(node));
            let merging = self.election.is_merging();
            tracing::debug!(?mode, active, merging, "serving mode changed");
            self.outputs.push_back(ClusterOutput::ServingChanged);
        }

        let dials = self.links.values().filter_map(Link::poll_timeout);
        let deadlines = dials
            .chain(self.election.poll_timeout())
            .chain(self.client_terms.poll_timeout());
        self.next_tick = deadlines.min().unwrap_or(Time::NEVER);
    }

    /// Returns the next event that brings the election up to date with this node's state, if any.
    ///
    /// The election cannot read the engine, the log or the links, so it keeps copies of the facts
    /// that it needs. This compares each fact with its copy, and reports the first difference. It
    /// also updates `term_renewal`, and takes a pending term from `client_terms`.
    fn poll_local_event(&mut self, cx: &ClusterContext<'_>) -> Option<ElectionEvent> {
        let serving_term = self.election.serving_term();
        let status = replica_status(cx.log, self.replica.is_synced());
        let is_active = serving_term.is_some();
        let merging = self
            .merges
            .values()
            .any(|merge| merge.defers_requests(cx.now.time));
        let is_peer_absent = self.election.peers(cx.now.time).any(|(.., alive)| !alive);
        let renewal_due = self.term_renewal.poll(
            cx.now.time,
            serving_term,
            is_peer_absent,
            cx.engine.leases_started(),
        );
        let client_ahead = self
            .returned_token
            .is_some_and(|token| is_newer_than_replica(token, cx));
        let may_lack_grants = self.may_lack_grants(cx.now.time);

        if cx.engine.highest_term() > self.election.used_term() {
            Some(ElectionEvent::TermSeen(cx.engine.highest_term()))
        } else if self.admission().exclusion().is_some() != self.election.is_excluded() {
            Some(ElectionEvent::Excluded(!self.election.is_excluded()))
        } else if client_ahead != self.election.is_client_ahead() {
            Some(ElectionEvent::ClientAhead(client_ahead))
        } else if self.has_peers() && status != self.election.replica() {
            Some(ElectionEvent::ReplicaChanged(status))
        } else if let Some(term) = self.client_terms.poll(cx.now.time, is_active, cx.engine) {
            Some(match serving_term {
                Some(_) => ElectionEvent::TermSeen(term),
                None => ElectionEvent::TermReported(term),
            })
        } else if cx.engine.needs_next_term() != self.election.is_low_on_tokens() {
            Some(ElectionEvent::LowOnTokens(cx.engine.needs_next_term()))
        } else if renewal_due != self.election.is_renewal_due() {
            Some(ElectionEvent::RenewalDue(renewal_due))
        } else if self.journal != self.election.journal_condition() {
            Some(ElectionEvent::JournalChanged(self.journal))
        } else if may_lack_grants != self.election.may_lack_grants() {
            Some(ElectionEvent::MayLackGrants(may_lack_grants))
        } else if merging != self.election.is_merging() {
            // The end of a merge lets this node serve again, so it is reported last. By then the
            // election knows the terms of the merged tokens, and stays frozen until it has advanced
            // past them.
            Some(ElectionEvent::Merging(merging))
        } else {
            None
        }
    }

    fn execute(&mut self, cx: &mut ClusterContext<'_>, effect: Effect) {
        let now = cx.now.time;
        trace::effect(&self.config.membership, effect);

        match effect {
            Effect::Send(peer, mut message) => {
                if let ElectionMessage::Heartbeat(heartbeat) = &mut message {
                    heartbeat.report = self.report;
                }
                self.send(peer, &Frame::Election(message));
            }
            Effect::Dial(peer) => {
                if let Some(link) = self.links.get_mut(&peer) {
                    link.dial(now);
                }
            }
            Effect::WriteTerm(term) => self.outputs.push_back(ClusterOutput::WriteTerm(term)),
            Effect::SendCatchUp {
                to,
                round,
                position,
            } => {
                if let Some(outbox) = self.links.get_mut(&to).and_then(Link::outbox) {
                    outbox.push_catch_up(now, cx.log, position);
                    outbox.push(&Frame::Election(ElectionMessage::Reply { round }));
                }
            }
            Effect::PauseGrants(end) => self.lost_grants_end = self.lost_grants_end.max(end),
            Effect::SkipPeer { peer, until } => self.skipped_waits.push((peer, until)),
            Effect::Promote { term, reason } => self.promote(cx, term, reason),
            Effect::AdvanceTerm(term) => self.advance_term(cx, term),
            Effect::Follow(active) => self.replica.follow(now, active),
            Effect::StepDown { to } => self.step_down(cx, to),
            Effect::Retire { to } => {
                self.demote(cx);
                // The successor may have taken over by failover instead, without the last entries.
                // So redirect no client until it has confirmed that it has this node's grants.
                self.replica.require_confirmation(now);
                self.replica.follow(now, to);
            }
            Effect::Freeze => self.freezing = true,
            Effect::Mode(mode) => {
                cx.engine.set_paused(mode == ServingMode::Freeze);
                self.seal(cx);
            }
            Effect::HandoffEnded(result) => {
                self.outputs.push_back(ClusterOutput::HandoffEnded(result))
            }
            Effect::Exit => self.outputs.push_back(ClusterOutput::Exit),
            Effect::Notice(notice) => self.handle_notice(cx, notice),
        }
    }

    /// Reports the end of the log for a handoff, once the waiting grants have been sent. A client
    /// without an ID could not claim its grant after a redirect (Clustering 9).
    ///
    /// Sending a delayed grant can restart its lease, which the successor must learn. So the log
    /// must be sealed.
    pub(super) fn finish_freezing(&mut self, cx: &mut ClusterContext<'_>) {
        if self.freezing && !self.replies.delay_handoff {
            self.freezing = false;
            self.election
                .handle(cx.now, ElectionEvent::Frozen(cx.log.last()));
        }
    }

    /// Makes the engine active in `term`. The `reason` decides whether leases start again, and how
    /// long the waiters have to retry (Clustering 8 to 10, Durability 3).
    fn promote(&mut self, cx: &mut ClusterContext<'_>, term: u32, reason: PromotionReason) {
        let (leases, grace) = match reason {
            PromotionReason::Handoff => (Leases::Exact, self.config.failover_grace),
            PromotionReason::Restart => (Leases::Restart, RESTART_GRACE),
            PromotionReason::Start | PromotionReason::Failover => {
                (Leases::Restart, self.config.failover_grace)
            }
        };

        let now = cx.now.time;
        let result = cx.engine.promote(now, self.token_term(term), leases, grace);
        log_term_error(now, result);
        self.pause_grants(cx);
        self.seal(cx);

        self.replica.promote();
        self.promoted_at = Some(now);
    }

    /// Pauses the grants of a node that has just been promoted, if it may lack some. The log must
    /// not have the promotion's entry yet.
    fn pause_grants(&mut self, cx: &mut ClusterContext<'_>) {
        let lost_grants_end = std::mem::replace(&mut self.lost_grants_end, Time::IMMEDIATELY);
        let inherited_end = cx.engine.table().grant_pause_end();
        let min_end = inherited_end.map_or(lost_grants_end, |end| end.max(lost_grants_end));

        let mut end = lost_grants_end;
        let mut peers = NodeSet::default();
        for (peer, until) in self.skipped_waits.drain(..) {
            peers.insert(peer);
            end = end.max(until);
        }

        self.skipped = (end > min_end).then(|| SkippedPeers::new(peers, cx.log.last(), min_end));
        cx.engine.pause_grants(cx.now.time, end);
    }

    /// Shortens the pause of grants once the peers that caused it have returned (Clustering 3).
    pub(super) fn review_pause(
        &mut self,
        cx: &mut ClusterContext<'_>,
        peer: NodeId,
        heartbeat: &Heartbeat,
    ) {
        let now = cx.now.time;
        self.skipped
            .take_if(|skipped| !skipped.record_heartbeat(now, peer, heartbeat));

        // A frozen node must not change its table. A later heartbeat repeats this check.
        if let Some(end) = self.skipped.as_ref().and_then(SkippedPeers::pause_end)
            && self.mode() == ServingMode::Serve
        {
            self.skipped = None;
            cx.engine.shorten_pause(now, end);
            self.seal(cx);
        }
    }

    /// Makes the engine issue tokens in the higher `term`, which the election has persisted.
    fn advance_term(&mut self, cx: &mut ClusterContext<'_>, term: u32) {
        let now = cx.now.time;
        let reported = self.client_terms.highest_term();
        let passes_reported_term = (cx.engine.term()..term).contains(&reported);
        if passes_reported_term {
            log_rate_limited!(
                now,
                info,
                term,
                reported,
                "advanced term past a client's token"
            );
        }

        let result = cx.engine.advance_term(now, self.token_term(term));
        log_term_error(now, result);
        self.seal(cx);
    }

    /// Gives up the active role in favour of `to`, and starts to merge into that node.
    fn step_down(&mut self, cx: &mut ClusterContext<'_>, to: NodeId) {
        let now = cx.now.time;
        self.demote(cx);

        // If `to` was alive when this node paused, it took over during the pause, which is an
        // ordinary failover rather than a split brain.
        let split_brain = !self.pause.was_alive_before(to);
        let peer = self.address(to);
        if split_brain {
            tracing::warn!(peer, "split brain detected, stepping down");
            self.report_split_brain(now);
        } else {
            tracing::warn!(peer, "replaced during a pause, stepping down");
        }

        self.replica.step_down(now, split_brain);
        self.replica.follow(now, to);
    }

    /// Seals the last records of this node's time as the active one, and drops that role's state.
    fn demote(&mut self, cx: &mut ClusterContext<'_>) {
        self.seal(cx);
        cx.engine.demote();

        self.promoted_at = None;
        self.skipped = None;
        self.freezing = false;
        self.standbys.clear();
        self.merges.clear();
    }

    fn token_term(&self, number: u32) -> Term {
        Term {
            number,
            node: self.own_id().0,
            first_counter: self.config.first_counter,
        }
    }
}

/// Logs an error if the engine has refused a term. A refusal is not expected, because the election
/// chooses a term above every term in the table.
fn log_term_error(now: Time, result: Result<(), TermError>) {
    if let Err(error) = result {
        log_rate_limited!(now, error, %error, "cannot advance term");
    }
}

/// Returns whether `token` was issued after this node's last entry, so that a peer may have a newer
/// journal (Clustering 3).
fn is_newer_than_replica(token: Token, cx: &ClusterContext<'_>) -> bool {
    match term_of(token).cmp(&cx.log.last().term) {
        Ordering::Greater => true,
        // The table remembers its highest token after the grant has ended, also in a snapshot.
        Ordering::Equal => Some(token) > cx.engine.table().highest_token(),
        // The table may not have had this token either, as when it is from an earlier cluster. But
        // a peer's journal that ends in the token's term would lose to this node's (Durability 7),
        // so it is not worth waiting for.
        Ordering::Less => false,
    }
}
