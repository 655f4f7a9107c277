//! The active node's handling of its standbys: it merges the tables of those that have diverged,
//! accepts them, and sends them the log.

use super::election::ElectionEvent;
use super::frame::{Frame, SyncRequest};
use super::link::Link;
use super::merge::{MergeMessage, MergePart, MergeReceiver};
use super::message::NodeState;
use super::progress::StandbyProgress;
use super::{Priority, ServingMode};
use crate::cluster::{ClusterContext, NodeId};
use crate::locks::{node_of, term_of};
use crate::log::{Log, Position};
use crate::log_rate_limited;
use crate::time::Time;

impl Priority {
    /// Returns the highest index that the required standbys have acknowledged, or `u64::MAX` if
    /// none is required. Only those that keep up are required, at most `sync_standbys`.
    pub fn acknowledged_index(&self) -> u64 {
        let sync_standbys = self.config.sync_standbys as usize;
        let required = self.acknowledged_indexes().take(sync_standbys).count();
        if required == 0 {
            return u64::MAX;
        }

        self.acknowledged_indexes()
            .filter(|index| self.count_acknowledgements(*index) >= required)
            .fold(0, u64::max)
    }

    /// Returns how many of the standbys that keep up have acknowledged `index`.
    fn count_acknowledgements(&self, index: u64) -> usize {
        self.acknowledged_indexes()
            .filter(|acknowledged| *acknowledged >= index)
            .count()
    }

    /// Returns whether fewer than `sync_standbys` standbys keep up.
    pub fn lacks_standbys(&self) -> bool {
        self.acknowledged_indexes().count() < self.config.sync_standbys as usize
    }

    fn acknowledged_indexes(&self) -> impl Iterator<Item = u64> {
        self.standbys
            .values()
            .filter_map(StandbyProgress::acknowledged_index)
    }

    /// Stops counting the standbys that have not acknowledged `index`, until they catch up.
    pub fn mark_lagging(&mut self, index: u64, log: &Log) {
        for progress in self.standbys.values_mut() {
            progress.mark_lagging(index, log);
        }
    }

    /// Queues entries and chunks for the standbys, and schedules the next flush.
    pub(super) fn flush_active(&mut self, cx: &mut ClusterContext<'_>) {
        let serving = self.mode() == ServingMode::Serve;
        let merges = self.merges.values();
        let deadlines = merges.filter_map(|merge| merge.poll_timeout(cx.now.time));
        self.next_flush = deadlines.min().unwrap_or(Time::NEVER);

        // Batching would delay replies that wait for a standby, or the successor in a handoff.
        let urgent = self.config.sync_standbys > 0 || !serving;
        for (peer, progress) in &mut self.standbys {
            if let Some(outbox) = self.links.get_mut(peer).and_then(Link::outbox) {
                progress.send(cx, outbox, urgent, self.config.snapshot_chunk_bytes);
                let next_send = progress.poll_timeout().unwrap_or(Time::NEVER);
                self.next_flush = self.next_flush.min(next_send);
            }
        }
    }

    /// Handles a merge message from `peer`. It arrived from `via`, which is `peer` or a relay.
    pub(super) fn handle_merge(
        &mut self,
        cx: &mut ClusterContext<'_>,
        peer: NodeId,
        via: NodeId,
        message: MergeMessage,
    ) {
        if !self.links.contains_key(&peer) {
            return;
        }

        match message {
            MergeMessage::Offer(request) if cx.engine.is_active() => {
                self.answer_standby(cx, peer, via, request)
            }
            MergeMessage::Part(part) => {
                let round = part.round;
                let reply = match self.merge_part(cx, peer, &part) {
                    Some(parts) => MergeMessage::Ack { round, parts },
                    None => MergeMessage::Abort { round },
                };
                self.send_merge(peer, via, reply);
            }
            _ if self.replica.source() == Some(peer) => self.replica.handle_merge(cx, message),
            _ => {}
        }
    }

