//! Injects faults in rounds, checks recovery, and records which anomalies each round may cause.

use crate::clients::{CLIENTS, Clients, create_file};
use crate::round::{REPLICATION_LAG, Round};
use crate::workload::{CANARY_ID, guest_ids};
use crate::{ClusterMode, Options};
use clap::ValueEnum;
use fairlock::__internal::Block;
use fairlock::{Client, Token};
use fairlock_processes::history::{Attempt, Effect, FaultWindow, Outcome, SECOND, Timestamp, now};
use fairlock_processes::network::{Host, Network};
use fairlock_test_support::{Cluster, field, relays, token};
use fastrand::Rng;
use rustix::process::Signal;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

/// How long each step of a recovery may take. This is a margin for loaded machines: the
/// specification allows 10 s (Clustering 20).
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a node may take to accept a connection or to reply before it counts as unavailable.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The lease of a lock that must not expire. It outlasts any round.
const LONG_LEASE_SECONDS: u32 = 600;

/// The most faults that overlap in one round.
const MAX_FAULTS_PER_ROUND: usize = 3;

// Upper bounds for random sleeps. The exact values are arbitrary. They let a fault end before or
// after the nodes' failure timeout (1 s) and the workers' short lease (2 s).

/// The time before a round's first fault.
const MAX_IDLE_MS: u64 = 1000;
/// The time from a partition to the next fault or the repair.
const MAX_PARTITION_MS: u64 = 5000;
/// The time from any other fault to the next one or the repair.
const MAX_FAULT_MS: u64 = 2500;
/// The pause of a client.
const MAX_CLIENT_PAUSE_MS: u64 = 5000;
/// The time between the repairs of two hosts.
const MAX_REPAIR_GAP_MS: u64 = 400;
/// The time between two nodes in a restart of the cluster.
const MAX_RESTART_GAP_MS: u64 = 1000;

/// Nodes that reconnect further apart than this may merge late. It is half of the failure timeout,
/// for which the active node defers requests while it awaits a merge (Clustering 17).
const MAX_PROMPT_HEAL: u64 = SECOND / 2;
/// A longer gap between two polls is a stall. After a pause of this length, which is half of the
/// failure timeout, an active node checks whether it has been replaced (Clustering 15).
const MIN_STALL: u64 = SECOND / 2;
/// How long the window of a stall lasts after it: a margin of four failure timeouts.
const AFTER_STALL: u64 = 4 * SECOND;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Fault {
    /// Kill a node
    Kill,
    /// Stop a node gracefully
    Stop,
    /// Pause a node
    Pause,
    /// Pause a client
    PauseClient,
    /// Split the nodes and clients into two sides
    Partition,
    /// Drop packets from one side to the other
    OneWay,
    /// Cut random links
    Partial,
    /// Cut a node off from its peers, and from all clients or none
    Isolate,
    /// Cut one client off from one node, so that a standby must relay it if that node is active
    CutClient,
    /// Drop the packets for a node's port, but let it dial its peers (Raft mode)
    ClosedPort,
    /// Kill or stop all nodes, and start them in random order
    Restart,
    /// Kill all nodes but one, or all but a majority in Raft mode
    Survivor,
    /// Remove a member and add it again (Raft mode)
    Membership,
    /// Restart a node without its data, and add it again (Raft mode)
    LostDisk,
}

impl Fault {
    pub(crate) fn changes_members(self) -> bool {
        matches!(self, Fault::Membership | Fault::LostDisk)
    }

    pub(crate) fn needs_raft(self) -> bool {
        self.changes_members() || self == Fault::ClosedPort
    }

    /// Returns whether injecting this fault includes waiting for the cluster to serve again, or to
    /// change its members. An earlier fault could prevent both.
    fn needs_healthy_cluster(self) -> bool {
        self.changes_members()
            || matches!(self, Fault::Survivor | Fault::CutClient | Fault::ClosedPort)
    }

    pub(crate) fn is_partition(self) -> bool {
        matches!(
            self,
            Fault::Partition | Fault::OneWay | Fault::Partial | Fault::Isolate | Fault::ClosedPort
        )
    }

