//! Forming a cluster and changing its members.
//!
//! A new node joins as a learner. Once it has caught up, the leader promotes it to a voter in an
//! automatic *step* (see [`next_step`]). Openraft changes the voters with two entries: the first
//! begins a *joint configuration*, in which a quorum needs majorities of both the old and the new
//! voters, and the second ends it.

use crate::network::{CALL_TIMEOUT_FACTOR, NodeIdentity};
use crate::node::RaftNode;
use crate::replica::COMMIT_TIMEOUT_FACTOR;
use crate::types::{ClusterIdentity, RaftMember, Types, lock};
use fairlock_engine::cluster::{ChangeError, DialFailure};
use fairlock_engine::raft::{MembershipChange, RaftStatus};
use openraft::{ChangeMembers, RaftMetrics};
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::{io, mem};
use tokio::time::{Instant, sleep, timeout};

const MAX_MEMBERS: usize = 16;

type Changes = ChangeMembers<u64, RaftMember>;

/// Why no cluster can be formed yet.
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error(transparent)]
    Unreachable(#[from] DialFailure),
    #[error("{0}")]
    Conflict(String),
}

/// Returns once this node belongs to a cluster.
///
/// The first node in `peers` forms a new cluster, once all peers are running and none has joined
/// one. The other nodes wait until a candidate or a leader contacts them. They run the same checks
/// meanwhile, but only to report what prevents the cluster from forming.
pub(crate) async fn bootstrap(node: &RaftNode) -> io::Result<()> {
    let config = node.config();
    let is_first_peer = config.peers.first() == Some(&config.address);
    let report_at = Instant::now() + config.failure_timeout * DialFailure::DELAY_FACTOR;
    let mut logged_reason = String::new();

    while !node.raft.is_initialized().await.map_err(io::Error::other)? {
        let discovered = discover_members(node).await;
        // Peers start at different times, so report an unreachable peer only after a delay.
        *lock(&node.bootstrap_failure) = match &discovered {
            Err(Obstacle::Unreachable(failure)) if Instant::now() >= report_at => {
                Some(failure.clone())
            }
            _ => None,
        };

        match discovered {
            Ok(members) => {
                if is_first_peer && node.join(ClusterIdentity::new(node.network.id)).await? {
                    tracing::info!(members = members.len(), "forming a new cluster");
                    return node
                        .raft
                        .initialize(members)
                        .await
                        .map_err(io::Error::other);
                }
            }
            Err(obstacle) => {
                let reason = obstacle.to_string();
                if reason != logged_reason && node.network.cluster.get().is_none() {
                    tracing::info!(reason, "waiting to join a cluster");
                    logged_reason = reason;
                }
            }
        }

        sleep(config.heartbeat_interval).await;
    }

    *lock(&node.bootstrap_failure) = None;
    Ok(())
}

/// Returns the members of a new cluster, or the reason not to form one.
async fn discover_members(node: &RaftNode) -> Result<BTreeMap<u64, RaftMember>, Obstacle> {
    let config = node.config();
    let mut members = BTreeMap::new();

    for (rank, address) in (0..).zip(&config.peers) {
        let NodeIdentity {
            id,
            cluster,
            address,
            advertise,
            peers,
            ..
        } = identify(node, address).await?;

        // No other peer may be in a cluster, or a first peer that lost its disk would form a second
        // one (Raft mode 8). This node itself is exempt, because an earlier attempt may have
        // stopped between storing the cluster ID and initializing openraft.
        if cluster.is_some() && id != node.network.id {
            let own = &config.address;
            return Err(Obstacle::Conflict(format!(
                "{address} is in a cluster; run `fairlock member add {own}`, after \
                 `fairlock recover` if that cluster has lost its majority"
            )));
        }
        if peers != config.peers {
            let reason = format!("{address} has other peers: {}", peers.join(","));
            return Err(Obstacle::Conflict(reason));
        }

        let member = RaftMember {
            address,
            advertise,
            rank,
        };
        members.insert(id, member);
    }

    Ok(members)
}

/// Identifies the node at `address`, which may be this one.
async fn identify(node: &RaftNode, address: &str) -> Result<NodeIdentity, DialFailure> {
    let config = node.config();
    if address == config.address {
        return Ok(node.identity());
    }

    let timeout = config.failure_timeout * CALL_TIMEOUT_FACTOR;
    let identity = node.network.identify(address, timeout).await;
    identity.map_err(|error| DialFailure {
        peer: address.to_owned(),
        reason: error.to_string(),
    })
}

/// Executes an administrator's change on the leader.
pub(crate) async fn change(node: &RaftNode, change: MembershipChange) -> Result<(), ChangeError> {
    if !node.raft.is_leader() {
        return Err(ChangeError::Interrupted);
    }

    let changes = match change {
        MembershipChange::Add(address) => addition(node, address).await,
        MembershipChange::Remove(address) => removal(node, &address).await,
    };
    let changes = changes.map_err(ChangeError::Refused)?;

    commit(node, changes).await
}

