//! Tracks which grants and releases a surviving process has known (Clustering 13).
//!
//! A change is identified by the log position of the node that acknowledged it. A process knows the
//! change once its own log has reached that position, whatever it does with its log afterwards.

use super::model::PerNode;
use crate::history::FaultEvent;
use crate::plan::Plan;
use crate::time::Micros;
use fairlock_engine::log::Position;
use fairlock_protocol::Token;
use std::collections::BTreeMap;

/// What the running process of one node has known.
#[derive(Default)]
struct Process {
    /// The end of the journal with which it started. Recovering a change does not count as knowing
    /// it, because the cluster may discard the journal of a node that starts late (Durability 7).
    initial_journal_end: Position,
    /// Where its log has ended, oldest first. An entry advances while the log grows in one term.
    log_ends: Vec<Position>,
    stopping: bool,
    /// Whether a node gave up waiting for it while it was stopping and refused connections.
    given_up: bool,
    /// Whether the node is ephemeral or its disk was replaced, so that it can reuse a term.
    lost_term_file: bool,
}

impl Process {
    /// Forgets the state that ends with the process.
    fn exit(&mut self) {
        self.stopping = false;
        self.given_up = false;
        self.log_ends.clear();
    }
}

/// The latest extension of a grant.
#[derive(Default)]
struct Lease {
    /// The latest expiry that a renewal has set, or else when the acquire was read.
    until: Micros,
    /// The position at which a node acknowledged the extension. `None` if none is known, as after
    /// the reuse of its term.
    extension: Option<Position>,
    /// The positions at which an audit has found the lease that the holder currently relies on.
    confirmations: Vec<Position>,
}

impl Lease {
    /// Returns the positions at which a table had the lease, in the order of their recording.
    fn positions(&self) -> Vec<Position> {
        let positions = self.extension.iter().chain(&self.confirmations);
        positions.copied().collect()
    }
}

/// A term that began below an earlier one, which no running process had known. That happens if the
/// node's wall clock has not passed the earlier term (Fencing tokens 5).
struct Inversion {
    /// The start of the earlier, higher term.
    missed: Position,
    /// The start of the later, lower term.
    lower: Position,
}

/// The positions of the grants and releases, and how far the log of each process has reached.
pub(super) struct Survivors {
    processes: PerNode<Process>,
    leases: BTreeMap<Token, Lease>,
    /// The positions at which nodes acknowledged the release of each grant.
    releases: BTreeMap<Token, Vec<Position>>,
    /// The ends of the terms in which nodes served before they stopped gracefully. `None` if the
    /// nodes have no journals, or the run's faults can destroy one.
    journals: Option<Vec<Position>>,
    /// The start of every term.
    terms: Vec<Position>,
    inversions: Vec<Inversion>,
    /// The starts of the terms that have lost an election to an earlier, higher term.
    outranked_terms: Vec<Position>,
    has_synchronized_clocks: bool,
}

impl Survivors {
    /// `ephemeral` is set if the nodes have no journals.
    pub(super) fn new(plan: &Plan, ephemeral: bool) -> Self {
        // No ordinary operation destroys a journal.
        let journals_survive = plan.is_ordinary() && !ephemeral;

        Self {
            processes: std::array::from_fn(|_| Process {
                lost_term_file: ephemeral,
                ..Process::default()
            }),
            leases: BTreeMap::new(),
            releases: BTreeMap::new(),
            journals: journals_survive.then(Vec::new),
            terms: Vec::new(),
            inversions: Vec::new(),
            outranked_terms: Vec::new(),
            has_synchronized_clocks: plan.has_synchronized_clocks(),
        }
    }

    pub(super) fn fault(&mut self, event: FaultEvent) {
        match event {
            FaultEvent::Started { node, journal, .. } => {
                self.processes[node].initial_journal_end = journal
            }
            FaultEvent::DiskReplaced(node) => self.processes[node].lost_term_file = true,
            FaultEvent::Stopping(node) => self.processes[node].stopping = true,
            FaultEvent::Stopped(node) => {
                self.keep_journal(node);
                self.processes[node].exit();
            }
            FaultEvent::Crashed(node, _) => self.processes[node].exit(),
            _ => {}
        }
    }

    /// Records the terms in which a gracefully stopped node served, unless a peer gave up on it.
    fn keep_journal(&mut self, node: usize) {
        let process = &self.processes[node];
        if !process.given_up
            && let Some(journals) = &mut self.journals
        {
            let own_terms = process
                .log_ends
                .iter()
                .filter(|end| usize::from(end.node) == node);
            journals.extend(own_terms);
        }
    }

    /// Records that the log of `node` ends at `position`.
    pub(super) fn record_log_end(&mut self, node: usize, position: Position) {
        let process = &self.processes[node];
        if position == process.initial_journal_end {
            return;
        }

        let is_own_term = usize::from(position.node) == node;
        let lost_term_file = process.lost_term_file;

        let serves_from_journal = is_own_term && process.log_ends.is_empty();
        if serves_from_journal {
            self.elected_with_journal(process.initial_journal_end);
        }

        // A node that lost its term file can reuse a term that no running process remembers
        // (Fencing tokens 5). The positions of the first use then belong to another history.
        let start = Position {
            index: 0,
            ..position
        };
        if lost_term_file && is_own_term && self.find(&[start]).is_none() {
            self.forget_term(start);
        }

        let log_ends = &mut self.processes[node].log_ends;
        match log_ends.last_mut() {
            Some(last) if includes(position, *last) => *last = position,
            _ => {
                log_ends.push(position);
                if is_own_term {
                    self.term_began(start);
                }
            }
        }
    }