    fn drops_packets(self) -> bool {
        self.is_partition() || self == Fault::CutClient
    }
}

/// The node at which a fault is aimed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Target {
    Active,
    /// Any running node, but usually an active one.
    Random,
}

/// The result of a conclusive check.
enum Verdict {
    Passed,
    Failed(String),
}

/// A period in which the machine did not schedule this process.
#[derive(Clone, Copy)]
pub(crate) struct Stall {
    from: Timestamp,
    to: Timestamp,
}

/// Runs the cluster and its clients, and injects the faults.
///
/// The network's first `size` hosts are the nodes, and the rest are the client processes.
pub(crate) struct Nemesis {
    clients: Clients,
    cluster: Cluster,
    network: Network,
    mode: ClusterMode,
    /// The number of nodes.
    size: usize,
    /// The number of clients in other languages.
    guests: usize,
    /// The faults from which the random rounds choose.
    faults: Vec<Fault>,
    rng: Rng,
    paused: BTreeSet<usize>,
    /// A node that has to be added to the Raft cluster again.
    removed: Option<usize>,
    round: Round,
    /// Locks that are held until the end of the round. See [`Nemesis::acquire_canaries`].
    canaries: Vec<Attempt>,
    /// How often each fault has been injected.
    injected: BTreeMap<Fault, usize>,
    /// The most connections that the nodes were seen to relay at once, summed over the rounds.
    relays: u64,
    windows: Vec<FaultWindow>,
    stalls: Arc<Mutex<Vec<Stall>>>,
    log: File,
}

impl Nemesis {
    pub(crate) fn start(options: &Options) -> Nemesis {
        let size = usize::from(options.nodes);
        let is_raft = options.mode == ClusterMode::Raft;

        let mut faults = Fault::value_variants().to_vec();
        faults.retain(|fault| options.faults.is_empty() || options.faults.contains(fault));
        faults.retain(|fault| is_raft || !fault.needs_raft());
        assert!(!faults.is_empty(), "{:?} need Raft mode", options.faults);

        let network = Network::create(size + CLIENTS).expect("create the network");
        // 30 s is the server's default, which `Cluster` would otherwise shorten.
        let mut arguments = vec!["--insecure", "--discovery-timeout=30"];
        if is_raft {
            arguments.push("--cluster-mode=raft");
        }
        let cluster = Cluster::at(
            network.addresses()[..size].to_vec(),
            &arguments,
            network.prefix(),
        );

        let prefix = network.prefix();
        let clients = Clients::start(&cluster.list(), options, |index| prefix(size + index));

        Nemesis {
            clients,
            cluster,
            network,
            mode: options.mode,
            size,
            guests: options.guests.len(),
            faults,
            rng: Rng::with_seed(options.seed),
            paused: BTreeSet::new(),
            removed: None,
            round: Round::default(),
            canaries: Vec::new(),
            injected: BTreeMap::new(),
            relays: 0,
            windows: Vec::new(),
            stalls: watch_for_stalls(),
            log: create_file("faults.log"),
        }
    }

    /// Injects the `first` faults, then random ones until `end`. Fails unless the system recovers.
    pub(crate) fn run(&mut self, first: &[Fault], end: Instant) -> Result<(), String> {
        // The clients are already running, so the startup counts as an outage, even if it fails.
        for index in 0..self.size {
            self.cluster.start_node(index);
        }
        let started = self.converge().and_then(|()| self.wait_for_progress());
        self.windows
            .push(FaultWindow::new(Effect::Outage, 0, now()));
        started?;

        // A separate generator keeps the sequence of faults independent of the cluster's behaviour.
        let mut schedule = self.rng.fork();
        for fault in first {
            self.round(&[*fault], Target::Active)?;
        }

        // The rounds take their first faults from a shuffled list, so every kind gets its turn.
        let mut remaining = Vec::new();
        while Instant::now() < end {
            if remaining.is_empty() {
                remaining.clone_from(&self.faults);
                schedule.shuffle(&mut remaining);
            }
            let first_fault = remaining.pop().expect("at least one kind of fault");
            let faults = self.choose_faults(first_fault, &mut schedule);

            self.rng = schedule.fork();
            self.round(&faults, Target::Random)?;
        }

        // Once the clients have finished, no key may stay held, and no node may have panicked.
        self.clients.stop();
        retry(|| self.clients.check_exited())?;
        self.check_keys_are_free()?;
        match (0..self.size).find(|index| self.cluster.log(*index).contains("panicked")) {
            Some(index) => Err(format!("panic: see the log of node {index}")),
            None => Ok(()),
        }
    }

