//! Tracks which grants and releases a surviving process has known (Clustering 13).
//!
//! A change is identified by the log position of the node that acknowledged it. A process knows the
//! change once its own log has reached that position, whatever it does with its log afterwards.

use super::model::PerNode;
use crate::history::FaultEvent;
use crate::time::Micros;
use fairlock_engine::log::Position;
use fairlock_protocol::Token;
use std::collections::BTreeMap;

#[derive(Default)]
struct Process {
    /// A journal can lose to that of a node that started earlier (Durability 7).
    recovered: Position,
    /// The last position that it reached in each term.
    reached: Vec<Position>,
    stopping: bool,
    /// Whether a node gave up waiting for it while it was stopping and refused connections.
    given_up: bool,
    lost_term_file: bool,
}

#[derive(Default)]
struct Lease {
    /// The latest expiry that a renewal has set, or else when the acquire was read.
    until: Micros,
    /// Positions at which a table had the extended lease.
    positions: Vec<Position>,
}

pub(super) struct Survivors {
    processes: PerNode<Process>,
    leases: BTreeMap<Token, Lease>,
    releases: BTreeMap<Token, Vec<Position>>,
    /// The ends of the terms in which nodes served before they stopped gracefully. `None` if the
    /// run's faults can destroy a journal.
    journals: Option<Vec<Position>>,
}

impl Survivors {
    pub(super) fn new(ephemeral: bool, journals_last: bool) -> Self {
        Self {
            processes: std::array::from_fn(|_| Process {
                lost_term_file: ephemeral,
                ..Process::default()
            }),
            leases: BTreeMap::new(),
            releases: BTreeMap::new(),
            journals: journals_last.then(Vec::new),
        }
    }

    pub(super) fn fault(&mut self, event: FaultEvent) {
        match event {
            FaultEvent::Started { node, journal, .. } => self.processes[node].recovered = journal,
            FaultEvent::DiskReplaced(node) => self.processes[node].lost_term_file = true,
            FaultEvent::Stopping(node) => self.processes[node].stopping = true,
            FaultEvent::Stopped(node) | FaultEvent::Crashed(node, _) => {
                self.processes[node].stopping = false;
                let given_up = std::mem::take(&mut self.processes[node].given_up);
                let reached = self.processes[node].reached.drain(..);
                if let (FaultEvent::Stopped(_), Some(journals)) = (event, &mut self.journals)
                    && !given_up
                {
                    journals.extend(reached.filter(|end| usize::from(end.node) == node));
                }
            }
            _ => {}
        }
    }

    pub(super) fn reached(&mut self, node: usize, position: Position) {
        // An empty node takes itself for part of a new cluster, and waits only briefly.
        let Process {
            recovered, reached, ..
        } = &self.processes[node];
        let is_empty = *recovered == Position::default() && reached.is_empty();
        if is_empty && position != *recovered && usize::from(position.node) == node {
            self.discard_journals();
        }
        // A node that lost its term file can reuse a term that no running process remembers
        // (Fencing tokens 5). The positions of the first use then belong to another history.
        let (process, start) = (
            &self.processes[node],
            Position {
                index: 0,
                ..position
            },
        );
        if process.lost_term_file
            && usize::from(position.node) == node
            && position != process.recovered
            && self.find(&[start]).is_none()
        {
            let leases = self.leases.values_mut().map(|lease| &mut lease.positions);
            for positions in leases.chain(self.releases.values_mut()) {
                positions.retain(|old| !includes(*old, start));
            }
        }
        let Process {
            recovered, reached, ..
        } = &mut self.processes[node];
        match reached.last_mut() {
            _ if position == *recovered => {}
            Some(last) if includes(position, *last) => *last = position,
            _ => reached.push(position),
        }
    }

    /// Records a grant or renewal. Older copies of the lease may expire too early.
    ///
    /// A short renewal does not count, because a node that has lost a longer one also accepts it.
    pub(super) fn extended(&mut self, token: Token, until: Micros, position: Position) {
        let lease = self.leases.entry(token).or_default();
        if until >= lease.until {
            (lease.until, lease.positions) = (until, vec![position]);
        }
    }

    /// Records that the table at `position` has the lease that the holder relies on.
    pub(super) fn confirmed(&mut self, token: Token, position: Position) {
        let positions = &mut self.leases.entry(token).or_default().positions;
        if positions
            .last()
            .is_none_or(|last| !includes(position, *last))
        {
            positions.push(position);
        }
    }

    /// Forgets the tables that were found to have the lease, because the holder now relies on more.
    pub(super) fn unconfirm(&mut self, token: Token) {
        if let Some(lease) = self.leases.get_mut(&token) {
            lease.positions.truncate(1);
        }
    }

    pub(super) fn released(&mut self, token: Token, position: Position) {
        // Hand-written requests are not tracked, because they may lack the permission.
        if self.leases.contains_key(&token) {
            self.releases.entry(token).or_default().push(position);
        }
    }

    /// Returns a running node that has known the grant and its latest renewal.
    pub(super) fn of_grant(&self, token: Token) -> Option<usize> {
        self.find(&self.leases.get(&token)?.positions)
    }

    /// Returns a node that had the grant and its latest renewal while active, and stopped gracefully.
    pub(super) fn journal_with(&self, token: Token) -> Option<u8> {
        let changes = &self.leases.get(&token)?.positions;
        let has_change = |end: &&Position| changes.iter().any(|change| includes(**end, *change));
        Some(self.journals.as_ref()?.iter().find(has_change)?.node)
    }

    /// Records that a node may have become active without the others' journals (Durability 7).
    pub(super) fn discard_journals(&mut self) {
        for process in &mut self.processes {
            process.given_up = process.stopping;
        }
        self.journals.iter_mut().for_each(Vec::clear);
    }

    /// Returns a running node that has known a release of the grant.
    pub(super) fn of_release(&self, token: Token) -> Option<usize> {
        self.find(self.releases.get(&token)?)
    }

    fn find(&self, changes: &[Position]) -> Option<usize> {
        let has_change = |end: &Position| changes.iter().any(|change| includes(*end, *change));
        self.processes
            .iter()
            .position(|process| !process.stopping && process.reached.iter().any(has_change))
    }
}

/// Only entries of the same term and node are known to share a history.
fn includes(end: Position, entry: Position) -> bool {
    (end.term, end.node) == (entry.term, entry.node) && end.index >= entry.index
}
