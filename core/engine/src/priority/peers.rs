//! Accepts the peers' connections, and routes their events and frames to the election, the replica
//! and the standbys.

use super::Priority;
use super::admission::Admission;
use super::election::{ElectionEvent, LinkEvent};
use super::frame::{Frame, MAX_CONTROL_FRAME, MAX_DATA_FRAME};
use super::link::{Incoming, Link};
use super::message::ElectionMessage;
use super::progress::StandbyProgress;
use super::replica::Applied;
use crate::cluster::handshake::{HandshakeError, PeerHandshake, Responder};
use crate::cluster::{ClusterContext, LinkId, NodeId};
use crate::log_rate_limited;
use crate::time::Time;

impl Priority {
    /// Describes this node in the verdict on an authenticated `request`.
    pub(crate) fn responder(&self, request: &PeerHandshake<'_>) -> Responder {
        self.admission().responder(request)
    }

    /// Turns an authenticated connection into a link, if its sender is a compatible peer.
    pub(crate) fn accept(
        &mut self,
        now: Time,
        request: &PeerHandshake<'_>,
    ) -> Result<LinkId, HandshakeError> {
        let peer = request.identify(&self.config.membership)?;
        let link = self
            .links
            .get_mut(&peer)
            .expect("an identified peer is a member");
        if link.has_other_incarnation(request.incarnation) {
            return Err(HandshakeError::DuplicateName(request.node.to_owned()));
        }

        Ok(link.accept(now, request))
    }