    /// Returns the faults of a round that starts with `first`.
    fn choose_faults(&self, first: Fault, schedule: &mut Rng) -> Vec<Fault> {
        let mut faults = vec![first];
        while faults.len() < MAX_FAULTS_PER_ROUND {
            // Each further fault joins the round with a chance of two in five.
            let adds_fault = schedule.u8(..5) < 2;
            if !adds_fault {
                break;
            }

            // Only the first fault of a round meets a healthy cluster.
            let fault = self.faults[schedule.usize(..self.faults.len())];
            if !fault.needs_healthy_cluster() {
                faults.push(fault);
            }
        }
        faults
    }

    pub(crate) fn history(&self) -> Vec<Attempt> {
        self.clients.history()
    }

    pub(crate) fn injected(&self) -> &BTreeMap<Fault, usize> {
        &self.injected
    }

    pub(crate) fn relays(&self) -> u64 {
        self.relays
    }

    pub(crate) fn stalls(&self) -> Vec<Stall> {
        self.stalls.lock().expect("mutex is not poisoned").clone()
    }

    /// Returns the periods in which priority mode allows anomalies.
    pub(crate) fn windows(&self) -> Vec<FaultWindow> {
        let mut windows = self.windows.clone();
        for stall in self.stalls() {
            // A stall counts as a pause of any node, which a failover may follow.
            let from = stall.from - REPLICATION_LAG;
            let to = stall.to + AFTER_STALL;
            windows.push(FaultWindow::new(Effect::Outage, from, to));
            windows.push(FaultWindow::new(Effect::LeftNode(None), from, to));
        }
        windows
    }

    /// Injects overlapping faults into a healthy cluster, repairs them and waits for recovery.
    fn round(&mut self, faults: &[Fault], target: Target) -> Result<(), String> {
        // Let these canaries reach the standbys, so that replication lag cannot excuse their loss.
        self.acquire_canaries();
        sleep(Duration::from_nanos(REPLICATION_LAG));
        self.sleep_up_to(MAX_IDLE_MS);

        let active = self.active_nodes();
        self.round = Round::start(faults, &active);

        // The round's windows are recorded even if a step fails, so errors are returned last.
        let result = self.inject_and_repair(faults, target);
        let repaired = now();
        let result = result.and_then(|()| self.converge());
        let converged = now();

        for stall in self.stalls() {
            self.round.stall(stall.from, stall.to);
        }

        let result = result.and_then(|()| self.wait_for_progress());
        self.windows.extend(self.round.finish(repaired, converged));

        result?;
        self.release_canaries();
        self.check_release_after_disconnect()
    }

    fn inject_and_repair(&mut self, faults: &[Fault], target: Target) -> Result<(), String> {
        let mut most_relays = 0;
        for fault in faults {
            self.inject(*fault, target)?;
            let max_ms = if fault.drops_packets() {
                MAX_PARTITION_MS
            } else {
                MAX_FAULT_MS
            };
            self.sleep_up_to(max_ms);
            most_relays = most_relays.max(self.count_relays());
            self.acquire_canaries();
            self.round.next_step();
        }
        self.relays += most_relays;

        self.repair(faults);
        Ok(())
    }

