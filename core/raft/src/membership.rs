//! Forming a cluster and changing its members.

use crate::api::{Change, ChangeError, MemberStatus, Status};
use crate::network::Identity;
use crate::peer::Peer;
use crate::types::Member;
use openraft::ChangeMembers;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use tokio::time::{sleep, timeout};

const MAX_MEMBERS: usize = 16;

type Changes = ChangeMembers<u64, Member>;

/// Returns once this node belongs to a cluster. The first peer forms one if all peers are empty.
pub(crate) async fn bootstrap(peer: &Peer) -> io::Result<()> {
    let config = peer.config();
    let mut logged = String::new();
    while !peer.raft.is_initialized().await.map_err(io::Error::other)? {
        match discover_members(peer).await {
            Ok(members) => {
                if config.peers.first() == Some(&config.address)
                    && peer.join(peer.network.id).await?
                {
                    tracing::info!(members = members.len(), "forming a new cluster");
                    return peer
                        .raft
                        .initialize(members)
                        .await
                        .map_err(io::Error::other);
                }
            }
            Err(reason) if reason != logged && peer.network.cluster.get().is_none() => {
                tracing::info!(reason, "waiting to join a cluster");
                logged = reason;
            }
            Err(_) => {}
        }
        sleep(config.heartbeat_interval).await;
    }
    Ok(())
}

/// Returns the members of a new cluster, or the reason not to form one.
async fn discover_members(peer: &Peer) -> Result<BTreeMap<u64, Member>, String> {
    let config = peer.config();
    let mut members = BTreeMap::new();
    for (rank, address) in (0..).zip(&config.peers) {
        let Identity {
            id,
            cluster,
            address,
            advertise,
            peers,
            ..
        } = identify(peer, address).await?;
        if cluster.is_some() && id != peer.network.id {
            let own = &config.address;
            return Err(format!(
                "{address} is in a cluster; run `fairlock member add {own}`"
            ));
        }
        if peers != config.peers {
            return Err(format!("{address} has other peers: {}", peers.join(",")));
        }
        members.insert(
            id,
            Member {
                address,
                advertise,
                rank,
            },
        );
    }
    Ok(members)
}

async fn identify(peer: &Peer, address: &str) -> Result<Identity, String> {
    let config = peer.config();
    if address == config.address {
        return Ok(peer.identity());
    }
    match peer
        .network
        .identify(address, config.failure_timeout * 2)
        .await
    {
        Ok(identity) if identity.address == address => Ok(identity),
        Ok(identity) => Err(format!(
            "the node at {address} is named {}",
            identity.address
        )),
        Err(error) => Err(format!("cannot reach {address}: {error}")),
    }
}

/// Executes an administrator's change on the leader.
pub(crate) async fn change(peer: &Peer, change: Change) -> Result<(), ChangeError> {
    if !peer.raft.is_leader() {
        return Err(ChangeError::Interrupted);
    }
    let changes = match change {
        Change::Add(address) => addition(peer, address).await,
        Change::Remove(address) => removal(peer, &address).await,
    };
    commit(peer, changes.map_err(ChangeError::Refused)?).await
}

async fn addition(peer: &Peer, address: String) -> Result<Changes, String> {
    let Identity {
        id,
        cluster,
        advertise,
        ..
    } = identify(peer, &address).await?;
    if cluster.is_some() && cluster.as_ref() != peer.network.cluster.get() {
        return Err(format!("{address} belongs to another cluster"));
    }
    let membership = peer.metrics().membership_config;
    let mut changes = Vec::new();
    let rank = match membership
        .nodes()
        .find(|(_, member)| member.address == address)
    {
        Some((&previous, member)) => {
            if previous != id {
                changes.push(removal(peer, &address).await?);
            }
            member.rank
        }
        None if membership.nodes().count() >= MAX_MEMBERS => {
            return Err(format!("the cluster already has {MAX_MEMBERS} members"));
        }
        None => membership
            .nodes()
            .map(|(_, member)| member.rank + 1)
            .max()
            .unwrap_or(0),
    };
    let member = Member {
        address,
        advertise,
        rank,
    };
    changes.push(Changes::SetNodes([(id, member)].into()));
    Ok(Changes::Batch(changes))
}

async fn removal(peer: &Peer, address: &str) -> Result<Changes, String> {
    let status = peer.status();
    let members = status.members.iter();
    let Some(member) = members.clone().find(|member| member.address == address) else {
        return Err(format!("{address} is not a member"));
    };
    if !member.is_voter {
        return Ok(Changes::RemoveNodes([member.id].into()));
    }
    let remains = |other: &&MemberStatus| other.is_voter && other.id != member.id;
    let mut synced = 0;
    for voter in &status.members {
        // A voter that has only just failed still looks synced.
        if remains(&voter)
            && voter.is_synced()
            && let Ok(node) = identify(peer, &voter.address).await
        {
            synced += usize::from(node.id == voter.id && !node.leaving);
        }
    }
    match members.filter(remains).count() {
        count if synced * 2 > count => Ok(Changes::RemoveVoters([member.id].into())),
        count => Err(format!(
            "removing {address} would lose the quorum: {synced} of {count} other voters are synced"
        )),
    }
}

/// Returns the step that completes an earlier change, possibly of another leader: leaving a joint
/// configuration, or promoting the learners that have caught up.
pub(crate) fn next_step(peer: &Peer, status: &Status) -> Option<Changes> {
    if peer.metrics().membership_config.get_joint_config().len() > 1 {
        return Some(Changes::AddVoterIds(BTreeSet::new()));
    }
    let ready = status
        .members
        .iter()
        .filter(|member| !member.is_voter && member.is_synced());
    let ids: BTreeSet<_> = ready.map(|member| member.id).collect();
    (!ids.is_empty()).then_some(Changes::AddVoterIds(ids))
}

pub(crate) async fn commit(peer: &Peer, changes: Changes) -> Result<(), ChangeError> {
    let commit = peer.raft.change_membership(changes, false);
    match timeout(peer.config().failure_timeout * 4, commit).await {
        Ok(Ok(_)) => Ok(()),
        _ => Err(ChangeError::Interrupted),
    }
}
