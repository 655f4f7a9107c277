//! Tokens are unique, and exceed every token that was sent before their request was read
//! ("Fencing tokens" in `docs/semantics.md`).

use super::model::{Model, PerNode};
use super::replies::AcquireId;
use crate::coverage::{Case, Coverage};
use crate::history::FaultEvent;
use crate::time::Micros;
use fairlock_engine::locks::{node_of, term_of};
use fairlock_protocol::Token;
use std::collections::BTreeMap;

/// The tokens that a new one must exceed.
#[derive(Clone, Copy, Default)]
struct Floor {
    /// The highest token of any node, among those whose terms the next active node will know.
    cluster: Option<Token>,
    /// A node's own tokens increase even in a split brain, because of its term file.
    by_node: PerNode<Option<Token>>,
}

/// The first time that a node read a request, and the floor at that time.
#[derive(Clone, Copy)]
struct FirstRead {
    read_at: Micros,
    floor: Floor,
}

/// The tokens that the nodes have sent, and the faults that weaken their guarantees.
#[derive(Default)]
pub(super) struct Tokens {
    /// The request to which each token was granted.
    owners: BTreeMap<Token, AcquireId>,
    floor: Floor,
    requests: BTreeMap<AcquireId, FirstRead>,
    /// Whether each node is ephemeral or has had its disk replaced.
    lost_term_file: PerNode<bool>,
    /// A node that lost its term file depends on its wall clock (rule 5). This is the highest of
    /// its terms that the clock did not protect.
    reusable_term: PerNode<u32>,
    /// The highest term that was issued before the last node of an ephemeral cluster exited.
    lost_term: u32,
    /// That term, once a wall clock has been read that has not passed it.
    forgotten_term: u32,
    is_ephemeral: bool,
}

impl Tokens {
    pub(super) fn new(ephemeral: bool) -> Self {
        Self {
            lost_term_file: std::array::from_fn(|_| ephemeral),
            is_ephemeral: ephemeral,
            ..Self::default()
        }
    }

    /// Records which guarantees of order and uniqueness a fault ends.
    pub(super) fn fault(&mut self, now: Micros, event: FaultEvent, model: &Model) {
        if !Self::terms_are_shared(now, model) {
            self.floor.cluster = None;
        }

        if self.is_ephemeral && model.nodes().iter().all(|node| !node.running) {
            let highest = self.floor.by_node.into_iter().max().flatten();
            self.lost_term = highest.map_or(0, term_of);
        }

        match event {
            FaultEvent::DiskReplaced(node) => self.lost_term_file[node] = true,
            FaultEvent::Started { node, wall, .. } => self.wall_clock_read(node, wall),
            // The event does not carry the new reading, so assume the lowest.
            FaultEvent::WallClockStepped(node) => self.wall_clock_read(node, 0),
            _ => {}
        }
    }

    /// Marks the last term of `node` as reusable if it has no term file, and its wall clock has not
    /// passed that term. Likewise, marks the term that the whole cluster has lost as forgotten.
    fn wall_clock_read(&mut self, node: usize, wall: u32) {
        if wall <= self.lost_term {
            self.forgotten_term = self.lost_term;
        }

        let term = self.floor.by_node[node].map_or(0, term_of);
        if self.lost_term_file[node] && wall <= term {
            self.reusable_term[node] = term;
        }
    }

    /// Records that a node has read an acquire or an attach. A retry keeps the first floor.
    pub(super) fn requested(&mut self, now: Micros, id: AcquireId) {
        let first = FirstRead {
            read_at: now,
            floor: self.floor,
        };
        self.requests.entry(id).or_insert(first);
    }

    /// Records the owner of a token, and raises the floors. Call this after the checks.
    pub(super) fn issued(&mut self, now: Micros, id: AcquireId, token: Token, model: &Model) {
        self.owners.insert(token, id);

        let node = usize::from(node_of(token));
        self.floor.by_node[node] = self.floor.by_node[node].max(Some(token));
        if Self::terms_are_shared(now, model) {
            self.floor.cluster = self.floor.cluster.max(Some(token));
        }
    }

    /// Checks that no other request has had the token.
    pub(super) fn check_unique(
        &self,
        id: AcquireId,
        token: Token,
        coverage: &mut Coverage,
    ) -> Result<(), String> {
        match self.owner(token) {
            Some(other) if other != id && self.may_repeat(token) => {
                coverage.hit(Case::ExcusedDuplicate);
                Ok(())
            }
            Some(other) if other != id => Err(format!(
                "token {token} was granted to {other:?} and to {id:?}"
            )),
            _ => Ok(()),
        }
    }

    /// Checks the token against the floors of the time of its request.
    pub(super) fn check_order(
        &self,
        id: AcquireId,
        token: Token,
        model: &Model,
        coverage: &mut Coverage,
    ) -> Result<(), String> {
        let FirstRead { read_at, floor } = self.requests[&id];
        let own = if self.may_repeat(token) {
            None
        } else {
            floor.by_node[usize::from(node_of(token))]
        };
        let cluster = if model.is_continuous_since(read_at) {
            floor.cluster
        } else {
            None
        };

        coverage.add(
            Case::TokenOrderAcrossNodes,
            cluster.is_some_and(|other| node_of(other) != node_of(token)),
        );
        coverage.add(
            Case::TokenOrderAcrossTerms,
            cluster.is_some_and(|other| term_of(other) != term_of(token)),
        );

        match own.max(cluster) {
            Some(earlier) if earlier >= token => {
                Err(format!("token {token} was granted after {earlier}"))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn owner(&self, token: Token) -> Option<AcquireId> {
        self.owners.get(&token).copied()
    }

    /// Returns whether the token is from a term that its node may have used twice.
    pub(super) fn may_repeat(&self, token: Token) -> bool {
        term_of(token) <= self.reusable_term[usize::from(node_of(token))]
    }

    /// Returns whether the whole cluster has lost its state since the token's term was used, and
    /// has restarted before a wall clock had passed that term.
    pub(super) fn is_forgotten(&self, token: Token) -> bool {
        term_of(token) <= self.forgotten_term
    }

    /// Returns whether the node that is active once the cluster settles will know current terms.
    fn terms_are_shared(now: Micros, model: &Model) -> bool {
        model.is_continuous_since(now) || !model.allowed().lost_terms
    }
}