    /// Repairs one host after another, so links heal in one direction first.
    fn repair(&mut self, faults: &[Fault]) {
        let has_partition = faults.iter().any(|fault| fault.is_partition());
        let drops_packets = faults.iter().any(|fault| fault.drops_packets());
        let max_gap_ms = self.zero_or(MAX_REPAIR_GAP_MS);
        let mut first_node_healed: Option<Timestamp> = None;

        for host in self.shuffled(0..self.size + CLIENTS) {
            self.log(&format!("repair host {host}"));
            let is_node = host < self.size;

            if drops_packets {
                self.network.heal_node(host);
            }
            if has_partition && is_node {
                match first_node_healed {
                    None => first_node_healed = Some(now()),
                    Some(first) if now() - first > MAX_PROMPT_HEAL => self.round.delay_merge(),
                    Some(_) => {}
                }
            }

            if self.paused.contains(&host) {
                self.paused.remove(&host);
                self.cluster.node(host).resume();
            } else if is_node && !self.cluster.is_started(host) {
                self.cluster.start_node(host);
            }
            self.sleep_up_to(max_gap_ms);
        }
    }

    /// Injects one fault, unless no node is running.
    fn inject(&mut self, fault: Fault, target: Target) -> Result<(), String> {
        let mut nodes = self.shuffled(0..self.size);
        let mut active = self.active_nodes();
        while target == Target::Active && active.is_empty() {
            self.converge()?;
            active = self.active_nodes();
        }

        // Move the victim to the front: running nodes come first, and among them preferred ones.
        let prefers_active = match target {
            Target::Active => true,
            // Two times in three.
            Target::Random => self.rng.u8(..3) > 0,
        };
        nodes.sort_by_key(|node| {
            let is_preferred = prefers_active && active.contains(node);
            (!self.is_running(*node), !is_preferred)
        });
        let victim = nodes[0];
        let peers = &nodes[1..];
        if !self.is_running(victim) {
            return Ok(());
        }

        let client_hosts = self.shuffled(self.size..self.size + CLIENTS);
        self.log(&format!("{fault:?}: nodes {nodes:?}, active {active:?}"));
        *self.injected.entry(fault).or_default() += 1;

        match fault {
            Fault::Kill => self.kill(victim),
            Fault::Stop => self.stop(victim),
            Fault::Pause => self.pause(victim),
            Fault::PauseClient => self.pause_client(client_hosts[0] - self.size),
            Fault::Partition => {
                let [one, other] = self.choose_sides(&nodes, &client_hosts);
                self.block(&one, &other);
                self.block(&other, &one);
            }
            Fault::OneWay => {
                let [from, to] = self.choose_sides(&nodes, &client_hosts);
                self.block(&from, &to);
            }
            Fault::Partial => self.cut_links(victim, peers, &client_hosts),
            Fault::Isolate => self.isolate(victim, peers, &client_hosts),
            Fault::CutClient => {
                self.block(&[victim], &client_hosts[..1]);
                self.block(&client_hosts[..1], &[victim]);
                self.wait_for_progress()?;
            }
            Fault::ClosedPort => {
                self.close_port(victim, peers, &client_hosts);
                self.wait_for_progress()?;
            }
            Fault::Restart => self.restart(&nodes),
            Fault::Survivor => {
                self.kill_all_but_survivors(&nodes);
                self.wait_for_progress()?;
            }
            Fault::Membership => {
                retry(|| self.change_member("remove", victim))?;
                let loses_disk = self.rng.bool();
                if loses_disk {
                    self.replace_disk(victim);
                }
                self.schedule_adding(victim);
            }
            Fault::LostDisk => {
                self.replace_disk(victim);
                self.schedule_adding(victim);
            }
        }

        Ok(())
    }

    fn pause(&mut self, node: usize) {
        self.cluster.node(node).pause();
        self.paused.insert(node);
        self.round.crash(node);
    }

    /// Pauses a client with its guests. Unlike a paused node, it resumes before the next fault.
    fn pause_client(&mut self, client: usize) {
        self.log(&format!("pause client {client}"));
        self.clients.signal(client, Signal::STOP);
        self.cut_client(client, None);

        self.sleep_up_to(MAX_CLIENT_PAUSE_MS);
        self.clients.signal(client, Signal::CONT);
    }

