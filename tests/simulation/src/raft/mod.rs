//! A model of the replicated log behind `fairlock_engine::raft::{RaftRequest, RaftEvent}`.
//!
//! It replaces `fairlock-raft`, whose timers and threads a seed cannot reproduce. Replicas exchange
//! no packets: they read each other's state if the network connects them. The model promises the
//! node only what the interface does, so it is harsher than Raft. Any node can win an election,
//! however stale its log, and [`Fault::Elect`](crate::Fault::Elect) ignores the leader's lease.
//!
//! An *epoch* is the time in which one node executes requests. It begins when a new leader commits
//! its first entry. The probabilities and the short random delays are arbitrary. They only vary the
//! order of events.

mod log;
mod replica;

use crate::coverage::{Case, Coverage};
use crate::fault::Crash;
use crate::history::FaultEvent;
use crate::network::{Host, Network};
use crate::plan::{Plan, one_in};
use crate::time::{Clock, MS, Micros, NEVER, SECOND};
use fairlock_engine::cluster::HandoffError;
use fairlock_engine::locks::LockTable;
use fairlock_engine::raft::{RaftEvent, RaftRequest};
use fastrand::Rng;
use log::{Log, LogCopy};
use replica::{Phase, Progress, Replica, Thread, View, Write};
use std::ops::Range;

/// The time between the periodic steps of a replica.
const TICK: Range<Micros> = 20 * MS..120 * MS;

/// The replicas of all nodes. There are none in priority mode.
pub(crate) struct RaftModel {
    plan: Plan,
    rng: Rng,
    now: Micros,
    log: Log,
    replicas: Vec<Replica>,
    coverage: Coverage,
}

impl RaftModel {
    pub(crate) fn new(plan: &Plan, rng: Rng) -> Self {
        Self {
            plan: plan.clone(),
            rng,
            now: 0,
            log: Log::default(),
            replicas: Vec::new(),
            coverage: Coverage::default(),
        }
    }

    /// Adds the replica of the next node.
    pub(crate) fn add_replica(&mut self, clock: Clock) {
        self.replicas.push(Replica {
            clock,
            term: 0,
            copy: LogCopy::default(),
            disk_failed: false,
            fsync_time: 0,
            thread: Thread::default(),
        });
    }

    pub(crate) fn coverage(&self) -> &Coverage {
        &self.coverage
    }

    /// Returns whether `node` leads the latest epoch and has received all its events.
    pub(crate) fn is_current(&self, node: usize) -> bool {
        self.replicas
            .get(node)
            .is_some_and(|Replica { thread, .. }| {
                thread.phase == Phase::Leading(self.log.epoch()) && thread.next_event() == NEVER
            })
    }

    /// Returns the table that `node` must have, if it is a follower with no events pending.
    pub(crate) fn expected_table(&self, node: usize) -> Option<LockTable> {
        let Replica { thread, copy, .. } = self.replicas.get(node)?;
        let idle = thread.phase == Phase::Following && thread.next_event() == NEVER;
        if !idle {
            return None;
        }
        Some(self.log.replay(copy.delivered()?))
    }

    /// Applies a fault or a repair to the replicas.
    pub(crate) fn fault(&mut self, now: Micros, event: FaultEvent) {
        if self.replicas.is_empty() {
            return;
        }

        self.now = now;
        match event {
            FaultEvent::Started { node, .. } => {
                // In half of the starts, the wall clock has jumped ahead.
                let distance = self.rng.u64(..2 * SECOND);
                let clock_step = if self.rng.bool() { distance } else { 0 };
                self.replicas[node].copy.restart(clock_step);

                self.follow(node, None);
                // A new cluster holds its first election early.
                if now == 0 {
                    self.replicas[node].thread.timer = self.rng.u64(..300 * MS);
                }
                self.wake(node);
            }
            FaultEvent::Stopped(node) => self.exit(node, Crash::Kill),
            FaultEvent::Crashed(node, crash) => self.exit(node, crash),
            // Only the node's own thread hangs, so its events pile up.
            FaultEvent::Paused(_) if one_in(&mut self.rng, 3) => {
                self.coverage.hit(Case::NodeBlocked)
            }
            FaultEvent::Paused(node) => self.replicas[node].thread.awake = false,
            FaultEvent::Resumed(node) => self.wake(node),
            FaultEvent::DiskFailed(node) => self.replicas[node].disk_failed = true,
            FaultEvent::DiskRepaired(node) => self.replicas[node].disk_failed = false,
            FaultEvent::DiskSlowed(node, time) => self.replicas[node].fsync_time = time,
            FaultEvent::ForcedElection(node) => self.force_election(node, now),
            _ => {}
        }
    }