    pub(super) fn admission(&self) -> Admission<'_> {
        Admission {
            links: &self.links,
            node: self.config.membership.own_address(),
            incarnation: self.election.incarnation(),
            active: self.election.serving_term().is_some(),
            joining: self.is_joining(),
        }
    }

    /// Applies `update` to the link to `peer`, if there is one, and handles the resulting events.
    pub(super) fn with_link(
        &mut self,
        cx: &mut ClusterContext<'_>,
        peer: NodeId,
        update: impl FnOnce(&mut Link),
    ) {
        if let Some(link) = self.links.get_mut(&peer) {
            update(link);
            self.drain_link(cx, peer);
        }
    }

    /// Handles the pending events and frames of the link to `peer`, in order.
    pub(super) fn drain_link(&mut self, cx: &mut ClusterContext<'_>, peer: NodeId) {
        while let Some(link) = self.links.get_mut(&peer) {
            // A frame can change this node's role, so choose the size limit again for each frame.
            let max_frame = if cx.engine.is_active() {
                MAX_CONTROL_FRAME
            } else {
                MAX_DATA_FRAME
            };

            match link.poll_incoming(cx.now.time, max_frame) {
                Some(Incoming::Frame(frame)) => self.handle_frame(cx, peer, frame),
                Some(Incoming::Reconnected) => {
                    // Frames may have been lost, and the peer may be a new process, so end any
                    // replication between the two nodes. Whichever is the standby then sends a new
                    // sync request.
                    self.standbys.remove(&peer);
                    self.resync(peer);
                }
                Some(Incoming::Event(event)) => self.handle_link_event(cx, peer, event),
                None => break,
            }
        }
    }

    /// Resets the replication that `event` has interrupted, and passes the event to the election.
    fn handle_link_event(&mut self, cx: &mut ClusterContext<'_>, peer: NodeId, event: LinkEvent) {
        match event {
            // Each rejection restarts the election's wait for that peer, so a misconfigured peer
            // could keep this node from ever starting. Pass the rejection on only if the peer could
            // be or become active (Misconfiguration 4).
            LinkEvent::Rejected => {
                let link = &self.links[&peer];
                if self.admission().startup_blocker(link).is_none() {
                    return;
                }
            }
            // In the next two arms, frames on the previous outbound connection may have been lost,
            // so stop replicating to the peer. If it is this node's source, start a new round once
            // there is a connection again.
            LinkEvent::Connected(_) => {
                self.standbys.remove(&peer);
                self.resync(peer);
            }
            LinkEvent::OutboundClosed | LinkEvent::Refused => {
                self.standbys.remove(&peer);
            }
            LinkEvent::HandshakeAborted | LinkEvent::InboundClosed => {}
        }

        self.dispatch(cx, ElectionEvent::Link(peer, event));
    }

    fn handle_frame(&mut self, cx: &mut ClusterContext<'_>, peer: NodeId, frame: Frame) {
        // An entry counts even if this node already has it, because new ones follow it.
        if matches!(frame, Frame::Append(_) | Frame::CatchUp(_)) {
            self.election.record_entry(cx.now.time);
        }

        let from_source = self.replica.source() == Some(peer);
        match frame {
            Frame::Election(message) => {
                // The election must judge the message with this node's current log position, for
                // example when it ends a catch-up. So first let it learn of the entries that
                // arrived before the message.
                self.run_election(cx);
                self.dispatch(cx, ElectionEvent::Received(peer, message));

                if let ElectionMessage::Heartbeat(heartbeat) = message {
                    self.review_pause(cx, peer, &heartbeat);
                }
            }
            // A standby repeats its sync request until the answer arrives. Ignore the repetitions,
            // because starting replication again would send entries twice.
            Frame::SyncRequest(request)
                if self.standbys.get(&peer).map(StandbyProgress::round) == Some(request.round) => {}
            Frame::SyncRequest(request) if cx.engine.is_active() => {
                self.standbys.remove(&peer);
                self.answer_standby(cx, peer, peer, request);
            }
            Frame::Ack { round, position } => {
                if let Some(progress) = self.standbys.get_mut(&peer) {
                    progress.acknowledge(round, position);
                }
            }
            Frame::SyncStart(start) if from_source => {
                self.replica
                    .start(cx, start, self.links[&peer].client_address())
            }
            Frame::SnapshotChunk(chunk) if from_source => {
                let applied = self.replica.load_chunk(cx, &chunk);
                self.after_apply(cx.now.time, peer, applied);
            }
            Frame::Append(append) if from_source => {
                let applied = self.replica.append(cx, append);
                self.after_apply(cx.now.time, peer, applied);
            }
            // Accept catch-up entries only while no active node is known. A new active node may
            // lack a late entry of its predecessor, so applying it could fork this node's log.
            Frame::CatchUp(append)
                if self.election.active().is_none() && !cx.engine.is_active() =>
            {
                let applied = self.replica.append_from_peer(cx, append);
                self.after_apply(cx.now.time, peer, applied);
            }
            Frame::Merge { from, to, message } if to == self.own_id() => {
                self.handle_merge(cx, from, peer, message)
            }
            // Relay the frame, but only if it comes straight from its origin. Dropping it is safe:
            // the merging node keeps sending until its grants are confirmed, and a missing part
            // restarts the merge.
            Frame::Merge { from, to, .. } if from == peer => {
                if let Some(outbox) = self.links.get_mut(&to).and_then(Link::outbox)
                    && outbox.has_room()
                {
                    outbox.push(&frame);
                }
            }
            // The frame was meant for a role that this node no longer has, comes from a former
            // source, or would need a second relay.
            _ => {}
        }
    }

    /// Queues the journal output for what the replica has applied. After an error, restarts
    /// replication instead.
    fn after_apply(&mut self, now: Time, peer: NodeId, applied: Applied) {
        match applied {
            Ok(output) => self.outputs.extend(output),
            Err(error) => {
                log_rate_limited!(
                    now,
                    warn,
                    peer = self.address(peer),
                    %error,
                    "replication failed, resyncing"
                );
                self.resync(peer);
            }
        }
    }

    /// Queues a frame, or drops it if `peer` is not connected.
    pub(super) fn send(&mut self, peer: NodeId, frame: &Frame) {
        if let Some(outbox) = self.links.get_mut(&peer).and_then(Link::outbox) {
            outbox.push(frame);
        }
    }

    /// Restarts replication if `peer` is this node's source.
    fn resync(&mut self, peer: NodeId) {
        if self.replica.source() == Some(peer) {
            self.replica.restart();
        }
    }
}
