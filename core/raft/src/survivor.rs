//! Starting a new cluster from the files of one stopped member (Raft mode 15).
//!
//! `fairlock recover` reads the member's state as a [`Survivor`], and writes it to new storage with
//! [`Storage::create_cluster`]. The new cluster has the old ID and a higher generation. Before the
//! recovered node first leads, [`check_peers_stopped`] verifies that the old members have stopped.

use crate::api::History;
use crate::disk::{RaftDirectory, RaftDisk};
use crate::files::Files;
use crate::machine::replay;
use crate::network::{CALL_TIMEOUT_FACTOR, Network};
use crate::storage::{LoadedMachine, LogContents, Storage, Write, write_snapshot};
use crate::types::{
    ClusterIdentity, LogId, RaftMember, Snapshot, SnapshotData, SnapshotMeta, StoredMembership,
    Vote,
};
use bytes::Bytes;
use futures_util::future::join_all;
use openraft::vote::leader_id_adv::LeaderId;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use tokio::time::timeout;

/// The state in the files of a stopped member.
pub struct Survivor {
    /// The member's address.
    pub address: String,
    /// The ID of its cluster, if it has joined one.
    pub cluster_id: Option<u64>,
    /// The term and the index of its last entry.
    pub last_entry: (u64, u64),
    /// The addresses of the voters, as of that entry.
    pub voters: Vec<String>,
    /// The snapshot and all later payloads, even if they are not known to be committed. The member
    /// may have been part of the majority that committed them.
    pub history: History,
}

impl Survivor {
    /// Reads the files in `directory`, and changes nothing.
    ///
    /// # Errors
    /// A file is missing, damaged or cannot be read, and the message names it.
    pub fn read(directory: &Path) -> io::Result<Self> {
        // Nothing is written, so the directory needs no fsync.
        let disk = RaftDirectory::new(directory, |_| Ok(()));
        Self::read_disk(Arc::new(disk))
    }

    pub(crate) fn read_disk(disk: Arc<dyn RaftDisk>) -> io::Result<Self> {
        let files = Files::new(disk);
        let mut log = LogContents::default();
        files.read_log(|write| log.apply(write))?;

        let loaded = LoadedMachine::read(&files, &log)?;
        let entries = log.entries.into_values().map(|stored| stored.entry);
        let (meta, history) = replay(loaded, entries);

        let members = &meta.last_membership;
        let mut voters: Vec<_> = members
            .voter_ids()
            .filter_map(|id| members.get_node(&id))
            .collect();
        voters.sort_by_key(|member| member.rank);

        Ok(Self {
            address: log.address,
            cluster_id: log.cluster.map(|cluster| cluster.id),
            last_entry: meta
                .last_log_id
                .map_or((0, 0), |id| (id.leader_id.term, id.index)),
            voters: voters.iter().map(|member| member.address.clone()).collect(),
            history,
        })
    }
}

impl Storage {
    /// Returns whether this is the result of [`Self::create_cluster`], and has never had a leader.
    pub(crate) fn is_unused_recovery(&self) -> bool {
        // `create_cluster` leaves a log without entries, purged up to entry 1, which names this
        // node as its leader. The first election appends an entry. On a member that has joined
        // since, entry 1 names another node.
        let is_own_first = |last: LogId| last.index == 1 && last.leader_id.node_id == self.id;
        self.cluster.is_some_and(ClusterIdentity::is_recovered)
            && self.log.entries.is_empty()
            && self.log.purged.is_some_and(is_own_first)
    }

