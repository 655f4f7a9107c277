//! Cluster configuration.

use super::election::Timing;
use super::handshake::PeerHandshake;
use super::membership::{Membership, NodeId};
use crate::secret::Secret;
use fairlock_protocol::{Millis, SecretRef};

/// The settings of one cluster member. The default is a cluster of one.
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    /// The nodes in priority order, including this one.
    pub membership: Membership,
    /// The address for clients. Defaults to this node's entry in `membership`.
    pub advertise: Option<String>,
    /// The secret that peers must present.
    pub secret: Option<Secret>,
    /// The election's timeouts.
    pub timing: Timing,
    /// How long waiters keep their positions after a failover or handoff.
    pub failover_grace: Millis,
    /// How long waiters keep their positions after recovery from the journal.
    pub restart_grace: Millis,
    /// How many standbys should acknowledge a grant or renewal before the reply.
    pub sync_standbys: u32,
    /// The initial token counter of a term, below 2²⁷. It differs for each start, because a node
    /// whose term file is missing or was restored from a backup may reuse a term.
    pub first_counter: u32,
    /// The target size of the chunks in which a standby receives a snapshot.
    pub snapshot_chunk_bytes: usize,
}

impl Default for ClusterConfig {
    fn default() -> Self {
        Self {
            membership: Membership::single("127.0.0.1:7420"),
            advertise: None,
            secret: None,
            timing: Timing::default(),
            failover_grace: Millis(2000),
            restart_grace: Millis(5000),
            sync_standbys: 0,
            first_counter: 0,
            snapshot_chunk_bytes: 128 << 10,
        }
    }
}

impl ClusterConfig {
    /// Returns the length of the longest handshake that this node can send, in bytes.
    pub fn max_handshake_len(&self) -> usize {
        let len = |peer| self.handshake_line(peer, u64::MAX, true).len();
        self.membership.peers().map(len).max().unwrap_or(0)
    }

    /// Returns the first line that this node sends to a peer. It contains the secret.
    pub(super) fn handshake_line(&self, to: NodeId, incarnation: u64, silent: bool) -> Vec<u8> {
        let mut secret = Vec::new();
        if let Some(raw) = &self.secret {
            SecretRef::encode(raw.as_bytes(), &mut secret);
        }
        PeerHandshake {
            node: self.membership.own_address(),
            list: &self.membership.to_string(),
            public: self.client_address(),
            to: self.membership.address(to).unwrap_or_default(),
            incarnation,
            silent,
            secret: SecretRef::parse(&secret).ok(),
        }
        .encode()
    }

    pub(crate) fn client_address(&self) -> &str {
        self.advertise
            .as_deref()
            .unwrap_or(self.membership.own_address())
    }
}