    /// Returns the hosts of two sides, in random order. The first node is on the side that has at
    /// most half of the nodes. Each side has a client, and the last client reaches both.
    fn choose_sides(&mut self, nodes: &[usize], client_hosts: &[usize]) -> [Vec<usize>; 2] {
        let minority_size = self.rng.usize(1..=self.size / 2);
        let (minority, rest) = nodes.split_at(minority_size);

        let mut sides = [
            [minority, &client_hosts[..1]].concat(),
            [rest, &client_hosts[1..2]].concat(),
        ];
        self.rng.shuffle(&mut sides);
        sides
    }

    /// Cuts a node off from some of its peers and clients. It keeps a link to one client, and to
    /// one peer unless it has only one.
    fn cut_links(&mut self, node: usize, peers: &[usize], client_hosts: &[usize]) {
        let max_cut_peers = (peers.len() - 1).max(1);
        let cut_peers = self.rng.usize(1..=max_cut_peers);
        let cut_clients = self.rng.usize(..CLIENTS);

        let others = [&peers[..cut_peers], &client_hosts[..cut_clients]].concat();
        self.block(&[node], &others);
        self.block(&others, &[node]);
    }

    fn isolate(&mut self, node: usize, peers: &[usize], client_hosts: &[usize]) {
        let mut others = peers.to_vec();
        let cuts_clients = self.rng.bool();
        if cuts_clients {
            others.extend_from_slice(client_hosts);
        }

        self.block(&others, &[node]);
        self.block(&[node], &others);
    }

    fn close_port(&mut self, node: usize, peers: &[usize], client_hosts: &[usize]) {
        // To the network, every host with its own namespace is a `Host::Node`, even a client.
        let sources = peers.iter().chain(client_hosts).copied();
        self.network.close_port(node, sources.map(Host::Node));

        for host in client_hosts {
            self.cut_client(host - self.size, Some(node));
        }
    }

    /// Kills the first of `nodes`, and leaves just enough of them to serve.
    fn kill_all_but_survivors(&mut self, nodes: &[usize]) {
        let survivors = match self.mode {
            ClusterMode::Priority => 1,
            ClusterMode::Raft => self.size / 2 + 1,
        };
        for node in &nodes[..self.size - survivors] {
            self.kill(*node);
        }
    }

    /// Drops the packets from some hosts to others, and records which clients that cuts off.
    fn block(&mut self, from: &[usize], to: &[usize]) {
        self.log(&format!("block hosts {from:?} to {to:?}"));
        self.network.block_all(from, to);
        for &source in from {
            for &destination in to {
                // The nodes have the lower host numbers.
                let node = source.min(destination);
                let client = source.max(destination);
                if node < self.size && client >= self.size {
                    self.cut_client(client - self.size, Some(node));
                } else if client < self.size {
                    self.round.cut_relays(source, destination);
                }
            }
        }
    }

    /// Records that a client process, with its guests, cannot reach a node, or any if `None`.
    fn cut_client(&mut self, client: usize, node: Option<usize>) {
        for id in guest_ids(client, self.guests).chain([client as u64]) {
            self.round.cut(Some(id), node);
        }
    }

    /// Stops a node gracefully. A paused node cannot handle the signal, so it is killed.
    fn stop(&mut self, node: usize) {
        if self.paused.contains(&node) {
            self.kill(node);
            return;
        }

        self.log(&format!("stop node {node}"));
        self.cluster.stop(node);
        self.round.cut(None, Some(node));
    }

    fn kill(&mut self, node: usize) {
        self.paused.remove(&node);
        self.log(&format!("kill node {node}"));
        self.cluster.kill(node);
        self.round.crash(node);
    }