    /// Requests a merge from a standby that has diverged, and accepts any other.
    pub(super) fn answer_standby(
        &mut self,
        cx: &ClusterContext<'_>,
        peer: NodeId,
        via: NodeId,
        request: SyncRequest,
    ) {
        // A log shows a split brain even if the other active node has crashed since.
        let Position { term, node, .. } = request.position;
        let both_were_active =
            node != self.own_id().0 && self.election.is_active_since_before(term);
        if request.split_brain || both_were_active {
            self.report_split_brain(cx.now.time);
        }

        // A position in this log's history shows that the standby has nothing that this node lacks.
        if cx.log.contains(request.position) {
            self.accept_standby(cx, peer, via, request);
            return;
        }

        // A standby that cannot receive the request must not delay the clients.
        if self.links.get_mut(&via).and_then(Link::outbox).is_none() {
            return;
        }

        let round = request.round;
        let previous = self.merges.get(&peer);
        // A repeated request must not discard the parts that have been merged.
        if previous.is_none_or(|merge| merge.request().round != round) {
            let timeout = self.config.timing.failure_timeout;
            let merge = MergeReceiver::new(cx.now.time, request, via, timeout, previous);
            self.merges.insert(peer, merge);

            let relay = (via != peer).then(|| self.address(via));
            tracing::debug!(
                peer = self.address(peer),
                relay,
                term = request.position.term,
                index = request.position.index,
                "requesting a merge from a standby"
            );
        }

        let history = cx.log.history().collect();
        self.send_merge(peer, via, MergeMessage::Request { round, history });
    }

    /// Confirms that this node has a standby's grants, and replicates to it unless it is relayed.
    fn accept_standby(
        &mut self,
        cx: &ClusterContext<'_>,
        peer: NodeId,
        via: NodeId,
        request: SyncRequest,
    ) {
        if let Some(parts) = self.merges.remove(&peer).map(|merge| merge.parts()) {
            tracing::debug!(peer = self.address(peer), parts, "merge finished");
        }

        let index = request.position.index;
        let last = cx.log.last().index;
        tracing::debug!(peer = self.address(peer), index, last, "standby accepted");

        if via != peer {
            let round = request.round;
            self.send_merge(peer, via, MergeMessage::Done { round });
        } else if let Some(outbox) = self.links.get_mut(&peer).and_then(Link::outbox) {
            let progress = StandbyProgress::start(request, cx.log, outbox);
            self.standbys.insert(peer, progress);
        }
    }

    /// Merges a part, and returns the number merged so far. Returns `None` if it cannot.
    fn merge_part(
        &mut self,
        cx: &mut ClusterContext<'_>,
        peer: NodeId,
        part: &MergePart,
    ) -> Option<u64> {
        // A suspended node must not extend its log, because its successor would miss the entry.
        let active = self.election.node_state() == NodeState::Active;
        let merge = self.merges.get_mut(&peer)?;
        if !active || !merge.expects(part) {
            return None;
        }

        // Even a part that fails may have changed the table, so the steps below apply to it too.
        let merged = merge.merge(cx, part);
        if let Err(error) = &merged {
            log_rate_limited!(cx.now.time, warn, %error, "merge failed");
        }
        let sender_end = merge.request().position;
        let parts = merge.parts();
        self.seal(cx);
        self.force_new_term_if_shared(cx, sender_end);

        merged.is_ok().then_some(parts)
    }

    fn force_new_term_if_shared(&mut self, cx: &mut ClusterContext<'_>, sender_end: Position) {
        let current_term = cx.engine.term();
        let is_shared = |term, node| term == current_term && node != self.own_id().0;
        let highest = cx.engine.table().highest_token();
        if highest.is_some_and(|token| is_shared(term_of(token), node_of(token)))
            || is_shared(sender_end.term, sender_end.node)
        {
            self.dispatch(cx, ElectionEvent::TermSeen(current_term + 1));
        }
    }

    /// Applies a bounded number of merged releases, and accepts the standbys that have none left.
    pub(super) fn finish_merges(&mut self, cx: &mut ClusterContext<'_>) {
        if self.merges.is_empty() || self.election.node_state() != NodeState::Active {
            return;
        }

        let mut finished = Vec::new();
        for (peer, merge) in &mut self.merges {
            if merge.sweep(cx) {
                finished.push((*peer, merge.via(), merge.request()));
            }
        }
        self.seal(cx);

        for (peer, via, request) in finished {
            self.accept_standby(cx, peer, via, request);
        }
    }

    fn send_merge(&mut self, to: NodeId, via: NodeId, message: MergeMessage) {
        let from = self.own_id();
        self.send(via, &Frame::Merge { from, to, message });
    }
}
