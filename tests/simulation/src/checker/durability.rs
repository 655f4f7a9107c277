//! Decides which acknowledged grants every serving node must have at this moment.
//!
//! For each grant it tracks the nodes that must have a copy. The grant is guaranteed until a node
//! without a copy may legitimately become active. A long-held lock that every node has therefore
//! survives any combination of partitions, pauses, handoffs and kills.
//!
//! In Raft mode, every grant is always guaranteed.

use super::model::{Model, NodeModel, PerNode};
use super::replies::{Acquire, AcquireId};
use crate::coverage::{Case, Coverage};
use crate::fault::Crash;
use crate::history::FaultEvent;
use crate::plan::{LONG_LEASE, Plan};
use crate::time::{Micros, NEVER, SECOND};
use fairlock_engine::locks::{MAX_SHORT_LEASE, node_of, term_of};
use fairlock_engine::log::Position;
use fairlock_protocol::{Millis, Token};
use std::collections::BTreeMap;

/// How long a starting node certainly waits for its peers: the shortest `discovery_timeout` of any
/// run (3 s), less a margin for connecting.
const DISCOVERY_TIME: Micros = 2 * SECOND;

/// The start of a guarantee that has never been in doubt.
const SINCE_START: Micros = 0;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Status {
    /// It must be visible to all requests that were read since this time.
    Guaranteed(Micros),
    /// A serving node may lack it. It must return with the merge if a surviving node knew it.
    InDoubt,
}

/// What is known about the copies of one grant.
struct Grant {
    sent_at: Micros,
    /// When a node last proved that it had the grant.
    confirmed_at: Micros,
    /// The node that sent it, and so had to fsync it if it is long or the journal is configured to.
    fsynced_by: Option<usize>,
    /// Whether its lease outlasts the run.
    long: bool,
    /// The duration of its acquire or of its last renewal.
    lease: Millis,
    /// Whether a pause of grants can protect it. That ends with a lease that outlasts the pause,
    /// and with a fault that can lose the grant unnoticed.
    is_protectable: bool,
    /// The first outage since its last renewal after which no rival may be granted, even if this
    /// grant is lost (Durability 9). `NEVER` if there has been none.
    protected_since: Micros,
    /// The nodes that have it in memory or, while they are down, on disk.
    copies: PerNode<bool>,
    /// How many unidentified standbys have acknowledged it (Clustering 5).
    acknowledgements: usize,
    status: Status,
    /// The last kind of fault that it had to survive.
    survived: Option<Case>,
}