    fn restart(&mut self, nodes: &[usize]) {
        /// The first node to start may lack grants, so it has to wait for its peers (Clustering 3).
        /// A longer gap after it gives it more time to serve too early.
        const FIRST_GAP_FACTOR: u64 = 5;

        // One restart in three is graceful.
        let graceful = self.rng.u8(..3) == 0;
        let max_gap_ms = self.zero_or(MAX_RESTART_GAP_MS);

        for node in nodes {
            if self.cluster.is_started(*node) {
                if graceful {
                    self.stop(*node);
                } else {
                    self.kill(*node);
                }
            }
            self.sleep_up_to(max_gap_ms);
        }

        for (position, node) in self.shuffled(0..self.size).into_iter().enumerate() {
            self.log(&format!("start node {node}"));
            self.cluster.start_node(node);
            let factor = if position == 0 { FIRST_GAP_FACTOR } else { 1 };
            self.sleep_up_to(factor * max_gap_ms);
        }
    }

    fn replace_disk(&mut self, node: usize) {
        self.kill(node);
        std::fs::remove_dir_all(self.cluster.data_dir(node)).expect("remove the data directory");
        self.cluster.start_node(node);
    }

    /// Has [`Self::converge`] add a node to the Raft cluster again. Half of the time, also sends
    /// that request now, so that later faults find the change in progress.
    fn schedule_adding(&mut self, node: usize) {
        self.removed = Some(node);

        let starts_now = self.rng.bool();
        if starts_now {
            // A failure is harmless, because `converge` repeats the request.
            let _ = self.change_member("add", node);
        }
    }

    /// Asks the leader to `add` or `remove` a node.
    fn change_member(&self, verb: &str, node: usize) -> Result<(), String> {
        let line = format!("G {verb} {}", self.cluster.address(node));
        let reply = self
            .active_nodes()
            .first()
            .and_then(|leader| self.request(*leader, &line));
        self.log(&format!("{line}: {reply:?}"));

        match reply {
            // An earlier removal may have succeeded without a reply.
            Some(reply) if reply.starts_with("g ") || reply.contains("not a member") => Ok(()),
            _ => Err(format!("membership change failed: {line}: {reply:?}")),
        }
    }

    /// Adds any removed node again, and waits until one node is active and all others are its
    /// synced standbys.
    fn converge(&mut self) -> Result<(), String> {
        if let Some(node) = self.removed {
            retry(|| self.change_member("add", node))?;
            self.removed = None;
        }

        retry(|| {
            let statuses: Vec<String> = (0..self.size)
                .filter_map(|node| self.request(node, "S"))
                .collect();
            if statuses
                .iter()
                .any(|status| self.leads_all(status, &statuses))
            {
                Ok(())
            } else {
                Err(format!("no convergence: {statuses:#?}"))
            }
        })?;

        self.log("converged");
        Ok(())
    }

    /// Returns whether the node with the status `active` has all other nodes as synced standbys.
    fn leads_all(&self, active: &str, statuses: &[String]) -> bool {
        if field(active, "role") != "active" {
            return false;
        }

        // The active node lists its synced standbys, or `-` if it has none.
        let synced = match field(active, "standbys") {
            "-" => 0,
            list => list.split(',').count(),
        };
        let follows = |status: &&String| {
            field(status, "role") == "standby" && field(status, "active") == field(active, "node")
        };
        let followers = statuses.iter().filter(follows).count();

        let peers = self.size - 1;
        if synced != peers || followers != peers {
            return false;
        }

        // A node that was added again must also have become a voter.
        self.mode == ClusterMode::Priority || field(active, "voters") == self.size.to_string()
    }

    /// Waits until every worker with short holds has completed a new round.
    fn wait_for_progress(&self) -> Result<(), String> {
        let since = now();
        retry(|| self.clients.check_progress(since))?;
        self.log("all workers made progress");
        Ok(())
    }

    /// Acquires a new key on every active node. These locks are not renewed or verified before the
    /// cluster has converged, so a split brain does not excuse their loss.
    fn acquire_canaries(&mut self) {
        for node in self.active_nodes() {
            let key = format!("canary-{}", now());

            // A wait of 0 has no limit, both in the history and in the request.
            let mut attempt = Attempt::start(CANARY_ID, &key, Some(0));
            let reply = self.request(node, &format!("A {key} {LONG_LEASE_SECONDS} 0"));

            // A node that is affected by a fault may grant nothing.
            if let Some(reply) = reply.filter(|reply| reply.starts_with("A ")) {
                attempt.complete(Outcome::Granted(token(&reply)));
                self.canaries.push(attempt);
            }
        }
    }