    /// Handles a request of `node`.
    pub(crate) fn submit(
        &mut self,
        now: Micros,
        network: &Network,
        node: usize,
        request: RaftRequest,
    ) {
        self.now = now;

        let phase = self.replicas[node].thread.phase;
        match (request, phase) {
            (
                RaftRequest::Propose { epoch, data },
                Phase::Leading(current) | Phase::Freezing(current, _),
            ) if epoch == current => {
                self.log.propose(epoch, data, &mut self.coverage);
                self.start_write(network, node);
            }
            (RaftRequest::Frozen { epoch }, Phase::Freezing(current, successor))
                if epoch == current =>
            {
                let pending = self.replicas[node].thread.write.is_some();
                assert!(!pending, "node {node} froze with a proposal pending");

                let mut until = now;
                if let Some(successor) = successor {
                    self.transfer(network, node, successor);
                    until += self.failure_timeout();
                }
                self.replicas[node].thread.phase = Phase::Transferring(until);
            }
            (RaftRequest::Handoff { epoch, target }, Phase::Leading(current))
                if epoch == current =>
            {
                let deadline = now + self.failure_timeout();
                self.replicas[node].thread.requested = Some((target as usize, deadline));
            }
            (
                RaftRequest::Propose { .. }
                | RaftRequest::Frozen { .. }
                | RaftRequest::Handoff { .. },
                _,
            ) => {
                self.coverage.hit(Case::RequestAfterEpoch);
            }
            (RaftRequest::Leave, _) => {
                self.replicas[node].thread.leaving = true;
                self.wake(node);
            }
            // Any node can win the model's elections, overloaded or not.
            (RaftRequest::Overloaded(_), _) => {}
            (request, _) => unreachable!("{request:?} is not simulated"),
        }
    }

    /// Returns when the next event for `node` is due.
    pub(crate) fn next_event(&self, node: usize) -> Micros {
        let replica = self.replicas.get(node);
        replica.map_or(NEVER, |replica| replica.thread.next_event())
    }

    pub(crate) fn poll_event(&mut self, now: Micros, node: usize) -> Option<RaftEvent> {
        let event = self.replicas.get_mut(node)?.thread.poll_event(now)?;
        match &event {
            RaftEvent::Reset(_) => tracing::debug!("Reset"),
            RaftEvent::Apply(batches) => tracing::debug!("Apply({} batches)", batches.len()),
            RaftEvent::Status(status) => tracing::debug!(status.term, status.leader, "Status"),
            event => tracing::debug!("{event:?}"),
        }
        Some(event)
    }

    /// Returns the time and the node of the next call to [`Self::step`].
    pub(crate) fn next_step(&self) -> (Micros, usize) {
        self.replicas
            .iter()
            .enumerate()
            .filter(|(_, replica)| replica.thread.awake)
            .map(|(node, replica)| (replica.thread.next_step, node))
            .min()
            .unwrap_or((NEVER, 0))
    }

    /// Runs the Raft thread of `node`.
    pub(crate) fn step(&mut self, now: Micros, network: &Network, node: usize) {
        self.now = now;
        // This comes first, so a leader that was paused can learn of a commit after its deposal.
        self.advance_write(network, node);

        let thread = &self.replicas[node].thread;
        if now >= thread.timer {
            if thread.peers.is_some() {
                self.replicate(network, node);
            } else {
                self.campaign(network, node);
            }
        }

        let view = self.view(node);
        let nodes = self.replicas.len();
        if let Some(status) = self.replicas[node].thread.update_view(view, node, nodes) {
            self.send(node, status);
        }
        self.advance_phase(network, node, view.leader);

        let replica = &mut self.replicas[node];
        let time = replica.time(now);
        let min_bytes = self.plan.journal.compaction_bytes;
        if one_in(&mut self.rng, 8) && replica.copy.compact(time, &self.log, min_bytes as usize) {
            self.coverage.hit(Case::Compaction);
        }

        let thread = &mut replica.thread;
        let write = thread.write.map_or(NEVER, |write| write.due);
        thread.next_step = (now + self.rng.u64(TICK)).min(thread.timer).min(write);
    }