/// Returns the changes that add the node at `address` as a learner, or the reason to refuse.
async fn addition(node: &RaftNode, address: String) -> Result<Changes, String> {
    let NodeIdentity {
        id,
        cluster,
        advertise,
        ..
    } = identify(node, &address)
        .await
        .map_err(|failure| failure.to_string())?;

    if let (Some(other), Some(own)) = (cluster, node.network.cluster.get())
        && other != *own
    {
        return Err(if other.id == own.id {
            format!("{address} was left out of a recovery; empty its data directory")
        } else {
            format!("{address} belongs to another cluster")
        });
    }

    let membership = node.metrics().membership_config;
    let existing = membership
        .nodes()
        .find(|(_, member)| member.address == address);

    let mut changes = Vec::new();
    let rank = match existing {
        Some((&previous, member)) => {
            // Another ID at this address means a lost disk. The node replaces the old member and
            // keeps its priority (Raft mode 11).
            if previous != id {
                changes.push(removal(node, &address).await?);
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

    let member = RaftMember {
        address,
        advertise,
        rank,
    };
    changes.push(Changes::SetNodes([(id, member)].into()));
    Ok(Changes::Batch(changes))
}

/// Returns the changes that remove the member at `address`, or the reason to refuse.
async fn removal(node: &RaftNode, address: &str) -> Result<Changes, String> {
    let status = node.status();
    let Some(member) = status
        .members
        .iter()
        .find(|member| member.address == address)
    else {
        // This may be the retry of a removal that has not committed yet, so success cannot be
        // reported at once. Commit an empty change, which succeeds only after that removal has.
        return Ok(empty_change());
    };
    if !member.is_voter() {
        return Ok(Changes::RemoveNodes([member.id].into()));
    }

    // A majority of the voters that remain must be synced (Raft mode 10).
    let mut remaining = 0;
    let mut synced = 0;
    for voter in &status.members {
        if !voter.is_voter() || voter.id == member.id {
            continue;
        }
        remaining += 1;

        // A voter that has only just failed still looks synced, so check that it responds.
        if voter.is_synced()
            && let Ok(identity) = identify(node, &voter.address).await
            && identity.id == voter.id
            && !identity.unavailable
        {
            synced += 1;
        }
    }

    if synced * 2 <= remaining {
        return Err(format!(
            "removing {address} would lose the quorum: {synced} of {remaining} other voters are \
             synced"
        ));
    }

    Ok(Changes::RemoveVoters([member.id].into()))
}

/// Returns the step that completes an earlier change, possibly of another leader: leaving a joint
/// configuration, or promoting the learners that have caught up.
pub(crate) fn next_step(node: &RaftNode, status: &RaftStatus) -> Option<Changes> {
    let is_joint = node.metrics().membership_config.get_joint_config().len() > 1;
    if is_joint {
        return Some(empty_change());
    }

    let ready: BTreeSet<_> = status
        .members
        .iter()
        .filter(|member| !member.is_voter() && member.is_synced())
        .map(|member| member.id)
        .collect();
    (!ready.is_empty()).then_some(Changes::AddVoterIds(ready))
}

/// Returns a change that adds and removes no member. Openraft still commits a membership entry for
/// it, and that entry ends a joint configuration.
fn empty_change() -> Changes {
    Changes::AddVoterIds(BTreeSet::new())
}

/// Commits `changes`. If that fails or times out, logs the reason and returns
/// [`ChangeError::Interrupted`]. The changes may still commit later.
pub(crate) async fn commit(node: &RaftNode, changes: Changes) -> Result<(), ChangeError> {
    let limit = node.config().failure_timeout * COMMIT_TIMEOUT_FACTOR;
    let error = match timeout(limit, commit_and_await_metrics(node, changes)).await {
        Ok(Ok(())) => None,
        Ok(Err(error)) => Some(error.to_string()),
        Err(_) => Some("timed out waiting for the commit".to_owned()),
    };

    let previous = mem::replace(&mut *lock(&node.change_error), error.clone());
    let Some(error) = error else {
        return Ok(());
    };

    // An automatic step is retried on every tick, so a repeated error is logged only once.
    if previous.as_ref() != Some(&error) {
        tracing::warn!(error, "membership change was interrupted");
    }
    Err(ChangeError::Interrupted)
}

async fn commit_and_await_metrics(
    node: &RaftNode,
    changes: Changes,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let retain_removed_voters = false;
    let response = node
        .raft
        .change_membership(changes, retain_removed_voters)
        .await?;
    let entry = Some(response.log_id);

    // The status comes from the metrics, which can lag behind the response. Wait for them, so that
    // the next status shows the change.
    let is_current =
        |metrics: &RaftMetrics<Types>| *metrics.committed_membership_config.log_id() >= entry;
    let wait = node.raft.wait(None);
    wait.metrics(is_current, "committed membership").await?;

    Ok(())
}
