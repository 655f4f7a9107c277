//! Reconciles the tables of two nodes that were active at the same time.
//!
//! The result is the union of their grants, minus those released on either side. An active node
//! therefore remembers each release of a grant that a peer may have, until all peers acknowledge it.
//! Expirations are not exchanged, because the other side may have renewed the lease.

use super::frame::MergeItem;
use super::io::Context;
use super::membership::NodeId;
use super::tombstones::Tombstones;
use crate::engine::ReleaseTombstone;
use crate::log::{Entry, Position};
use crate::record::{self, Grant, Record};
use crate::time::Time;
use fairlock_protocol::{Key, Token};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Entries are decoded only once this much is unacknowledged, so a healthy cluster decodes none.
const MAX_UNSCANNED_BYTES: usize = 2 << 20;
const MAX_RELEASED: usize = 1_000_000;
const RELEASES_PER_STEP: usize = 4096;

/// What a peer has of this node's history. Unlike replication progress, it outlives connections.
#[derive(Default)]
struct PeerHistory {
    incarnation: u64,
    acknowledged: Option<Position>,
    /// The peer has none of this node's grants above this token.
    highest_token: Option<Token>,
}

impl PeerHistory {
    fn has(&self, index: u64) -> bool {
        self.acknowledged
            .is_some_and(|position| position.index >= index)
    }
}

#[derive(Default)]
pub(super) struct Reconciler {
    peers: BTreeMap<NodeId, PeerHistory>,
    /// Entries that some peer has not acknowledged and whose releases are not in `released` yet.
    unscanned: VecDeque<Entry>,
    unscanned_bytes: usize,
    /// Grants released here that a peer may still consider held.
    released: BTreeMap<Token, Key>,
    /// A peer that has this index knows everything in `released`.
    released_index: u64,
    tombstones: Tombstones,
    /// Releases of held grants. They can issue tokens, so they wait until the node serves with a
    /// term above the other side's.
    deferred: BTreeSet<ReleaseTombstone>,
}

impl Reconciler {
    pub(super) fn new(peers: impl Iterator<Item = NodeId>) -> Self {
        Self {
            peers: peers.map(|peer| (peer, PeerHistory::default())).collect(),
            ..Self::default()
        }
    }

    pub(super) fn promote(&mut self, cx: &Context<'_>) {
        let table = cx.engine.table();
        for peer in self.peers.values_mut() {
            peer.acknowledged = None;
            peer.highest_token = table.highest_token();
        }
        self.released_index = cx.log.last().index;
        // Replication may have brought grants that were released here earlier.
        let held = |release: &&ReleaseTombstone| {
            table
                .grant_id(release.key.as_ref(), release.token)
                .is_some()
        };
        self.deferred
            .extend(self.tombstones.iter(cx.now.time).filter(held).cloned());
    }

    pub(super) fn demote(&mut self, now: Time) {
        self.scan(0);
        for release in std::mem::take(&mut self.deferred) {
            self.tombstones.insert(now, release);
        }
    }

    pub(super) fn remember(&mut self, now: Time, release: ReleaseTombstone) {
        self.tombstones.insert(now, release);
    }

    /// Tracks an entry that this node created.
    pub(super) fn append(&mut self, entry: &Entry) {
        if !self.peers.is_empty() {
            self.unscanned_bytes += entry.memory_size();
            self.unscanned.push_back(entry.clone());
            self.scan(MAX_UNSCANNED_BYTES);
        }
    }

    /// Notes that `peer` may have received any grant up to `highest_token`.
    pub(super) fn sent(&mut self, peer: NodeId, highest_token: Option<Token>) {
        self.peers.entry(peer).or_default().highest_token = highest_token;
    }

    /// Discards a peer's acknowledgement if it has restarted, since it may have lost its state.
    pub(super) fn observe_incarnation(&mut self, peer: NodeId, incarnation: u64) {
        let peer = self.peers.entry(peer).or_default();
        if std::mem::replace(&mut peer.incarnation, incarnation) != incarnation {
            peer.acknowledged = None;
        }
    }

    pub(super) fn acknowledge(&mut self, peer: NodeId, position: Position) {
        self.peers.entry(peer).or_default().acknowledged = Some(position);
        let everywhere = |index| self.peers.values().all(|peer| peer.has(index));
        if everywhere(self.released_index) {
            self.released.clear();
        }
        while let Some(entry) = self.unscanned.front()
            && everywhere(entry.position.index)
        {
            self.unscanned_bytes -= entry.memory_size();
            self.unscanned.pop_front();
        }
    }