    /// Releases the canaries and adds them to the history, in which a stale release is a loss.
    fn release_canaries(&mut self) {
        let client = Client::new(self.cluster.servers()).expect("valid addresses");
        for mut attempt in self.canaries.drain(..) {
            let token = attempt.token().and_then(Token::new).expect("a grant");
            let release = client.release(&attempt.key, token);
            attempt.release_with(|| release.block());
            self.clients.record(attempt);
        }
    }

    /// Repeats [`Self::disconnect_holder`] until it is conclusive.
    fn check_release_after_disconnect(&self) -> Result<(), String> {
        let inconclusive = || "inconclusive: see the disconnected holders in faults.log".to_owned();
        let verdict = retry(|| self.disconnect_holder().ok_or_else(inconclusive))?;

        match verdict {
            Verdict::Passed => Ok(()),
            Verdict::Failed(violation) => Err(violation),
        }
    }

    /// Disconnects the holder of a long lease. A waiter must get the lock after the delay.
    /// Returns `None` if the attempt proves nothing.
    fn disconnect_holder(&self) -> Option<Verdict> {
        /// The holder's `release_after_disconnect`.
        const DELAY: Duration = Duration::from_millis(200);
        /// The waiter's wait, which is a margin: far above the delay, and far below the lease.
        const WAIT_SECONDS: u32 = 5;
        /// The waiter's lease. Nobody releases its lock.
        const SHORT_LEASE_SECONDS: u32 = 1;

        let node = *self.active_nodes().first()?;
        let term_before = self.term(node)?;

        // The clock makes the key and the holder's client ID unique.
        let key = format!("disconnected-{}", now());
        let hello = format!("H 1 id={:032x}", now());
        let delay = DELAY.as_secs_f64();
        let holder_lines =
            format!("{hello}\nA {key} {LONG_LEASE_SECONDS} 0 release_after_disconnect={delay}");
        let waiter_line = format!("A {key} {SHORT_LEASE_SECONDS} {WAIT_SECONDS}");

        // Each exchange closes its connection, so the holder disconnects right after its grant.
        let start = Instant::now();
        let held = self.exchange(node, &holder_lines, RECOVERY_TIMEOUT);
        let disconnected_after = start.elapsed();
        let next = self.exchange(node, &waiter_line, RECOVERY_TIMEOUT);
        let elapsed = start.elapsed();
        self.log(&format!(
            "holder {held:?} after {disconnected_after:?}, then {next:?} after {elapsed:?}"
        ));

        let held = held?;
        let next = next?;
        if !held.starts_with("A ") {
            return None;
        }

        let is_granted = next.starts_with("A ");
        if is_granted && elapsed < DELAY {
            let violation = format!("early release: {key} after {elapsed:?}");
            return Some(Verdict::Failed(violation));
        }

        // After a preemption in between, the lease applies.
        if self.term(node)? != term_before {
            return None;
        }

        // The waiter has sent no hello, so its timeout has no further fields.
        let has_timed_out = next == format!("T {key}");
        if has_timed_out {
            let violation = format!("stuck key: {key} outlived its disconnected holder");
            return Some(Verdict::Failed(violation));
        }

        // A slow first grant would hide an early release.
        (is_granted && disconnected_after < DELAY / 2).then_some(Verdict::Passed)
    }

    /// Returns a node's term, if the node replies.
    fn term(&self, node: usize) -> Option<String> {
        let status = self.request(node, "S")?;
        Some(field(&status, "term").to_owned())
    }

