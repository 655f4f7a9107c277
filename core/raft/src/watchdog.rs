//! Measures whether the application keeps up, and keeps a node whose application has stalled from
//! leading (Raft mode 7).
//!
//! Heartbeats come from the Raft thread, and not from the application's event loop. They would
//! continue while that loop is blocked, and the followers would never replace the leader. So the
//! watchdog sends the application a [barrier](crate::Barrier) at each heartbeat interval. While a
//! barrier is overdue, the node *abstains*, unless it is the only voter: it sends no heartbeats and
//! starts no election.
//!
//! The replica's own loop cannot do this, because it blocks when the application stops reading
//! its updates.

use crate::node::RaftNode;
use crate::types::lock;
use std::convert::Infallible;
use std::pin::pin;
use tokio::time::{sleep, timeout};

/// Sends barriers to the application, and abstains while a barrier has been pending for longer than
/// `failure_timeout`. Each completed barrier advances [`RaftNode::applied_at`].
pub(crate) async fn run(node: &RaftNode) -> Infallible {
    let config = node.config();
    loop {
        // A barrier proves only that the updates before it were handled, so read the time of the
        // last delivery before sending the barrier.
        let delivered_at = *lock(&node.delivered_at);

        let mut barrier = pin!(node.barrier());
        if timeout(config.failure_timeout, &mut barrier).await.is_err() {
            abstain_until(node, barrier).await;
        }

        *lock(&node.applied_at) = delivered_at;
        sleep(config.heartbeat_interval).await;
    }
}

/// Sends no heartbeats and lets no election timeout fire until `barrier` completes. The node still
/// votes and stores entries, on the connections that it already has.
async fn abstain_until(node: &RaftNode, mut barrier: impl Future<Output = ()> + Unpin) {
    let mut has_led = false;
    loop {
        // The only voter keeps leading, because no other node could take over.
        let is_replaceable = node.metrics().membership_config.voter_ids().count() > 1;
        node.change_abstention(|reasons| reasons.stalled = is_replaceable);
        if is_replaceable && !has_led && node.raft.is_leader() {
            has_led = true;
            tracing::warn!("the event loop has stalled, giving up the leadership");
        }

        let interval = node.config().heartbeat_interval;
        if timeout(interval, &mut barrier).await.is_ok() {
            break;
        }
    }

    node.change_abstention(|reasons| reasons.stalled = false);
    if has_led && !node.raft.is_leader() {
        // The stall has cost this node the leadership. Back off, or it could soon preempt its
        // successor and stall again.
        lock(&node.backoff).extend();
    }
}