    /// Returns what to send to `winner` after a demotion.
    ///
    /// After a pause, grants that the winner has acknowledged are left out: its state is newer.
    pub(super) fn export(
        &mut self,
        cx: &Context<'_>,
        winner: NodeId,
        paused: bool,
    ) -> Vec<MergeItem> {
        let now = cx.now.time;
        let acknowledged = self.peers.get(&winner).and_then(|peer| peer.acknowledged);
        let grants = acknowledged
            .filter(|_| paused)
            .and_then(|position| grants_changed_after(cx, position))
            .unwrap_or_else(|| cx.engine.table().grants(now).collect());
        let released = self
            .released
            .iter()
            .map(|(token, key)| unconditional(*token, key));
        let releases = released.chain(self.tombstones.iter(now).cloned());
        grants
            .into_iter()
            .map(MergeItem::Grant)
            .chain(releases.map(MergeItem::Release))
            .collect()
    }

    /// Merges items from a node that stepped down. The engine must have no unsealed records.
    pub(super) fn import(&mut self, cx: &mut Context<'_>, items: Vec<MergeItem>) {
        let now = cx.now.time;
        self.scan(0);
        for item in items {
            match item {
                MergeItem::Grant(grant) => {
                    // A released grant is merged too, so that retries of its request are recognized.
                    cx.engine.merge_grant(now, &grant);
                    if self.released.contains_key(&grant.token)
                        || self.tombstones.covers(now, &grant)
                    {
                        self.deferred.insert(unconditional(grant.token, &grant.key));
                    }
                }
                MergeItem::Release(release) => {
                    match cx
                        .engine
                        .table()
                        .grant(now, release.key.as_ref(), release.token)
                    {
                        Some(grant) if release.matches(&grant) => {
                            self.deferred.insert(release);
                        }
                        Some(_) => {}
                        None => self.tombstones.insert(now, release),
                    }
                }
            }
        }
        // Any peer may have been a standby of the sender.
        for peer in self.peers.values_mut() {
            peer.highest_token = cx.engine.table().highest_token();
        }
    }

    pub(super) fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    pub(super) fn apply_deferred(&mut self, cx: &mut Context<'_>) {
        for release in std::iter::from_fn(|| self.deferred.pop_first()).take(RELEASES_PER_STEP) {
            cx.engine.merge_release(cx.now.time, &release);
        }
    }

    /// Extracts the releases from the oldest entries until at most `keep_bytes` are unscanned.
    fn scan(&mut self, keep_bytes: usize) {
        while self.unscanned_bytes > keep_bytes
            && let Some(entry) = self.unscanned.pop_front()
        {
            self.unscanned_bytes -= entry.memory_size();
            let behind = self
                .peers
                .values()
                .filter(|peer| !peer.has(entry.position.index));
            let highest_token = behind.filter_map(|peer| peer.highest_token).max();
            for record in record::decode(&entry.payload).map_while(Result::ok) {
                if let Record::Released { key, token } = record
                    && Some(token) <= highest_token
                {
                    self.released.insert(token, key);
                    self.released_index = entry.position.index;
                }
            }
            // The oldest grants are the most likely to have expired elsewhere too.
            while self.released.len() > MAX_RELEASED {
                self.released.pop_first();
            }
        }
    }
}

fn unconditional(token: Token, key: &Key) -> ReleaseTombstone {
    ReleaseTombstone {
        token,
        key: key.clone(),
        only_user: None,
    }
}

/// Returns the held grants that were made or renewed after `position`, if it is in the backlog.
fn grants_changed_after(cx: &Context<'_>, position: Position) -> Option<Vec<Grant>> {
    let entries = cx.log.entries_after(position)?;
    let records =
        entries.flat_map(|(_, entry)| record::decode(&entry.payload).map_while(Result::ok));
    let grants = records.filter_map(|record| match record {
        Record::Granted(Grant { key, token, .. })
        | Record::WaiterGranted { key, token, .. }
        | Record::GrantRetried { key, token, .. }
        | Record::Renewed { key, token, .. } => {
            cx.engine.table().grant(cx.now.time, key.as_ref(), token)
        }
        _ => None,
    });
    Some(grants.collect())
}
