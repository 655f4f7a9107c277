//! Health probes between all members.
//!
//! Raft's own messages show only that the leader can connect to a follower. To win an election and
//! to lead, a node must be able to open connections itself, and to send more than a heartbeat. So
//! every member probes every other, and both sides report their state.
//!
//! The reports also reveal a recovery to the nodes that it left out. Those stop, because they could
//! otherwise form a second quorum under the same cluster ID.

use crate::network::{PeerConnection, PeerMessage};
use crate::node::{RaftNode, WARNING_INTERVAL};
use crate::types::{ClusterIdentity, StoredMembership, decode, encode, lock};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// Exceeds the usual MTU, so that a probe fails on a path that drops full-sized packets.
const PADDING_BYTES: usize = 1500;
/// A probe counts for this many failure timeouts, so that a single one may time out.
const VALIDITY_FACTOR: u32 = 2;
/// A member that is down fails every probe.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The term and the index of a membership entry.
type Version = (u64, u64);

/// The state of a node, as it reports it in a probe or in the response.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct ProbeReport {
    pub(crate) id: u64,
    /// The current address for clients.
    pub(crate) advertise: String,
    /// Whether its own probes reach a majority.
    pub(crate) connected: bool,
    /// Whether it must not be chosen as a successor, because it failed as one or as the leader, or
    /// because its disk is slow.
    pub(crate) backing_off: bool,
    /// Its committed membership, if that lacks the receiver.
    pub(crate) excludes_receiver: Option<Version>,
    /// Whether its application keeps up with its log. If not, it would be slow to take over.
    pub(crate) applied: bool,
    pub(crate) cluster: Option<ClusterIdentity>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Probe {
    pub(crate) report: ProbeReport,
    pub(crate) padding: Vec<u8>,
}

#[derive(Default)]
struct ProbedPeer {
    /// When it last answered a probe.
    reached_at: Option<Instant>,
    report: Option<(Instant, ProbeReport)>,
}

/// The results of the probes.
pub(crate) struct Probes {
    id: u64,
    validity: Duration,
    /// The other members.
    peers: BTreeMap<u64, ProbedPeer>,
    /// The latest committed membership that is known to lack this node.
    excluded_by: Option<Version>,
    /// A member of the cluster that has replaced this node's.
    replaced_by: Option<String>,
    /// When a node of a replaced cluster was last logged.
    warned_at: Option<Instant>,
}

impl Probes {
    pub(crate) fn new(id: u64, failure_timeout: Duration) -> Self {
        Self {
            id,
            validity: failure_timeout * VALIDITY_FACTOR,
            peers: BTreeMap::new(),
            excluded_by: None,
            replaced_by: None,
            warned_at: None,
        }
    }

    /// Returns a member's report, if there is a recent one.
    pub(crate) fn report(&self, id: u64) -> Option<&ProbeReport> {
        let (time, report) = self.peers.get(&id)?.report.as_ref()?;
        (time.elapsed() < self.validity).then_some(report)
    }

    pub(crate) fn reaches_majority(&self, membership: &StoredMembership) -> bool {
        let is_reached = |id: &&u64| {
            let reached_at = self.peers.get(id).and_then(|peer| peer.reached_at);
            **id == self.id || reached_at.is_some_and(|time| time.elapsed() < self.validity)
        };
        // During a membership change, a quorum needs a majority of both the old and the new voters.
        let configs = membership.get_joint_config();
        !configs.is_empty()
            && (configs.iter()).all(|ids| ids.iter().filter(is_reached).count() * 2 > ids.len())
    }

    /// Returns whether this node was removed after `membership`, the last one that it received.
    /// The leader stops replicating to a member before it can learn that from the log.
    pub(crate) fn is_removed(&self, membership: &StoredMembership) -> bool {
        self.excluded_by > version(membership)
    }

    fn record(&mut self, report: ProbeReport, own: Option<&ClusterIdentity>) {
        if let (Some(&own), Some(other)) = (own, report.cluster) {
            if other.replaces(own) {
                self.replaced_by = Some(report.advertise.clone());
            } else if own.replaces(other)
                && (self.warned_at).is_none_or(|time| time.elapsed() >= WARNING_INTERVAL)
            {
                self.warned_at = Some(Instant::now());
                tracing::warn!(
                    peer = report.advertise,
                    "rejected a node from before the recovery; empty its data directory, then run \
                     `fairlock member add`"
                );
            }
        }
        // IDs are random, so a node of another cluster is never among the peers.
        if let Some(peer) = self.peers.get_mut(&report.id) {
            self.excluded_by = self.excluded_by.max(report.excludes_receiver);
            peer.report = Some((Instant::now(), report));
        }
    }
}

fn version(membership: &StoredMembership) -> Option<Version> {
    membership.log_id().map(|id| (id.leader_id.term, id.index))
}