impl Grant {
    /// Returns the running nodes that must have a copy.
    fn nodes_with_copy<'a>(
        &self,
        model: &'a Model,
    ) -> impl Iterator<Item = &'a NodeModel> + use<'a> {
        let nodes = model.nodes().iter().zip(self.copies);
        nodes.filter_map(|(node, has_copy)| (node.running && has_copy).then_some(node))
    }

    /// Returns the running nodes that may lack a copy.
    fn nodes_without_copy<'a>(
        &self,
        model: &'a Model,
    ) -> impl Iterator<Item = &'a NodeModel> + use<'a> {
        let nodes = model.nodes().iter().zip(self.copies);
        nodes.filter_map(|(node, has_copy)| (node.running && !has_copy).then_some(node))
    }

    /// Removes the copy of a node that has exited, unless its journal keeps it.
    fn node_exited(&mut self, now: Micros, node: usize, crash: Crash, model: &Model) {
        let is_fsynced = self.fsynced_by == Some(node);
        let keeps_long_grant = (is_fsynced && model.keeps_confirmed_long_grants())
            || model.has_fsynced_long_grant(now, node, self.confirmed_at, is_fsynced);
        if !(self.long && keeps_long_grant) && !model.journal_survives(now, node, crash, is_fsynced)
        {
            self.lose_copy(node);
        }

        self.is_protectable &= !model.nodes()[node].lost_volume;
        // After a split brain, the journals may already have conflicting grants.
        if self.is_protectable && model.must_pause_or_recover() && !model.allowed().divergence {
            self.protected_since = self.protected_since.min(now);
        }
    }

    fn lose_copy(&mut self, node: usize) {
        self.copies[node] = false;
        if self.fsynced_by == Some(node) {
            self.fsynced_by = None;
        }
    }

    /// Handles a possible failover, in which a standby that lags behind can win (Clustering 4).
    /// The guarantee outlasts one such failover for each standby that has acknowledged the grant.
    fn fail_over(&mut self, model: &Model) {
        let may_lag = |node: &NodeModel| node.started_at <= self.confirmed_at;
        if !model.is_raft() && self.nodes_without_copy(model).any(may_lag) {
            match self.acknowledgements {
                0 => self.status = Status::InDoubt,
                _ => self.acknowledgements -= 1,
            }
        }
    }

    /// Ends the guarantee if a node without a copy may now serve.
    fn reassess(&mut self, now: Micros, token: Token, model: &Model) {
        if model.is_raft() {
            return;
        }

        // A short lease can expire on the side that does not get its renewals.
        let on_every_side = self.long && self.nodes_without_copy(model).next().is_none();
        if on_every_side {
            return;
        }

        let may_win = |node: &NodeModel| {
            node.started_at > self.confirmed_at && self.may_elect(now, token, node, model)
        };
        if model.allowed().divergence || self.nodes_without_copy(model).any(may_win) {
            self.status = Status::InDoubt;
        }
    }

    /// Returns whether a node that started without the grant may become active without it
    /// (Clustering 3 and 7, Durability 7).
    fn may_elect(&self, now: Micros, token: Token, node: &NodeModel, model: &Model) -> bool {
        // A peer with a copy wins, unless it is stopping, or is unsynced and `node` has recovered a
        // newer term than the grant's.
        let newer_journal =
            (node.recovered.term, node.recovered.node) > (term_of(token), node_of(token));
        let outranks = |rival: &NodeModel| !rival.stopping && (rival.synced || !newer_journal);

        // A node that has recovered a journal waits for its absent peers at first.
        let discovering = model.nodes().len() > 1
            && node.recovered != Position::default()
            && node.started_at > model.last_exit()
            && now < node.started_at + DISCOVERY_TIME;
        let waiting_for_peer = discovering && model.running() < model.nodes().len();

        !waiting_for_peer && !self.nodes_with_copy(model).any(outranks)
    }
}

/// The grants that nodes have sent, and the guarantee that each of them has.
pub(super) struct Durability {
    sync_standbys: usize,
    grants: BTreeMap<Token, Grant>,
    /// The last token that was sent for each request.
    tokens: BTreeMap<AcquireId, Token>,
}

impl Durability {
    pub(super) fn new(plan: &Plan) -> Self {
        Self {
            sync_standbys: plan.config.cluster.sync_standbys as usize,
            grants: BTreeMap::new(),
            tokens: BTreeMap::new(),
        }
    }

    /// Returns whether no reply has had this token yet.
    pub(super) fn is_new(&self, id: AcquireId, token: Token) -> bool {
        self.tokens.get(&id) != Some(&token) && !self.grants.contains_key(&token)
    }

    /// Records that `node` sent a grant.
    pub(super) fn granted(
        &mut self,
        now: Micros,
        node: usize,
        token: Token,
        acquire: Acquire,
        model: &Model,
    ) {
        let is_new = self.is_new(acquire.id, token);
        self.tokens.insert(acquire.id, token);
        if !is_new {
            self.end_protection(token);
            return;
        }

        // The issuer may have made the grant just before a pause in which it was replaced.
        let deposed = !model.is_raft()
            && model.nodes().len() > 1
            && model.nodes()[usize::from(node_of(token))].was_paused;
        let status = if deposed {
            Status::InDoubt
        } else {
            Status::Guaranteed(SINCE_START)
        };

        let mut grant = Grant {
            sent_at: now,
            confirmed_at: now,
            fsynced_by: Some(node),
            long: acquire.lease == LONG_LEASE,
            lease: acquire.lease,
            is_protectable: acquire.lease <= MAX_SHORT_LEASE,
            protected_since: NEVER,
            copies: only(node),
            acknowledgements: self.acknowledgements(model),
            status,
            survived: None,
        };

        grant.reassess(now, token, model);
        self.grants.insert(token, grant);
    }