    /// Acquires every key in the history, after any unused grant has expired.
    fn check_keys_are_free(&self) -> Result<(), String> {
        let client = Client::new(self.cluster.servers()).expect("valid addresses");
        let keys: BTreeSet<String> = self
            .history()
            .into_iter()
            .map(|attempt| attempt.key)
            .collect();

        for key in &keys {
            retry(|| match client.try_acquire(key).block() {
                Ok(Some(_)) => Ok(()),
                _ => {
                    let state = client.inspect(key).block();
                    Err(format!("stuck key: {key}: {state:?}"))
                }
            })?;
        }
        Ok(())
    }

    fn is_running(&self, node: usize) -> bool {
        self.cluster.is_started(node) && !self.paused.contains(&node)
    }

    fn active_nodes(&self) -> Vec<usize> {
        let is_active = |status: String| field(&status, "role") == "active";
        (0..self.size)
            .filter(|node| {
                self.is_running(*node) && self.request(*node, "S").is_some_and(is_active)
            })
            .collect()
    }

    /// Returns the number of connections that the running nodes relay.
    fn count_relays(&self) -> u64 {
        let running = (0..self.size).filter(|node| self.is_running(*node));
        let statuses = running.filter_map(|node| self.request(node, "S"));
        let count = statuses.map(|status| relays(&status)).sum();

        self.log(&format!("relayed connections: {count}"));
        count
    }

    /// Returns the first line of a node's reply, if any. Partitions do not affect this process.
    fn request(&self, node: usize, line: &str) -> Option<String> {
        self.exchange(node, line, REQUEST_TIMEOUT)
    }

    /// Like [`Self::request`], but returns the reply to the last of several lines.
    fn exchange(&self, node: usize, lines: &str, timeout: Duration) -> Option<String> {
        let mut socket =
            TcpStream::connect_timeout(&self.cluster.address(node), REQUEST_TIMEOUT).ok()?;
        socket.set_read_timeout(Some(timeout)).ok()?;
        socket.write_all(format!("{lines}\n").as_bytes()).ok()?;

        let mut replies = BufReader::new(socket).lines();
        replies.nth(lines.lines().count() - 1)?.ok()
    }

    fn shuffled(&mut self, hosts: std::ops::Range<usize>) -> Vec<usize> {
        let mut hosts: Vec<usize> = hosts.collect();
        self.rng.shuffle(&mut hosts);
        hosts
    }

    /// Returns 0 or `max_gap_ms` with equal chances, so that steps are back to back or spread out.
    fn zero_or(&mut self, max_gap_ms: u64) -> u64 {
        let choices = [0, max_gap_ms];
        choices[self.rng.usize(..choices.len())]
    }

    fn sleep_up_to(&mut self, milliseconds: u64) {
        sleep(Duration::from_millis(self.rng.u64(..=milliseconds)));
    }

    /// Logs an event with both the history's clock and the time of day, which the nodes log.
    fn log(&self, event: &str) {
        let time = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let hour = time.as_secs() / 3600 % 24;
        let minute = time.as_secs() / 60 % 60;
        let second = time.as_secs() % 60;
        let millis = time.subsec_millis();

        let time = format!("{hour:02}:{minute:02}:{second:02}.{millis:03}");
        writeln!(&self.log, "{} {time} {event}", now()).expect("write the log");
    }
}

/// Repeats `step` until it succeeds, for at most [`RECOVERY_TIMEOUT`].
fn retry<T>(mut step: impl FnMut() -> Result<T, String>) -> Result<T, String> {
    let started = Instant::now();
    loop {
        match step() {
            Err(_) if started.elapsed() < RECOVERY_TIMEOUT => sleep(POLL_INTERVAL),
            result => return result,
        }
    }
}

/// Records the periods in which the machine did not schedule a thread.
fn watch_for_stalls() -> Arc<Mutex<Vec<Stall>>> {
    let stalls = Arc::new(Mutex::new(Vec::new()));
    let recorded = stalls.clone();

    std::thread::spawn(move || {
        let mut from = now();
        loop {
            sleep(POLL_INTERVAL);
            let to = now();
            if to - from > MIN_STALL {
                let mut recorded = recorded.lock().expect("mutex is not poisoned");
                recorded.push(Stall { from, to });
            }
            from = to;
        }
    });
    stalls
}