fn report_to(node: &RaftNode, receiver: u64) -> ProbeReport {
    let metrics = node.metrics();
    let committed = &metrics.committed_membership_config;
    let connected = lock(&node.probes).reaches_majority(&metrics.membership_config);
    ProbeReport {
        id: node.network.id,
        advertise: node.config().advertise.clone(),
        connected,
        backing_off: lock(&node.backoff).is_active() || node.log.is_slow(),
        excludes_receiver: version(committed).filter(|_| committed.get_node(&receiver).is_none()),
        applied: lock(&node.applied_at)
            .is_some_and(|time| time.elapsed() < node.config().failure_timeout),
        cluster: node.network.cluster.get().copied(),
    }
}

/// Returns the response to a probe.
pub(crate) fn answer(node: &RaftNode, probe: Probe) -> ProbeReport {
    let sender = probe.report.id;
    lock(&node.probes).record(probe.report, node.network.cluster.get());
    report_to(node, sender)
}

/// Probes the current members. Returns only if a recovery has replaced the cluster.
pub(crate) async fn run(node: &Arc<RaftNode>) -> io::Error {
    let (mut tasks, config) = (JoinSet::new(), node.config());
    if (node.network.cluster.get()).is_some_and(|cluster| cluster.generation > 0) {
        for address in config.peers.iter().filter(|peer| **peer != config.address) {
            tasks.spawn(announce_recovery(node.clone(), address.clone()));
        }
    }
    let mut running = BTreeMap::<u64, AbortHandle>::new();
    loop {
        if let Some(peer) = &lock(&node.probes).replaced_by {
            return io::Error::other(format!(
                "`fairlock recover` has replaced this node's cluster with that of {peer}; start \
                 this node with an empty data directory, then run `fairlock member add {}`",
                config.address
            ));
        }
        let membership = node.metrics().membership_config;
        running.retain(|id, task| {
            let is_member = membership.get_node(id).is_some();
            if !is_member {
                task.abort();
                lock(&node.probes).peers.remove(id);
                lock(&node.network.probe_queues).remove(id);
            }
            is_member
        });
        for (&id, member) in membership.nodes().filter(|(id, _)| **id != node.network.id) {
            running.entry(id).or_insert_with(|| {
                lock(&node.probes).peers.insert(id, ProbedPeer::default());
                tasks.spawn(probe_member(node.clone(), id, member.address.clone()))
            });
        }
        while tasks.try_join_next().is_some() {}
        sleep(node.config().heartbeat_interval / 5).await;
    }
}

/// Probes a configured peer until this node has another member. If several directories were
/// recovered by mistake, their nodes have no other reason to contact each other.
async fn announce_recovery(node: Arc<RaftNode>, address: String) {
    while node.metrics().membership_config.nodes().count() <= 1 {
        // No peer has this node's ID, so the exchange ends after one probe.
        let _ = probe_until_error(&node, node.network.id, &address).await;
        sleep(node.config().heartbeat_interval).await;
    }
}

async fn probe_member(node: Arc<RaftNode>, id: u64, address: String) {
    let mut logged_at: Option<Instant> = None;
    loop {
        if let Err(error) = probe_until_error(&node, id, &address).await
            && logged_at.is_none_or(|time| time.elapsed() >= LOG_INTERVAL)
        {
            logged_at = Some(Instant::now());
            tracing::debug!(peer = address, error = error.to_string(), "probe failed");
        }
        sleep(node.config().heartbeat_interval).await;
    }
}

async fn probe_until_error(node: &RaftNode, id: u64, address: &str) -> io::Result<()> {
    let config = node.config();
    let connecting = node.network.host.connect(address);
    let mut connection =
        PeerConnection::new(timeout(config.failure_timeout * 2, connecting).await??);
    let (queue, mut calls) = mpsc::channel(1);
    loop {
        let request = encode(&PeerMessage::Probe(Probe {
            report: report_to(node, id),
            padding: vec![0; PADDING_BYTES],
        }));
        let response = connection
            .exchange(&request, config.failure_timeout)
            .await?;
        let report: ProbeReport = decode(&response)?;
        {
            let (mut probes, responder) = (lock(&node.probes), report.id);
            probes.record(report, node.network.cluster.get());
            if responder != id {
                return Err(io::Error::other("another node has this address"));
            }
            if let Some(peer) = probes.peers.get_mut(&id) {
                peer.reached_at = Some(Instant::now());
            }
        }
        // Other calls may use the connection only once a probe has shown that it works.
        lock(&node.network.probe_queues).insert(id, queue.clone());
        let next_probe = Instant::now() + config.heartbeat_interval;
        while Instant::now() < next_probe
            && let Ok(Some((request, caller))) = timeout_at(next_probe, calls.recv()).await
        {
            if !caller.is_closed() {
                let response = connection.exchange(&request, config.failure_timeout);
                let _ = caller.send(response.await?);
            }
        }
    }
}
