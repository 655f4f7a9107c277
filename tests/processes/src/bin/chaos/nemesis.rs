//! Injects faults in rounds, checks recovery, and records which anomalies each round may cause.

use crate::clients::{CLIENTS, Clients};
use crate::round::{REPLICATION_LAG, Round};
use crate::workload::guest_ids;
use crate::{ClusterMode, Options};
use clap::ValueEnum;
use fairlock::__internal::Block;
use fairlock::{Client, Token};
use fairlock_processes::history::{Attempt, Effect, FaultWindow, Outcome, SECOND, Timestamp, now};
use fairlock_processes::network::{Host, Network};
use fairlock_test_support::{Cluster, field, token};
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
        self.changes_members() || matches!(self, Fault::Survivor | Fault::ClosedPort)
    }

    pub(crate) fn is_partition(self) -> bool {
        matches!(
            self,
            Fault::Partition | Fault::OneWay | Fault::Partial | Fault::Isolate | Fault::ClosedPort
        )
    }
}

/// The node at which a fault is aimed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Target {
    Active,
    /// Any running node, but usually an active one.
    Random,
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
    windows: Vec<FaultWindow>,
    stalls: Arc<Mutex<Vec<(Timestamp, Timestamp)>>>,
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
        Nemesis {
            clients: Clients::start(&cluster.list(), options, |index| prefix(size + index)),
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
            windows: Vec::new(),
            stalls: watch_for_stalls(),
            log: File::create(std::env::temp_dir().join("faults.log")).expect("create file"),
        }
    }

    /// Injects the `first` faults, then random ones until `end`. Fails unless the system recovers.
    pub(crate) fn run(&mut self, first: &[Fault], end: Instant) -> Result<(), String> {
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

        let mut remaining = Vec::new();
        while Instant::now() < end {
            if remaining.is_empty() {
                remaining.clone_from(&self.faults);
                schedule.shuffle(&mut remaining);
            }

            let mut faults = Vec::from_iter(remaining.pop());
            // Each further fault joins the round with a chance of 40%.
            while faults.len() < 3 && schedule.u8(..5) < 2 {
                let fault = self.faults[schedule.usize(..self.faults.len())];
                // Only the first fault of a round meets a healthy cluster.
                if !fault.needs_healthy_cluster() {
                    faults.push(fault);
                }
            }

            self.rng = schedule.fork();
            self.round(&faults, Target::Random)?;
        }

        retry(|| self.clients.stop())?;
        self.check_keys_are_free()?;
        match (0..self.size).find(|index| self.cluster.log(*index).contains("panicked")) {
            Some(index) => Err(format!("panic: see the log of node {index}")),
            None => Ok(()),
        }
    }

    pub(crate) fn history(&self) -> Vec<Attempt> {
        self.clients.history()
    }

    pub(crate) fn injected(&self) -> &BTreeMap<Fault, usize> {
        &self.injected
    }

    pub(crate) fn stalls(&self) -> Vec<(Timestamp, Timestamp)> {
        self.stalls.lock().expect("mutex is not poisoned").clone()
    }

    /// Returns the periods in which priority mode allows anomalies.
    pub(crate) fn windows(&self) -> Vec<FaultWindow> {
        let mut windows = self.windows.clone();
        for (from, to) in self.stalls() {
            // A stall counts as a pause of any node, which a failover may follow.
            let pause = |effect| FaultWindow::new(effect, from - REPLICATION_LAG, to + 4 * SECOND);
            windows.extend([Effect::Outage, Effect::LeftNode(None)].map(pause));
        }
        windows
    }

    /// Injects overlapping faults into a healthy cluster, repairs them and waits for recovery.
    fn round(&mut self, faults: &[Fault], target: Target) -> Result<(), String> {
        self.acquire_canaries();
        sleep(Duration::from_nanos(REPLICATION_LAG));
        self.sleep_up_to(1000);

        self.round = Round::start(faults, &self.active_nodes());
        // The round's windows are recorded even if a step fails, so errors are returned last.
        let result = self.inject_and_repair(faults, target);
        let repaired = now();
        let result = result.and_then(|()| self.converge());
        let converged = now();

        for (from, to) in self.stalls() {
            self.round.stall(from, to);
        }

        let result = result.and_then(|()| self.wait_for_progress());
        self.windows.extend(self.round.finish(repaired, converged));

        result?;
        self.release_canaries();
        self.check_release_after_disconnect()
    }

    fn inject_and_repair(&mut self, faults: &[Fault], target: Target) -> Result<(), String> {
        for fault in faults {
            self.inject(*fault, target)?;
            self.sleep_up_to(if fault.is_partition() { 5000 } else { 2500 });
            self.acquire_canaries();
            self.round.next_step();
        }

        // Each host recovers separately, so links heal in one direction first.
        let spread = [0, 400][self.rng.usize(..2)];
        let mut first_healed = None;
        for host in self.shuffled(0..self.size + CLIENTS) {
            self.log(&format!("repair host {host}"));
            if faults.iter().any(|fault| fault.is_partition()) {
                self.network.heal_node(host);
                if host < self.size {
                    let first_healed = *first_healed.get_or_insert_with(now);
                    if first_healed + SECOND / 2 < now() {
                        self.round.delay_merge();
                    }
                }
            }

            if self.paused.remove(&host) {
                self.cluster.node(host).resume();
            } else if host < self.size && !self.cluster.is_started(host) {
                self.cluster.start_node(host);
            }
            self.sleep_up_to(spread);
        }

        Ok(())
    }

    fn inject(&mut self, fault: Fault, target: Target) -> Result<(), String> {
        // The first node is the target.
        let mut nodes = self.shuffled(0..self.size);
        let mut active = self.active_nodes();
        while target == Target::Active && active.is_empty() {
            self.converge()?;
            active = self.active_nodes();
        }
        let prefer_active = target == Target::Active || self.rng.u8(..3) > 0;
        // Running nodes come first, and among them any preferred active ones.
        nodes.sort_by_key(|node| {
            (
                !self.is_running(*node),
                !(prefer_active && active.contains(node)),
            )
        });

        let target = nodes[0];
        if !self.is_running(target) {
            return Ok(());
        }

        let clients = self.shuffled(self.size..self.size + CLIENTS);
        self.log(&format!("{fault:?}: nodes {nodes:?}, active {active:?}"));
        *self.injected.entry(fault).or_default() += 1;

        match fault {
            Fault::Kill => self.kill(target),
            Fault::Stop => self.stop(target),
            Fault::Pause => {
                self.cluster.node(target).pause();
                self.paused.insert(target);
                self.round.crash(target);
            }
            Fault::PauseClient => {
                let client = clients[0] - self.size;
                self.log(&format!("pause client {client}"));
                self.clients.signal(client, Signal::STOP);
                self.cut_client(client, None);
                self.sleep_up_to(5000);
                self.clients.signal(client, Signal::CONT);
            }
            Fault::Partition | Fault::OneWay => {
                // Each side has a client. The last client reaches both.
                let (minority, rest) = nodes.split_at(self.rng.usize(1..=self.size / 2));
                let mut sides = [
                    [minority, &clients[..1]].concat(),
                    [rest, &clients[1..2]].concat(),
                ];
                self.rng.shuffle(&mut sides);
                self.block(&sides[0], &sides[1]);
                if fault == Fault::Partition {
                    self.block(&sides[1], &sides[0]);
                }
            }
            Fault::Partial => {
                // The target keeps a link to one peer, unless it has only one.
                let cut = self.rng.usize(1..=(self.size - 2).max(1));
                let mut others = nodes[1..=cut].to_vec();
                others.extend(&clients[..self.rng.usize(..CLIENTS)]);
                self.block(&[target], &others);
                self.block(&others, &[target]);
            }
            Fault::Isolate => {
                let mut others = nodes[1..].to_vec();
                if self.rng.bool() {
                    others.extend(clients);
                }
                self.block(&others, &[target]);
                self.block(&[target], &others);
            }
            Fault::ClosedPort => {
                let others = nodes[1..].iter().chain(&clients).copied();
                self.network.close_port(target, others.map(Host::Node));
                for client in clients {
                    self.cut_client(client - self.size, Some(target));
                }
                self.wait_for_progress()?;
            }
            Fault::Restart => self.restart(&nodes),
            Fault::Survivor => {
                let survivors = match self.mode {
                    ClusterMode::Priority => 1,
                    ClusterMode::Raft => self.size / 2 + 1,
                };
                for node in &nodes[..self.size - survivors] {
                    self.kill(*node);
                }
                self.wait_for_progress()?;
            }
            Fault::Membership => {
                retry(|| self.change_member("remove", target))?;
                self.removed = Some(target);
                if self.rng.bool() {
                    self.replace_disk(target);
                }
                self.start_adding(target);
            }
            Fault::LostDisk => {
                self.replace_disk(target);
                self.removed = Some(target);
                self.start_adding(target);
            }
        }

        Ok(())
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
        let graceful = self.rng.u8(..3) == 0;
        let spread = [0, 1000][self.rng.usize(..2)];
        for node in nodes {
            if self.cluster.is_started(*node) {
                if graceful {
                    self.stop(*node);
                } else {
                    self.kill(*node);
                }
            }
            self.sleep_up_to(spread);
        }

        for (position, node) in self.shuffled(0..self.size).into_iter().enumerate() {
            self.log(&format!("start node {node}"));
            self.cluster.start_node(node);
            // The first node may lack grants, so it has to wait for its peers (Clustering 3).
            self.sleep_up_to(if position == 0 { 5 * spread } else { spread });
        }
    }

    fn replace_disk(&mut self, node: usize) {
        self.kill(node);
        std::fs::remove_dir_all(self.cluster.data_dir(node)).expect("remove the data directory");
        self.cluster.start_node(node);
    }

    /// Sometimes adds a node before the repair, so that later faults find the change in progress.
    fn start_adding(&mut self, node: usize) {
        if self.rng.bool() {
            // `converge` repeats the request.
            let _ = self.change_member("add", node);
        }
    }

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

    /// Waits until one node is active and all others are its synced standbys.
    fn converge(&mut self) -> Result<(), String> {
        if let Some(node) = self.removed.take() {
            retry(|| self.change_member("add", node))?;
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

        let standbys = field(active, "standbys");
        let follows = |status: &&String| {
            field(status, "role") == "standby" && field(status, "active") == field(active, "node")
        };
        standbys != "-"
            && standbys.split(',').count() == self.size - 1
            && statuses.iter().filter(follows).count() == self.size - 1
            && (self.mode == ClusterMode::Priority
                || field(active, "voters") == self.size.to_string())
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
            let mut attempt = Attempt::start(CLIENTS as u64, &key, Some(0));
            let reply = self.request(node, &format!("A {key} 600 0"));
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
        retry(|| self.disconnect_holder().ok_or_else(inconclusive))?
    }

    /// Disconnects the holder of a long lease. A waiter must get the lock after the delay.
    /// Returns `None` if the attempt proves nothing.
    fn disconnect_holder(&self) -> Option<Result<(), String>> {
        const DELAY: Duration = Duration::from_millis(200);

        let node = *self.active_nodes().first()?;
        let term = || Some(field(&self.request(node, "S")?, "term").to_owned());
        let term_before = term()?;

        let key = format!("disconnected-{}", now());
        let id = now();
        let delay = DELAY.as_secs_f64();
        let lines = format!("H 1 id={id:032x}\nA {key} 600 0 release_after_disconnect={delay}");

        // Each exchange closes its connection.
        let start = Instant::now();
        let held = self.exchange(node, &lines, RECOVERY_TIMEOUT);
        let disconnected_after = start.elapsed();
        let next = self.exchange(node, &format!("A {key} 1 5"), RECOVERY_TIMEOUT);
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
            return Some(Err(format!("early release: {key} after {elapsed:?}")));
        }

        // After a preemption in between, the lease applies.
        if term()? != term_before {
            return None;
        }

        if next == format!("T {key}") {
            return Some(Err(format!(
                "stuck key: {key} outlived its disconnected holder"
            )));
        }

        // A slow first grant would hide an early release.
        (is_granted && disconnected_after < DELAY / 2).then_some(Ok(()))
    }

    /// Acquires every key in the history, after any unused grant has expired.
    fn check_keys_are_free(&self) -> Result<(), String> {
        let client = Client::new(self.cluster.servers()).expect("valid addresses");
        let keys: BTreeSet<String> = self
            .history()
            .into_iter()
            .map(|attempt| attempt.key)
            .collect();
        keys.iter().try_for_each(|key| {
            retry(|| match client.try_acquire(key).block() {
                Ok(Some(_)) => Ok(()),
                _ => Err(format!(
                    "stuck key: {key}: {:?}",
                    client.inspect(key).block()
                )),
            })
        })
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
fn watch_for_stalls() -> Arc<Mutex<Vec<(Timestamp, Timestamp)>>> {
    let stalls = Arc::new(Mutex::new(Vec::new()));
    let recorded = stalls.clone();

    std::thread::spawn(move || {
        let mut last = now();
        loop {
            sleep(POLL_INTERVAL);
            let from = std::mem::replace(&mut last, now());
            if last - from > REPLICATION_LAG {
                recorded
                    .lock()
                    .expect("mutex is not poisoned")
                    .push((from, last));
            }
        }
    });
    stalls
}