    /// Begins, freezes and ends epochs, in the order of `core/raft/src/replica.rs`.
    fn advance_phase(&mut self, network: &Network, node: usize, leader: Option<usize>) {
        let Thread { phase, leaving, .. } = self.replicas[node].thread;
        let leads = leader == Some(node);

        self.replicas[node].thread.phase = match phase {
            Phase::Following if leads && !leaving => {
                self.start_write(network, node);
                Phase::Beginning
            }
            Phase::Following => {
                if leads && let Some(successor) = self.choose_successor(network, node) {
                    self.transfer(network, node, successor);
                }
                // A follower's table can be far behind its log.
                if one_in(&mut self.rng, 4) {
                    self.deliver(node);
                }
                return;
            }
            Phase::Beginning if !leads => {
                self.replicas[node].thread.write = None;
                Phase::Following
            }
            Phase::Leading(_) | Phase::Freezing(..) if !leads => {
                self.coverage.hit(Case::LeadershipLost);
                self.coverage.add(
                    Case::HandoffInterrupted,
                    matches!(phase, Phase::Freezing(..)),
                );

                self.replicas[node].thread.write = None;
                self.replicas[node].copy.mark_diverged();
                self.send(node, RaftEvent::SteppedDown);
                self.deliver(node);
                Phase::Following
            }
            Phase::Leading(epoch) => {
                let successor = self.choose_successor(network, node);
                if !leaving && successor.is_none() {
                    self.answer_request(node);
                    return;
                }
                self.send(node, RaftEvent::Freeze);
                Phase::Freezing(epoch, successor)
            }
            Phase::Transferring(until) if self.now >= until || leader.is_some() => {
                self.coverage.hit(match leader {
                    Some(leader) if leader != node => Case::Handoff,
                    _ => Case::HandoffFailed,
                });

                let requested = self.replicas[node].thread.requested;
                if !leaving && requested.is_some_and(|(target, _)| leader != Some(target)) {
                    self.send(node, RaftEvent::HandoffEnded(Err(HandoffError::Failed)));
                }
                self.send(node, RaftEvent::SteppedDown);
                Phase::Following
            }
            Phase::Beginning | Phase::Freezing(..) | Phase::Transferring(_) => return,
        };
    }

    /// Ends a requested handoff that does not need a transfer, or whose target is not ready.
    fn answer_request(&mut self, node: usize) {
        let thread = &mut self.replicas[node].thread;
        let result = match thread.requested {
            Some((target, _)) if target == node => Ok(()),
            Some((_, deadline)) if self.now >= deadline => Err(HandoffError::NotReady),
            _ => return,
        };

        thread.requested = None;
        thread.pinned |= result.is_ok();
        self.send(node, RaftEvent::HandoffEnded(result));
    }

    /// Sends an entry to the followers.
    fn start_write(&mut self, network: &Network, node: usize) {
        let due = self.now + self.delay(network, node) + self.replicas[node].fsync_time;
        let thread = &mut self.replicas[node].thread;
        thread.write = Some(Write {
            due,
            committed: None,
        });
        thread.next_step = thread.next_step.min(due);
    }

    /// Commits the pending entry, or lets the leader learn that it was committed.
    fn advance_write(&mut self, network: &Network, node: usize) {
        let Thread { write, phase, .. } = self.replicas[node].thread;
        let Some(mut write) = write.filter(|write| write.due <= self.now) else {
            return;
        };

        let Some((epoch, index)) = write.committed else {
            write.due = self.now + self.rng.u64(TICK);
            // A majority in this term proves that no other node has begun an epoch.
            if self.replicate(network, node) {
                match phase {
                    Phase::Beginning => self.log.begin(self.rng.bool(), &mut self.coverage),
                    _ => self.log.commit(),
                }
                write.due = self.now + self.delay(network, node);
                write.committed = Some((self.log.epoch(), self.log.len()));
            }
            self.replicas[node].thread.write = Some(write);
            return;
        };

        self.coverage
            .add(Case::LateAcknowledgement, epoch != self.log.epoch());
        let replica = &mut self.replicas[node];
        replica.thread.write = None;
        replica.copy.apply_until(replica.time(self.now), index);

        if phase == Phase::Beginning {
            replica.thread.phase = Phase::Leading(epoch);
            replica.thread.requested = None;
            self.deliver(node);
            self.send(node, RaftEvent::BecameLeader { epoch });
        } else {
            replica.copy.mark_delivered(index);
            self.send(node, RaftEvent::Committed);
        }
    }

