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
use replica::{Commit, Contact, HandoffRequest, Phase, Progress, Replica, Thread, View, Write};
use std::ops::Range;

/// The time between the periodic steps of a replica.
const TICK: Range<Micros> = 20 * MS..120 * MS;
/// The time before a thread reacts to a change of leader.
const REACTION_DELAY: Range<Micros> = 0..MS;
/// The time before a thread runs after it has been started, resumed or asked to leave.
const WAKE_DELAY: Range<Micros> = 0..2 * MS;
/// When the nodes of a new cluster start their first election.
const FIRST_ELECTION: Range<Micros> = 0..300 * MS;
/// How far the wall clock may have jumped ahead while a node was down.
const CLOCK_STEP: Range<Micros> = 0..2 * SECOND;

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
            FaultEvent::Started { node, .. } => self.start(node),
            FaultEvent::Stopped(node) => self.exit(node, Crash::Kill),
            FaultEvent::Crashed(node, crash) => self.exit(node, crash),
            FaultEvent::Paused(node) => self.pause(node),
            FaultEvent::Resumed(node) => self.wake(node),
            FaultEvent::DiskFailed { node, .. } => self.replicas[node].disk_failed = true,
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
        match request {
            RaftRequest::Propose { epoch, data } => match phase {
                Phase::Leading(current) | Phase::Freezing { epoch: current, .. }
                    if epoch == current =>
                {
                    let needs_fsync = !data.is_empty();
                    self.log.propose(epoch, data, &mut self.coverage);
                    self.start_write(network, node, needs_fsync);
                }
                _ => self.coverage.hit(Case::RequestAfterEpoch),
            },
            RaftRequest::Frozen { epoch } => match phase {
                Phase::Freezing {
                    epoch: current,
                    successor,
                } if epoch == current => {
                    self.begin_transfer(network, node, successor);
                }
                _ => self.coverage.hit(Case::RequestAfterEpoch),
            },
            RaftRequest::Handoff { epoch, target } if phase == Phase::Leading(epoch) => {
                let request = HandoffRequest {
                    target: target as usize,
                    deadline: now + self.failure_timeout(),
                };
                self.replicas[node].thread.requested = Some(request);
            }
            RaftRequest::Handoff { .. } => self.coverage.hit(Case::RequestAfterEpoch),
            RaftRequest::Leave => {
                self.replicas[node].thread.leaving = true;
                self.wake(node);
            }
            // Any node can win the model's elections, overloaded or not.
            RaftRequest::Overloaded(_) => {}
            // The model has no probes.
            RaftRequest::Report(_) => {}
            request => unreachable!("{request:?} is not simulated"),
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
        self.report_status(node, view);
        self.advance_phase(network, node, view.leader);

        if one_in(&mut self.rng, 8) {
            self.compact_if_needed(node);
        }

        let next_tick = now + self.rng.u64(TICK);
        let thread = &mut self.replicas[node].thread;
        let write = thread.write.map_or(NEVER, |write| write.due);
        thread.next_step = next_tick.min(thread.timer).min(write);
    }

    /// Sends `node` its status if `view` differs from the last one.
    fn report_status(&mut self, node: usize, view: View) {
        let thread = &mut self.replicas[node].thread;
        if thread.reported_view == Some(view) {
            return;
        }
        thread.reported_view = Some(view);

        let status = view.status(node, self.replicas.len());
        self.send(node, RaftEvent::Status(status));
    }

    fn compact_if_needed(&mut self, node: usize) {
        let replica = &mut self.replicas[node];
        let min_bytes = self.plan.journal.compaction_bytes as usize;
        if replica.copy.needs_compaction(&self.log, min_bytes) {
            let time = replica.time(self.now);
            replica.copy.compact(time, &self.log);
            self.coverage.hit(Case::Compaction);
        }
    }

    /// Begins, freezes and ends epochs, in the order of `core/raft/src/replica.rs`.
    fn advance_phase(&mut self, network: &Network, node: usize, leader: Option<usize>) {
        let Thread { phase, leaving, .. } = self.replicas[node].thread;
        let leads = leader == Some(node);

        match phase {
            Phase::Following if leads && !leaving => {
                let needs_fsync = true;
                self.start_write(network, node, needs_fsync);
                self.replicas[node].thread.phase = Phase::Beginning;
            }
            Phase::Following => {
                // A leaving node that has been elected passes the leadership on.
                if leads && let Some(successor) = self.choose_successor(network, node) {
                    self.transfer(network, node, successor);
                }
                // A follower's table can be far behind its log.
                if one_in(&mut self.rng, 4) {
                    self.deliver(node);
                }
            }
            Phase::Beginning if !leads => {
                self.replicas[node].thread.write = None;
                self.replicas[node].thread.phase = Phase::Following;
            }
            Phase::Leading(_) | Phase::Freezing { .. } if !leads => self.lose_leadership(node),
            Phase::Leading(epoch) => {
                let successor = self.choose_successor(network, node);
                if leaving || successor.is_some() {
                    self.send(node, RaftEvent::Freeze);
                    self.replicas[node].thread.phase = Phase::Freezing { epoch, successor };
                } else {
                    self.answer_request(node);
                }
            }
            Phase::Transferring { deadline } if self.now >= deadline || leader.is_some() => {
                self.end_transfer(node, leader);
            }
            Phase::Beginning | Phase::Freezing { .. } | Phase::Transferring { .. } => {}
        }
    }

    /// Ends the epoch of a leader that has lost its majority, and replaces its table.
    fn lose_leadership(&mut self, node: usize) {
        let Replica { thread, copy, .. } = &mut self.replicas[node];
        let was_freezing = matches!(thread.phase, Phase::Freezing { .. });
        self.coverage.hit(Case::LeadershipLost);
        self.coverage.add(Case::HandoffInterrupted, was_freezing);

        thread.phase = Phase::Following;
        thread.write = None;
        copy.mark_diverged();

        self.send(node, RaftEvent::SteppedDown);
        self.deliver(node);
    }

    /// Hands off once the node has frozen. Without a successor, there is nothing to wait for.
    fn begin_transfer(&mut self, network: &Network, node: usize, successor: Option<usize>) {
        let pending = self.replicas[node].thread.write.is_some();
        assert!(!pending, "node {node} froze with a proposal pending");

        let mut deadline = self.now;
        if let Some(successor) = successor {
            self.transfer(network, node, successor);
            deadline += self.failure_timeout();
        }
        self.replicas[node].thread.phase = Phase::Transferring { deadline };
    }

    /// Ends a handoff, after which `node` knows `leader` as the leader.
    fn end_transfer(&mut self, node: usize, leader: Option<usize>) {
        self.coverage.hit(match leader {
            Some(leader) if leader != node => Case::Handoff,
            _ => Case::HandoffFailed,
        });

        let Thread {
            requested, leaving, ..
        } = self.replicas[node].thread;
        let missed_target = requested.is_some_and(|request| leader != Some(request.target));
        if missed_target && !leaving {
            self.send(node, RaftEvent::HandoffEnded(Err(HandoffError::Failed)));
        }

        self.send(node, RaftEvent::SteppedDown);
        self.replicas[node].thread.phase = Phase::Following;
    }

    /// Ends a requested handoff that does not need a transfer, or whose target is not ready.
    fn answer_request(&mut self, node: usize) {
        let thread = &mut self.replicas[node].thread;
        let result = match thread.requested {
            Some(request) if request.target == node => Ok(()),
            Some(request) if self.now >= request.deadline => Err(HandoffError::NotReady),
            _ => return,
        };

        thread.requested = None;
        if result.is_ok() {
            thread.pinned = true;
        }
        self.send(node, RaftEvent::HandoffEnded(result));
    }

    /// Sends the followers an entry, or the heartbeat that confirms an empty proposal.
    fn start_write(&mut self, network: &Network, node: usize, needs_fsync: bool) {
        let mut due = self.now + self.delay(network, node);
        if needs_fsync {
            due += self.replicas[node].fsync_time;
        }

        let thread = &mut self.replicas[node].thread;
        thread.write = Some(Write {
            due,
            committed: None,
        });
        thread.next_step = thread.next_step.min(due);
    }

    /// Commits the pending entry, or lets the leader learn that it was committed.
    fn advance_write(&mut self, network: &Network, node: usize) {
        let write = self.replicas[node].thread.write;
        let Some(write) = write.filter(|write| write.due <= self.now) else {
            return;
        };

        match write.committed {
            None => self.try_commit(network, node),
            Some(commit) => self.acknowledge(node, commit),
        }
    }

    /// Commits the pending entry if it reaches a majority, and otherwise schedules a retry.
    fn try_commit(&mut self, network: &Network, node: usize) {
        let retry_at = self.now + self.rng.u64(TICK);
        let has_majority = self.reaches_majority(network, node);
        self.replicate(network, node);
        if !has_majority {
            self.replicas[node].thread.write = Some(Write {
                due: retry_at,
                committed: None,
            });
            return;
        }

        // A majority in this term proves that no other node has begun an epoch.
        if self.replicas[node].thread.phase == Phase::Beginning {
            let commits_last_proposal = self.rng.bool();
            self.log.begin(commits_last_proposal, &mut self.coverage);
        } else {
            self.log.commit();
        }

        let due = self.now + self.delay(network, node);
        let commit = Commit {
            epoch: self.log.epoch(),
            index: self.log.len(),
        };
        self.replicas[node].thread.write = Some(Write {
            due,
            committed: Some(commit),
        });
    }

    /// Lets `node` learn that its entry was committed.
    fn acknowledge(&mut self, node: usize, commit: Commit) {
        let Commit { epoch, index } = commit;
        let is_late = epoch != self.log.epoch();
        self.coverage.add(Case::LateAcknowledgement, is_late);

        let replica = &mut self.replicas[node];
        replica.thread.write = None;
        replica.copy.apply_until(replica.time(self.now), index);

        if replica.thread.phase == Phase::Beginning {
            replica.thread.phase = Phase::Leading(epoch);
            replica.thread.requested = None;
            self.deliver(node);
            self.send(node, RaftEvent::BecameLeader { epoch });
        } else {
            replica.copy.mark_delivered(index);
            self.send(node, RaftEvent::Committed);
        }
    }

    /// Returns whether `node` believes that it leads, and a majority would acknowledge it now.
    fn reaches_majority(&self, network: &Network, node: usize) -> bool {
        let Replica { term, thread, .. } = &self.replicas[node];
        let followers = (0..self.replicas.len())
            .filter(|peer| self.reaches(network, node, *peer))
            .filter(|peer| self.replicas[*peer].term <= *term)
            .count();

        // The leader counts itself.
        thread.peers.is_some() && followers + 1 >= self.plan.quorum()
    }

    /// Contacts the followers, and steps down if one of them has a higher term.
    fn replicate(&mut self, network: &Network, node: usize) {
        let now = self.now;
        let term = self.replicas[node].term;
        let Some(mut peers) = self.replicas[node].thread.peers else {
            return;
        };

        let mut highest_term = term;
        for (peer, progress) in peers.iter_mut().enumerate().take(self.replicas.len()) {
            if !self.reaches(network, node, peer) {
                continue;
            }
            highest_term = highest_term.max(self.replicas[peer].term);
            if self.replicas[peer].term > term {
                continue;
            }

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
            .filter(|peer| self.reaches(network, node, *peer))
            .filter(|peer| forced || self.view(*peer).leader.is_none())
            .collect();
        self.rng.shuffle(&mut voters);

        // The candidate votes for itself.
        let votes_needed = self.plan.quorum() - 1;
        voters.truncate(votes_needed);
        let has_majority = voters.len() == votes_needed;
        let is_candidate = forced || !leaving;
        if !has_majority || !is_candidate {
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
        if thread.contact.map(|contact| contact.leader) != leader {
            let reacts_at = self.now + self.rng.u64(REACTION_DELAY);
            thread.next_step = thread.next_step.min(reacts_at);
        }

        thread.peers = None;
        thread.forced = false;
        thread.contact = leader.map(|leader| Contact {
            leader,
            at: self.now,
        });
        if leader.is_some() {
            thread.pinned = false;
        }

        // An election starts after 1.25 to 1.5 times `failure_timeout` (Raft mode 6).
        thread.timer = self.now + self.rng.u64(timeout * 5 / 4..timeout * 3 / 2);
    }

    /// Returns the highest-priority follower that may take over (Raft mode 7).
    fn choose_successor(&self, network: &Network, node: usize) -> Option<usize> {
        let thread = &self.replicas[node].thread;
        let timing = self.plan.config.cluster.timing;
        // Only a preemption requires the successor to have been synced for some time.
        let (mut candidates, min_synced_time) = match thread.requested {
            _ if thread.leaving => (0..self.replicas.len(), 0),
            Some(HandoffRequest { target, .. }) => (target..target + 1, 0),
            None if timing.preempt && !thread.pinned => (0..node, timing.preempt_delay.0 * MS),
            None => return None,
        };
        let peers = thread.peers?;

        candidates.find(|&peer| {
            let is_synced = peers[peer].is_some_and(|progress| {
                self.is_recent(progress.acknowledged_at)
                    && self.now >= progress.synced_since + min_synced_time
            });
            is_synced && self.reaches(network, node, peer) && !self.replicas[peer].thread.leaving
        })
    }

    /// Steps down, and asks `successor` to start an election if it is reachable.
    fn transfer(&mut self, network: &Network, node: usize, successor: usize) {
        self.follow(node, None);
        if self.reaches(network, node, successor) {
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
        thread.next_step = self.now + self.rng.u64(WAKE_DELAY);
    }

    fn start(&mut self, node: usize) {
        // In half of the starts, the wall clock has jumped ahead.
        let distance = self.rng.u64(CLOCK_STEP);
        let clock_step = if self.rng.bool() { distance } else { 0 };
        self.replicas[node].copy.restart(clock_step);

        self.follow(node, None);
        let is_new_cluster = self.now == 0;
        if is_new_cluster {
            self.replicas[node].thread.timer = self.rng.u64(FIRST_ELECTION);
        }
        self.wake(node);
    }

    fn pause(&mut self, node: usize) {
        if one_in(&mut self.rng, 3) {
            // Only the node's own thread hangs, so its events pile up.
            self.coverage.hit(Case::NodeBlocked);
        } else {
            self.replicas[node].thread.awake = false;
        }
    }

    fn exit(&mut self, node: usize, crash: Crash) {
        self.replicas[node].thread = Thread::default();

        // Followers stop redirecting to a leader whose connection closes.
        if crash == Crash::Kill {
            for Replica { thread, .. } in &mut self.replicas {
                if thread.contact.is_some_and(|contact| contact.leader == node) {
                    thread.contact = None;
                }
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
        // The leader counts itself.
        let has_majority = count + 1 >= self.plan.quorum();
        let contact = thread.contact.filter(|contact| self.is_recent(contact.at));

        View {
            term: *term,
            leader: if has_majority {
                Some(node)
            } else {
                contact.map(|contact| contact.leader)
            },
            followers,
            pinned: thread.pinned,
        }
    }

    /// Returns whether `peer` can answer `node` within `failure_timeout`.
    fn reaches(&self, network: &Network, node: usize, peer: usize) -> bool {
        self.extra_delay(network, node, peer).is_some()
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

    /// Returns how long a message between `node` and a majority takes, including the disk's usual
    /// latency but not a slow fsync.
    fn delay(&mut self, network: &Network, node: usize) -> Micros {
        let peers = 0..self.replicas.len();
        let extra_delays = peers.filter_map(|peer| self.extra_delay(network, node, peer));
        let slowest = extra_delays.max().unwrap_or(0);

        // The extra delay is that of a round trip, and this message travels one way.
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