    /// Records a new term, and the higher terms that its node may have missed.
    fn term_began(&mut self, start: Position) {
        for &earlier in &self.terms {
            let is_higher = (earlier.term, earlier.node) > (start.term, start.node);
            if is_higher && !self.has_synchronized_clocks && self.find(&[earlier]).is_none() {
                self.inversions.push(Inversion {
                    missed: earlier,
                    lower: start,
                });
            }
        }

        self.terms.push(start);
    }

    /// Forgets the journals that a node may discard by starting to serve from its own, which ends
    /// at `winner`.
    fn elected_with_journal(&mut self, winner: Position) {
        // An empty node takes itself for part of a new cluster, and waits only briefly.
        if winner == Position::default() {
            self.discard_journals();
            return;
        }

        // The highest position wins, even if a lower term began later (Durability 7).
        for inversion in &self.inversions {
            if includes(winner, inversion.missed) {
                self.outranked_terms.push(inversion.lower);
            }
        }
    }

    /// Forgets every position in the term that begins at `start`.
    fn forget_term(&mut self, start: Position) {
        let is_in_term = |position: Position| includes(position, start);

        for lease in self.leases.values_mut() {
            if lease.extension.is_some_and(is_in_term) {
                lease.extension = None;
            }
            lease.confirmations.retain(|old| !is_in_term(*old));
        }

        for positions in self.releases.values_mut() {
            positions.retain(|old| !is_in_term(*old));
        }
    }

    /// Records a grant or renewal. Older copies of the lease may expire too early.
    ///
    /// A short renewal does not count, because a node that has lost a longer one also accepts it.
    pub(super) fn extended(&mut self, token: Token, until: Micros, position: Position) {
        let lease = self.leases.entry(token).or_default();
        if until >= lease.until {
            lease.until = until;
            lease.extension = Some(position);
            lease.confirmations.clear();
        }
    }

    /// Records that the table at `position` has the lease that the holder relies on.
    pub(super) fn confirmed(&mut self, token: Token, position: Position) {
        let lease = self.leases.entry(token).or_default();

        // A later position in the same term adds nothing: a log that has it also has `last`.
        let last = lease.confirmations.last().copied().or(lease.extension);
        if last.is_none_or(|last| !includes(position, last)) {
            lease.confirmations.push(position);
        }
    }

    /// Forgets the tables that were found to have the lease, because the holder now relies on more.
    pub(super) fn unconfirm(&mut self, token: Token) {
        if let Some(lease) = self.leases.get_mut(&token) {
            lease.confirmations.clear();
        }
    }

    /// Records that a node has acknowledged a release at `position`.
    pub(super) fn released(&mut self, token: Token, position: Position) {
        // Hand-written requests are not tracked, because they may lack the permission.
        if self.leases.contains_key(&token) {
            self.releases.entry(token).or_default().push(position);
        }
    }

    /// Returns a running node that has known the grant and its latest renewal.
    pub(super) fn of_grant(&self, token: Token) -> Option<usize> {
        self.find(&self.leases.get(&token)?.positions())
    }

    /// Returns a node that had the grant and its latest renewal while active, and stopped
    /// gracefully.
    pub(super) fn journal_with(&self, token: Token) -> Option<u8> {
        let changes = self.leases.get(&token)?.positions();
        let journals = self.journals.as_ref()?;

        let is_outranked = |end: Position| {
            self.outranked_terms
                .iter()
                .any(|start| includes(end, *start))
        };
        let end = journals
            .iter()
            .filter(|end| !is_outranked(**end))
            .find(|end| changes.iter().any(|change| includes(**end, *change)))?;
        Some(end.node)
    }

    /// Records that a node may have become active without the others' journals (Durability 7).
    pub(super) fn discard_journals(&mut self) {
        for process in &mut self.processes {
            process.given_up = process.stopping;
        }
        if let Some(journals) = &mut self.journals {
            journals.clear();
        }
    }

    /// Returns a running node that has known a release of the grant.
    pub(super) fn of_release(&self, token: Token) -> Option<usize> {
        self.find(self.releases.get(&token)?)
    }

    /// Returns a running node that has known any of the changes.
    fn find(&self, changes: &[Position]) -> Option<usize> {
        let has_change = |end: &Position| changes.iter().any(|change| includes(*end, *change));
        self.processes
            .iter()
            .position(|process| !process.stopping && process.log_ends.iter().any(has_change))
    }
}

/// Returns whether a log that ends at `end` certainly has `entry`. Only entries of the same term
/// and node are known to share a history.
fn includes(end: Position, entry: Position) -> bool {
    end.term == entry.term && end.node == entry.node && end.index >= entry.index
}