    /// Contacts the followers. Returns whether a majority has acknowledged this leader.
    fn replicate(&mut self, network: &Network, node: usize) -> bool {
        let now = self.now;
        let term = self.replicas[node].term;
        let Some(mut peers) = self.replicas[node].thread.peers else {
            return false;
        };

        // The leader counts itself.
        let mut acknowledgements = 1;
        let mut highest_term = term;
        for (peer, progress) in peers.iter_mut().enumerate().take(self.replicas.len()) {
            if self.extra_delay(network, node, peer).is_none() {
                continue;
            }
            highest_term = highest_term.max(self.replicas[peer].term);
            if self.replicas[peer].term > term {
                continue;
            }

            acknowledgements += 1;
            let recent = progress.filter(|progress| self.is_recent(progress.acknowledged_at));
            *progress = Some(Progress {
                synced_since: recent.map_or(now, |progress| progress.synced_since),
                acknowledged_at: now,
            });

            self.replicas[peer].term = term;
            self.follow(peer, Some(node));
            self.catch_up(peer, node);
        }

        let replica = &mut self.replicas[node];
        replica.thread.peers = Some(peers);
        replica.thread.timer = now + self.plan.config.cluster.timing.heartbeat_interval.0 * MS;
        if highest_term > term {
            replica.term = highest_term;
            self.follow(node, None);
        }

        acknowledgements >= self.plan.quorum()
    }

    /// Brings a follower's copy of the log up to that of the leader.
    fn catch_up(&mut self, follower: usize, leader: usize) {
        let [to, from] = self
            .replicas
            .get_disjoint_mut([follower, leader])
            .expect("two nodes");
        let time = to.time(self.now);

        if to.copy.applied() < from.copy.snapshot_index() {
            self.coverage.hit(Case::SnapshotResync);
            to.copy = from.copy.send_snapshot(time);
        }
        to.copy.apply_until(time, from.copy.applied());
    }

    /// Holds an election. Only a bare majority learns of it, so the old leader may not.
    fn campaign(&mut self, network: &Network, node: usize) {
        let Thread {
            forced, leaving, ..
        } = self.replicas[node].thread;
        self.follow(node, None);

        let mut voters: Vec<_> = (0..self.replicas.len())
            .filter(|peer| self.extra_delay(network, node, *peer).is_some())
            .filter(|peer| forced || self.view(*peer).leader.is_none())
            .collect();
        self.rng.shuffle(&mut voters);
        // The candidate votes for itself.
        voters.truncate(self.plan.quorum() - 1);
        if voters.len() + 1 < self.plan.quorum() || (leaving && !forced) {
            return;
        }

        let terms = voters.iter().map(|voter| self.replicas[*voter].term);
        let term = terms.fold(self.replicas[node].term, u64::max) + 1;
        for voter in voters {
            self.replicas[voter].term = term;
            self.follow(voter, None);
        }

        let due = self.now + self.delay(network, node);
        let replica = &mut self.replicas[node];
        replica.term = term;
        replica.thread.peers = Some(Default::default());
        replica.thread.timer = due;
    }

    /// Makes `node` a follower, and restarts its election timer.
    fn follow(&mut self, node: usize, leader: Option<usize>) {
        let timeout = self.failure_timeout();
        let thread = &mut self.replicas[node].thread;
        if thread.contact.map(|(leader, _)| leader) != leader {
            thread.next_step = thread.next_step.min(self.now + self.rng.u64(..MS));
        }

        thread.peers = None;
        thread.forced = false;
        thread.pinned &= leader.is_none();
        thread.contact = leader.map(|leader| (leader, self.now));

        // An election starts after 1.25 to 1.5 times `failure_timeout` (Raft mode 6).
        thread.timer = self.now + self.rng.u64(timeout * 5 / 4..timeout * 3 / 2);
    }

    /// Returns the highest-priority follower that may take over (Raft mode 7).
    fn choose_successor(&self, network: &Network, node: usize) -> Option<usize> {
        let thread = &self.replicas[node].thread;
        let timing = self.plan.config.cluster.timing;
        let (mut candidates, delay) = match thread.requested {
            _ if thread.leaving => (0..self.replicas.len(), 0),
            Some((target, _)) => (target..target + 1, 0),
            None if timing.preempt && !thread.pinned => (0..node, timing.preempt_delay.0 * MS),
            None => return None,
        };
        let peers = thread.peers?;

        candidates.find(|&peer| {
            let is_synced = peers[peer].is_some_and(|progress| {
                self.is_recent(progress.acknowledged_at)
                    && self.now >= progress.synced_since + delay
            });
            is_synced
                && self.extra_delay(network, node, peer).is_some()
                && !self.replicas[peer].thread.leaving
        })
    }

