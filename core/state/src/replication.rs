//! The seam between the node and the two cluster modes.

use crate::cluster::handshake::{HandshakeError, PeerHandshake, Responder};
use crate::cluster::{Context, Input, LinkId, NodeId, NodeView, Output};
use crate::engine::Engine;
use crate::log::Log;
use crate::priority::{Cluster, ServingMode};
use crate::raft::Raft;
use crate::time::Time;
use fairlock_protocol::Role;

/// Decides this node's role and replicates its records. [`Cluster`] documents the methods.
pub enum Replication {
    /// Priority failover, or a single node.
    Priority(Box<Cluster>),
    /// Raft mode.
    Raft(Box<Raft>),
}

/// The new owner of an authenticated peer connection.
#[derive(Clone, Copy)]
pub(crate) enum Peer {
    Link(LinkId),
    Raft,
}

macro_rules! delegate {
    ($self:ident.$($call:tt)+) => {
        match $self {
            Self::Priority(cluster) => cluster.$($call)+,
            Self::Raft(raft) => raft.$($call)+,
        }
    };
}

impl Replication {
    /// Returns the priority cluster, for the features that only it has.
    pub fn priority(&self) -> Option<&Cluster> {
        match self {
            Self::Priority(cluster) => Some(cluster),
            Self::Raft(_) => None,
        }
    }

    pub(crate) fn priority_mut(&mut self) -> Option<&mut Cluster> {
        match self {
            Self::Priority(cluster) => Some(cluster),
            Self::Raft(_) => None,
        }
    }

    pub(crate) fn raft(&self) -> Option<&Raft> {
        match self {
            Self::Priority(_) => None,
            Self::Raft(raft) => Some(raft),
        }
    }

    pub(crate) fn raft_mut(&mut self) -> Option<&mut Raft> {
        match self {
            Self::Priority(_) => None,
            Self::Raft(raft) => Some(raft),
        }
    }

    pub(crate) fn tick(&mut self, cx: &mut Context<'_>) {
        delegate!(self.tick(cx))
    }

    pub(crate) fn handle(&mut self, cx: &mut Context<'_>, input: Input<'_>) {
        delegate!(self.handle(cx, input))
    }

    pub(crate) fn responder(&self, request: &PeerHandshake<'_>) -> Responder {
        delegate!(self.responder(request))
    }

    /// Returns the new owner of the connection, and its format version.
    pub(crate) fn accept(
        &mut self,
        now: Time,
        request: &PeerHandshake<'_>,
    ) -> Result<(Peer, u32), HandshakeError> {
        let version = request.negotiate()?;
        let peer = match self {
            Self::Priority(cluster) => cluster.accept(now, request).map(Peer::Link),
            Self::Raft(raft) => raft.accept(request).map(|()| Peer::Raft),
        };
        Ok((peer?, version))
    }

    /// `awaited` is the highest index that a reply is waiting for.
    pub(crate) fn flush(&mut self, cx: &mut Context<'_>, awaited: u64, journal_failed: bool) {
        match self {
            Self::Priority(cluster) => {
                cluster.set_journal_failed(journal_failed);
                cluster.flush(cx);
            }
            Self::Raft(raft) => raft.flush(cx, awaited),
        }
    }

    pub(crate) fn seal(&mut self, cx: &mut Context<'_>) {
        if let Self::Priority(cluster) = self {
            cluster.seal(cx);
        }
    }

    /// Returns whether [`flush`](Self::flush) has records to take now. Raft takes them only when
    /// the previous batch is committed.
    pub(crate) fn needs_flush(&self, engine: &Engine) -> bool {
        engine.has_records() && self.raft().is_none_or(Raft::can_propose)
    }

    /// Returns the index that a reply decided now must wait for.
    pub(crate) fn latest_index(&self, engine: &Engine, log: &Log) -> u64 {
        match self {
            Self::Priority(_) => log.last().index + u64::from(engine.has_records()),
            Self::Raft(raft) => raft.next_batch(),
        }
    }

    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        delegate!(self.poll_output())
    }

    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        delegate!(self.poll_timeout())
    }

    /// Returns how to treat lock requests.
    pub fn mode(&self) -> ServingMode {
        delegate!(self.mode())
    }

    pub(crate) fn role(&self) -> Role {
        delegate!(self.role())
    }

    pub(crate) fn is_handing_off(&self) -> bool {
        delegate!(self.is_handing_off())
    }

    pub(crate) fn is_preemption_suspended(&self) -> bool {
        delegate!(self.is_preemption_suspended())
    }

    pub(crate) fn delays_redirects(&self) -> bool {
        self.priority().is_some_and(Cluster::delays_redirects)
    }

    /// Returns why this node is not part of its cluster, and what to change.
    pub fn config_error(&self) -> Option<String> {
        delegate!(self.config_error())
    }

    /// Returns a hash of the `peers` setting, if that defines the cluster.
    pub(crate) fn peers_hash(&self) -> Option<u64> {
        self.priority().and_then(Cluster::peers_hash)
    }

    /// Returns whether there can be other nodes.
    pub fn has_peers(&self) -> bool {
        self.priority().is_none_or(Cluster::has_peers)
    }

    /// Returns whether a grant that this node does not know can still arrive from another.
    pub(crate) fn can_merge(&self) -> bool {
        self.priority().is_some_and(Cluster::has_peers)
    }

    /// Returns the address of a node that the serving mode names.
    pub(crate) fn address(&self, node: NodeId) -> Option<&str> {
        match self {
            Self::Priority(cluster) => Some(cluster.address(node)),
            Self::Raft(raft) => raft.active_address(),
        }
    }

    pub(crate) fn active_address(&self) -> Option<&str> {
        match self {
            Self::Priority(cluster) => cluster.active().map(|node| cluster.address(node)),
            Self::Raft(raft) => raft.active_address(),
        }
    }

    pub(crate) fn node_list(&self) -> String {
        delegate!(self.node_list())
    }

    pub(crate) fn standby_list(&self) -> String {
        delegate!(self.standby_list())
    }

    pub(crate) fn term(&self, engine: &Engine) -> u32 {
        self.priority()
            .map_or(engine.term(), |cluster| cluster.term(engine))
    }

    pub(crate) fn nodes(&self, engine: &Engine, log: &Log) -> Vec<NodeView> {
        match self {
            Self::Priority(cluster) => cluster.nodes(engine, log),
            Self::Raft(raft) => raft.nodes(engine),
        }
    }
}