    /// Records that `node` confirmed a renewal. A failover restarts the last replicated duration,
    /// so a longer one is as easily lost as a new grant (Clustering 8).
    pub(super) fn renewed(
        &mut self,
        now: Micros,
        node: usize,
        token: Token,
        lease: Millis,
        model: &Model,
    ) {
        let acknowledgements = self.acknowledgements(model);
        let Some(grant) = self.grants.get_mut(&token) else {
            return;
        };

        let is_longer = lease > grant.lease;
        grant.lease = lease;
        grant.is_protectable &= lease <= MAX_SHORT_LEASE;
        if is_longer {
            grant.confirmed_at = now;
            grant.fsynced_by = Some(node);
            grant.copies = only(node);
            grant.acknowledgements = acknowledgements;
            grant.reassess(now, token, model);
        }
    }

    /// Records that a node has extended a grant, which may therefore outlast a pause of grants.
    pub(super) fn end_protection(&mut self, token: Token) {
        if let Some(grant) = self.grants.get_mut(&token) {
            grant.protected_since = NEVER;
        }
    }

    /// Returns whether a pause of grants must have kept the key of `token` from a grant at `time`.
    pub(super) fn is_protected_at(&self, token: Token, time: Micros) -> bool {
        let grant = self.grants.get(&token);
        grant.is_some_and(|grant| grant.protected_since < time)
    }

    /// Returns how many standbys must have a change before its reply is sent.
    fn acknowledgements(&self, model: &Model) -> usize {
        if model.is_settled() {
            let running_standbys = model.running() - 1;
            self.sync_standbys.min(running_standbys)
        } else {
            0
        }
    }

    /// Renews the guarantee of a grant that the active node of a settled cluster has.
    pub(super) fn confirmed(
        &mut self,
        now: Micros,
        node: usize,
        token: Token,
        coverage: &mut Coverage,
    ) {
        let Some(grant) = self.grants.get_mut(&token) else {
            return;
        };

        if grant.status == Status::InDoubt {
            coverage.hit(Case::SurvivedMerge);
            grant.status = Status::Guaranteed(now);
            grant.confirmed_at = now;
            grant.fsynced_by = None;
            grant.acknowledgements = 0;
            grant.copies = only(node);
        } else if let Some(case) = grant.survived {
            coverage.hit(case);
        }
        grant.survived = None;
    }

    pub(super) fn forget(&mut self, token: Token) {
        self.grants.remove(&token);
    }

    /// Removes the copies that a fault destroys, and ends the guarantees that depended on them.
    pub(super) fn fault(&mut self, now: Micros, event: FaultEvent, model: &Model) {
        for (token, grant) in &mut self.grants {
            match event {
                FaultEvent::Stopped(node) => grant.node_exited(now, node, Crash::Kill, model),
                FaultEvent::Crashed(node, crash) => {
                    grant.node_exited(now, node, crash, model);
                    grant.fail_over(model);
                    grant.survived = Some(if model.running() == 0 {
                        Case::SurvivedOutage
                    } else {
                        Case::SurvivedCrash
                    });
                }
                FaultEvent::Paused(_) => grant.fail_over(model),
                FaultEvent::Partitioned if model.is_raft() => {
                    grant.survived = Some(Case::SurvivedPartition);
                }
                FaultEvent::DiskReplaced(node) => {
                    grant.lose_copy(node);
                    grant.is_protectable = false;
                    grant.protected_since = NEVER;
                }
                _ => {}
            }

            grant.reassess(now, *token, model);
        }
    }

    /// Assumes a copy on every running node once a settled cluster has had time to replicate.
    pub(super) fn tick(&mut self, now: Micros, model: &Model) {
        for (token, grant) in &mut self.grants {
            if !model.is_settled() {
                grant.reassess(now, *token, model);
                continue;
            }

            if now >= grant.confirmed_at + model.replication_lag() {
                for (has_copy, node) in grant.copies.iter_mut().zip(model.nodes()) {
                    *has_copy |= node.running;
                }
            }
        }
    }

    /// Returns whether every serving node has had to know the grant since `time`.
    pub(super) fn is_guaranteed_since(&self, token: Token, time: Micros) -> bool {
        let status = self.grants.get(&token).map(|grant| grant.status);
        matches!(status, Some(Status::Guaranteed(since)) if since <= time)
    }

    /// Returns when the grant was first sent, or `NEVER` if it is unknown.
    pub(super) fn sent_at(&self, token: Token) -> Micros {
        self.grants.get(&token).map_or(NEVER, |grant| grant.sent_at)
    }
}

/// Returns the copies of a grant that only `node` is known to have.
fn only(node: usize) -> PerNode<bool> {
    std::array::from_fn(|index| index == node)
}