    /// Steps down, and asks `successor` to start an election if it is reachable.
    fn transfer(&mut self, network: &Network, node: usize, successor: usize) {
        self.follow(node, None);
        if self.extra_delay(network, node, successor).is_some() {
            let at = self.now + self.delay(network, node);
            self.force_election(successor, at);
        }
    }

    /// Makes `node` start an election at `at` that can depose a live leader, unless it leads.
    fn force_election(&mut self, node: usize, at: Micros) {
        let thread = &mut self.replicas[node].thread;
        if thread.peers.is_none() {
            thread.forced = true;
            thread.timer = at;
            thread.next_step = thread.next_step.min(at);
        }
    }

    /// Lets the Raft thread of `node` run, after a scheduling delay.
    fn wake(&mut self, node: usize) {
        let thread = &mut self.replicas[node].thread;
        thread.awake = true;
        thread.next_step = self.now + self.rng.u64(..2 * MS);
    }

    fn exit(&mut self, node: usize, crash: Crash) {
        self.replicas[node].thread = Thread::default();

        // Followers stop redirecting to a leader whose connection closes.
        if crash == Crash::Kill {
            for Replica { thread, .. } in &mut self.replicas {
                thread.contact.take_if(|(leader, _)| *leader == node);
            }
        }
    }

    /// Returns what `node` currently believes about the cluster.
    fn view(&self, node: usize) -> View {
        let Replica { term, thread, .. } = &self.replicas[node];
        let followers = thread.peers.unwrap_or_default().map(|progress| {
            progress.is_some_and(|progress| self.is_recent(progress.acknowledged_at))
        });
        let count = followers.iter().filter(|alive| **alive).count();
        let contact = thread.contact.filter(|(_, time)| self.is_recent(*time));

        View {
            term: *term,
            leader: if count + 1 >= self.plan.quorum() {
                Some(node)
            } else {
                contact.map(|(leader, _)| leader)
            },
            followers,
            pinned: thread.pinned,
        }
    }

    /// Returns what slow links add to a round trip, or `None` if `peer` cannot answer `node`.
    fn extra_delay(&self, network: &Network, node: usize, peer: usize) -> Option<Micros> {
        let works = |node: usize| {
            let replica = &self.replicas[node];
            replica.thread.awake
                && !replica.disk_failed
                && network.is_online(self.now, Host::Node(node))
        };

        let from = Host::Node(node);
        let to = Host::Node(peer);
        let delay = network
            .impairment(from, to)
            .saturating_add(network.impairment(to, from));

        let answers = node != peer && works(node) && works(peer) && delay < self.failure_timeout();
        answers.then_some(delay)
    }

    /// Returns how long a message between `node` and a majority takes, including an fsync.
    fn delay(&mut self, network: &Network, node: usize) -> Micros {
        let peers = 0..self.replicas.len();
        let slowest = peers.filter_map(|peer| self.extra_delay(network, node, peer));
        let slowest = slowest.max().unwrap_or(0);
        slowest / 2
            + self.rng.u64(self.plan.latency.clone())
            + self.rng.u64(self.plan.disk_latency.clone())
    }

    /// Brings the table of `node` up to date with its copy of the log.
    fn deliver(&mut self, node: usize) {
        if let Some(update) = self.replicas[node].copy.take_update(&self.log) {
            match &update {
                RaftEvent::Reset(table) => self.coverage.add(Case::TableReloaded, table.held() > 0),
                _ => self.coverage.hit(Case::BatchesApplied),
            }
            self.send(node, update);
        }
    }

    fn send(&mut self, node: usize, event: RaftEvent) {
        let thread = &mut self.replicas[node].thread;
        thread.send(self.now, &mut self.rng, event);
    }

    fn is_recent(&self, time: Micros) -> bool {
        self.now < time + self.failure_timeout()
    }

    fn failure_timeout(&self) -> Micros {
        self.plan.config.cluster.timing.failure_timeout.0 * MS
    }
}