    /// Makes new, empty storage the only voter of a cluster whose state is the snapshot `chunks`.
    ///
    /// That cluster replaces any other with this `id`, unless the other was created with a higher
    /// `term`. Its log starts in that term, so that its entries also rank above the other's.
    ///
    /// # Errors
    /// A file cannot be written. The files must then be discarded, as after a crash.
    pub fn create_cluster(mut self, id: u64, term: u32, chunks: Vec<Bytes>) -> io::Result<()> {
        debug_assert!(self.cluster.is_none() && self.log.entries.is_empty());

        let node_id = self.id;
        let term = u64::from(term);

        let member = RaftMember {
            address: self.log.address.clone(),
            advertise: self.log.address.clone(),
            rank: 0,
        };
        let voters = vec![BTreeSet::from([node_id])];
        let members = BTreeMap::from([(node_id, member)]);
        let membership = openraft::Membership::new(voters, members).map_err(io::Error::other)?;

        // Write the snapshot as if this node had committed the state and the membership in entry 1.
        let last = LogId::new(LeaderId { term, node_id }, 1);
        let meta = SnapshotMeta {
            last_log_id: Some(last),
            last_membership: StoredMembership::new(Some(last), membership),
        };
        let snapshot = SnapshotData { epoch: 0, chunks };
        write_snapshot(&self.files, &Snapshot { meta, snapshot })?;

        // The term fills the high half of the generation, so that the recovery with the higher term
        // wins. The random member ID in the low half breaks the tie between two in the same term.
        let generation = (term << 32) | u64::from(node_id as u32);
        self.writer.append(&[
            Write::Cluster(ClusterIdentity { id, generation }),
            // The vote must not be older than the log's last entry, so it is for the next term.
            Write::Vote(Vote::new(term + 1, node_id).into()),
            Write::Purge(last.into()),
        ])
    }
}

/// Fails if a configured peer may still be serving the cluster that this node would replace. Such a
/// peer has newer locks, and would exit or, in priority mode, keep granting beside this node.
///
/// If a peer is serving, the refusal is also written to disk, so that every later start fails too.
/// Without that, a supervisor could keep restarting this node until a network fault hides the peer,
/// and the node would then replace a healthy cluster.
pub(crate) async fn check_peers_stopped(network: &Network, files: &Files) -> io::Result<()> {
    let config = &network.config;
    let peers = config.peers.iter().filter(|peer| **peer != config.address);
    let checks = join_all(peers.map(|peer| check_peer(network, peer))).await;

    // A peer that is serving takes precedence over one that is only running.
    let Some(running) = checks
        .into_iter()
        .flatten()
        .max_by_key(|peer| peer.is_serving)
    else {
        return Ok(());
    };
    let peer = running.address;

    if running.is_serving {
        let reason = format!(
            "this node was recovered, but {peer} was still serving when it started, so the \
             recovery is not needed: empty this node's data directory, and let it rejoin. To \
             replace that cluster anyway, stop all its nodes and run `fairlock recover` on the \
             one with the highest last entry"
        );
        files.write_refusal(&reason)?;
        return Err(io::Error::other(reason));
    }

    let problem = running.problem;
    Err(io::Error::other(format!(
        "this node was recovered, but {peer} {problem}. If the other nodes have kept serving, \
         the recovery is not needed: empty this node's data directory, and let it rejoin. \
         Otherwise, stop {peer}, empty its data directory, and start this node again"
    )))
}

/// A peer that keeps a recovered node from starting.
struct RunningPeer<'a> {
    address: &'a str,
    /// Whether it is active or knows a leader.
    is_serving: bool,
    /// The description that follows its address in the error message.
    problem: String,
}

/// Returns the peer at `address` if it is running in the same cluster, or rejects this node.
async fn check_peer<'a>(network: &Network, address: &'a str) -> Option<RunningPeer<'a>> {
    let limit = network.config.failure_timeout * CALL_TIMEOUT_FACTOR;
    let own_id = network.cluster.get().map(|cluster| cluster.id);

    let problem = match network.identify(address, limit).await {
        Ok(identity) if identity.cluster.map(|cluster| cluster.id) == own_id => {
            "is still running in the same cluster".to_owned()
        }
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            format!("is running and rejects it ({error})")
        }
        // The peer is not in this cluster, or is unreachable and taken to be stopped. If an old
        // member is still running, it exits when a probe shows it the higher generation.
        _ => return None,
    };

    let is_serving = timeout(limit, network.host.is_serving(address)).await;
    Some(RunningPeer {
        address,
        is_serving: is_serving.unwrap_or(false),
        problem,
    })
}
