//! Cluster configuration.

use super::auth::FRAMING_BYTES;
use super::handshake::{PRIORITY, PeerHandshake};
use super::membership::Membership;
use super::timing::Timing;
use fairlock_protocol::Millis;
use fairlock_protocol::limits::DEFAULT_ADDRESS;

/// How long waiters keep their positions after a restart. Clients try to reconnect every 3 s, so
/// this gives each of them time to return.
pub(crate) const RESTART_GRACE: Millis = Millis(5000);

/// The settings of one cluster member. The default is a cluster of one.
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    /// The nodes in priority order, including this one.
    pub membership: Membership,
    /// The address for clients. Defaults to this node's entry in `membership`.
    pub advertise: Option<String>,
    /// The election's timeouts.
    pub timing: Timing,
    /// How long waiters keep their positions after a failover or handoff.
    pub failover_grace: Millis,
    /// How many standbys should acknowledge a grant or renewal before the reply. It has no effect
    /// without peers, or in Raft mode.
    pub sync_standbys: u32,
    /// Whether the journal may lack grants that this node has acknowledged (Durability 9).
    pub may_lack_grants: bool,
    /// The initial token counter of a term, below 2²⁷. It differs for each start, because a node
    /// whose term file is missing or was restored from a backup may reuse a term.
    pub first_counter: u32,
    /// The target size of the chunks in which a standby receives a snapshot.
    pub snapshot_chunk_bytes: usize,
}

impl Default for ClusterConfig {
    fn default() -> Self {
        Self {
            membership: Membership::single(DEFAULT_ADDRESS),
            advertise: None,
            timing: Timing::default(),
            failover_grace: Millis(2000),
            sync_standbys: 1,
            may_lack_grants: false,
            first_counter: 0,
            snapshot_chunk_bytes: 128 << 10,
        }
    }
}

impl ClusterConfig {
    /// Returns the length of the longest handshake that this node can send, in bytes.
    pub fn max_handshake_len(&self) -> usize {
        let list = self.membership.to_string();
        let len = |to| {
            // The highest incarnation and the optional `silent` field give the longest request.
            let request = self.handshake(&list, to, u64::MAX, true);
            request.to_string().len() + FRAMING_BYTES
        };
        list.split(',').map(len).max().unwrap_or(0)
    }

    /// Returns this node's handshake request to the peer at `to`. `list` must be `membership` as a
    /// string, which the caller provides because the request borrows it.
    pub(crate) fn handshake<'a>(
        &'a self,
        list: &'a str,
        to: &'a str,
        incarnation: u64,
        silent: bool,
    ) -> PeerHandshake<'a> {
        PeerHandshake {
            mode: PRIORITY,
            incarnation,
            list,
            public: self.client_address(),
            silent,
            // A Raft request consists of just the fields that both modes share.
            ..PeerHandshake::raft(self.membership.own_address(), to)
        }
    }

    /// Returns the address that this node advertises to clients.
    pub(crate) fn client_address(&self) -> &str {
        self.advertise
            .as_deref()
            .unwrap_or(self.membership.own_address())
    }
}
