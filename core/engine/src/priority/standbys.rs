//! The active node's handling of its standbys.
//!
//! A standby asks to replicate by sending a [`SyncRequest`] with the end of its log:
//!
//! 1. If that position is not in this node's history, the standby has *diverged*, and may have
//!    grants that this node lacks. This node sends it a [`MergeMessage::Request`], and merges the
//!    parts that it returns. The `merge` module describes that protocol.
//! 2. Once there is nothing left to merge, this node *accepts* the standby, and sends it the log.
//!    The `progress` module tracks that replication.
//!
//! A standby that cannot reach this node sends its messages through a *relay*, which is a peer of
//! both. The parameter `via` names the relay or, without one, the node at the other end.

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
    /// Returns the highest index that `sync_standbys` standbys have acknowledged (Clustering 5).
    ///
    /// A standby counts only if it *keeps up*: it is synced and is not marked as lagging. If fewer
    /// than `sync_standbys` keep up, all of those must have acknowledged the index. Returns
    /// `u64::MAX` if there is no standby to wait for.
    pub fn acknowledged_index(&self) -> u64 {
        let sync_standbys = self.config.sync_standbys as usize;
        let required = self.acknowledged_indexes().take(sync_standbys).count();
        if required == 0 {
            return u64::MAX;
        }

        // Find the `required`-th highest index. Counting avoids the allocation of a sorted list.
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

    /// Returns whether this node has peers, and fewer than `sync_standbys` of them keep up.
    pub fn lacks_standbys(&self) -> bool {
        self.has_peers() && self.acknowledged_indexes().count() < self.config.sync_standbys as usize
    }

    /// Returns the acknowledged index of each standby that keeps up.
    fn acknowledged_indexes(&self) -> impl Iterator<Item = u64> {
        self.standbys
            .values()
            .filter_map(StandbyProgress::counted_index)
    }

    /// Stops counting the standbys that have not acknowledged `index`, until they catch up.
    pub fn mark_lagging(&mut self, index: u64, log: &Log) {
        for progress in self.standbys.values_mut() {
            progress.mark_lagging(index, log);
        }
    }

    /// Queues log entries and snapshot chunks for the standbys. Sets `next_flush` to the time at
    /// which a merge or a standby next needs a flush.
    pub(super) fn flush_active(&mut self, cx: &mut ClusterContext<'_>) {
        let serving = self.mode() == ServingMode::Serve;
        let merges = self.merges.values();
        let deadlines = merges.filter_map(|merge| merge.poll_timeout(cx.now.time));
        self.next_flush = deadlines.min().unwrap_or(Time::NEVER);

        for (peer, progress) in &mut self.standbys {
            // Entries are normally batched. Send them at once if replies wait for their
            // acknowledgement, or if this node is not serving, as when a successor waits for the
            // last entries in a handoff.
            let is_awaited =
                self.config.sync_standbys > 0 && self.replies.leases > progress.sent_index();
            let urgent = is_awaited || !serving;

            if let Some(outbox) = self.links.get_mut(peer).and_then(Link::outbox) {
                progress.send(cx, outbox, urgent, self.config.snapshot_chunk_bytes);
                let next_send = progress.poll_timeout().unwrap_or(Time::NEVER);
                self.next_flush = self.next_flush.min(next_send);
            }
        }
    }

    /// Handles a merge message that `from` has sent, either directly or through the relay `via`.
    pub(super) fn handle_merge(
        &mut self,
        cx: &mut ClusterContext<'_>,
        from: NodeId,
        via: NodeId,
        message: MergeMessage,
    ) {
        if !self.links.contains_key(&from) {
            return;
        }

        match message {
            MergeMessage::Offer(request) if cx.engine.is_active() => {
                self.answer_standby(cx, from, via, request)
            }
            MergeMessage::Part(part) => {
                let round = part.round;
                let reply = match self.merge_part(cx, from, &part) {
                    Some(parts) => MergeMessage::Ack { round, parts },
                    None => MergeMessage::Abort { round },
                };
                self.send_merge(from, via, reply);
            }
            // Requests and replies go from an active node to its standby, so they matter only if
            // this node follows `from`. An offer also gets here if this node is not active, and
            // the replica ignores it.
            _ if self.replica.source() == Some(from) => self.replica.handle_merge(cx, message),
            _ => {}
        }
    }

    /// Answers a standby's sync request: accepts the standby, or asks it to merge if it has
    /// diverged. Also reports a split brain that the sync request reveals.
    pub(super) fn answer_standby(
        &mut self,
        cx: &ClusterContext<'_>,
        peer: NodeId,
        via: NodeId,
        request: SyncRequest,
    ) {
        // If another node wrote the standby's last entry, in a term that began after this node's
        // promotion, both nodes were active at once. The other node may have crashed instead of
        // stepping down, so the `split_brain` flag alone would miss that case.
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

        // Starting a merge can make this node defer its clients' requests (Clustering 17). Without
        // a connection on which to ask for the parts, the clients would wait in vain, so start
        // nothing. The standby repeats its sync request until it is answered.
        if self.links.get_mut(&via).and_then(Link::outbox).is_none() {
            return;
        }

        let round = request.round;
        let previous = self.merges.get(&peer);
        // A repeated sync request has the same round. Keep that round's receiver, which counts the
        // parts that it has merged, and only send the merge request again.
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

    /// Ends the standby's merge, if any, and confirms that this node has its grants.
    ///
    /// For a directly connected standby, the start of replication is the confirmation. A relay
    /// carries only merge messages, so a relayed standby receives [`MergeMessage::Done`] instead.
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

    /// Merges a part into the table and the log, which can make this node start a new term.
    ///
    /// Returns the number of parts merged in this round. Returns `None` if the standby must start a
    /// new round, because the part is unexpected or invalid, or because this node cannot merge now.
    fn merge_part(
        &mut self,
        cx: &mut ClusterContext<'_>,
        peer: NodeId,
        part: &MergePart,
    ) -> Option<u64> {
        // A suspended node may have frozen its log for a handoff. Its successor would miss a
        // further entry, so the part is refused.
        let active = self.election.node_state() == NodeState::Active;
        let merge = self.merges.get_mut(&peer)?;
        if !active || !merge.expects(part) {
            return None;
        }

        // The records before an invalid one have changed the table, so seal them and check the term
        // even after an error.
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

    /// Makes this node start a new term if another node has also been active in the current one.
    /// That shows in the table's highest token, or in `sender_end`, the end of the standby's log.
    ///
    /// Both sides of a split brain can choose the same term. The other side's tokens may then
    /// exceed any that this node can issue in that term. The election starts a new term when it
    /// learns of a higher one, but not of an equal one. So this reports the next term as seen, and
    /// the election freezes this node until it has advanced past that (Fencing tokens 6).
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

    /// Runs one step of each merge's sweep, which ends the grants that the standby has released.
    /// Then accepts the standbys whose merges are complete.
    pub(super) fn advance_merges(&mut self, cx: &mut ClusterContext<'_>) {
        // A sweep extends the log, so it waits while this node is suspended, as in `merge_part`.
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
