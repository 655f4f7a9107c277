//! The random fault schedule. It looks at the nodes only to aim its faults.
//!
//! Many faults are chosen by a `match` on a random roll. The width of an arm's range is its weight.
//! If its fault does not apply, for example because no node is stopped, a later arm gets the roll.
//!
//! The weights, and the ranges of random waits, are empirical. They only shape the schedule, and
//! `coverage.rs` lists the situations that it must reach. For scale, most runs have a
//! `failure_timeout` of 1 s and a `discovery_timeout` of 3 s.

mod balancer;
mod dials;
mod ordinary;
mod outages;
mod relays;
mod slow_paths;

use crate::checker::{Property, Violation};
use crate::coverage::Case;
use crate::fault::{Crash, DiskState, Fault};
use crate::network::Host;
use crate::plan::{Profile, one_in, pick};
use crate::run::check_fenced_work;
use crate::time::{MS, Micros, SECOND};
use crate::workload::is_long;
use crate::world::World;
use fairlock_engine::journal::Fault::{Full, ReadOnly, SyncFails};
use fairlock_engine::time::Time;
use fastrand::Rng;
use std::ops::Range;

type Result = std::result::Result<(), Violation>;

/// How long a settled cluster may take to grant a free key, even if every fsync takes 2 s. This is
/// an empirical margin.
const GRANT_TIME: Micros = 15 * SECOND;
/// How long the clients keep their full load while the nemesis waits for the cluster to settle.
const FULL_LOAD_TIME: Micros = 2500 * MS;
/// How often the nemesis checks a condition for which it waits.
const POLL_INTERVAL: Micros = 100 * MS;
/// How long the nemesis waits for a node to step down once a partition heals.
const MERGE_WAIT: Micros = 1500 * MS;
/// The longest time for which two active nodes meet only through a standby. It is well above the
/// checker's `RIVAL_TIMEOUT`, within which one of them must stop serving.
const MAX_BRIDGE_TIME: Micros = 12 * SECOND;
/// How long the nemesis usually waits for the cluster to settle. This is an empirical margin.
const SETTLE_LIMIT: Micros = 20 * SECOND;

/// The range of a wait that is always zero.
const NO_WAIT: Range<Micros> = 0..1;
/// The usual pauses of a node, which may or may not outlast `failure_timeout`.
const PAUSES: Range<Micros> = 100 * MS..4 * SECOND;
/// A crash in the middle of a step comes after fewer outputs than this.
const MAX_OUTPUTS_BEFORE_CRASH: u32 = 12;
/// The steps of a wall clock, in seconds. The first exceeds the clock's reading, and so sets it to
/// zero.
const CLOCK_STEPS: [i64; 4] = [-50_000_000, -1000, -2, 1000];

/// Chooses and injects the faults of one run.
pub(crate) struct Nemesis<'a> {
    world: &'a mut World,
    rng: Rng,
    nodes: usize,
    raft: bool,
    /// The longest fsync of the disks that were last slowed down.
    slowest_fsync: Micros,
}

impl<'a> Nemesis<'a> {
    pub(crate) fn new(world: &'a mut World, rng: Rng) -> Self {
        Self {
            nodes: world.plan().nodes,
            raft: world.plan().config.raft,
            slowest_fsync: 0,
            world,
            rng,
        }
    }

    /// Injects the faults of the plan's profile, then repairs the network and the disks.
    pub(crate) fn run(mut self) -> Result {
        let profile = self.world.plan().profile;
        let max_gap = pick(&mut self.rng, &[200 * MS, SECOND, 3 * SECOND]);
        let end = self.rng.u64(6 * SECOND..20 * SECOND);
        let end = self.world.plan().scale(end);

        // Chaos does not let the cluster settle between episodes, and sometimes not at the start.
        let is_chaos = profile == Profile::Chaos;
        let disrupts_start = is_chaos && one_in(&mut self.rng, 4);
        if !disrupts_start {
            self.settle()?;
        }

        while self.world.now() < end {
            if is_chaos {
                self.episode(profile)?;
                self.wait_in_chaos(max_gap)?;
            } else {
                self.wait(0..2 * SECOND)?;
                self.episode(profile)?;
                self.settle()?;
            }
        }

        // Some runs end with a scenario of their own.
        if profile == Profile::SingleFaults && self.world.plan().calls_by_token {
            self.lose_notifications()?;
        }
        if profile == Profile::Partitions && self.world.plan().has_synchronized_clocks() {
            self.power_off_one_side()?;
        }

        self.repair();
        self.world.set_light_load(true);
        Ok(())
    }

    /// Injects the next fault of `profile`, or its next group of related faults.
    fn episode(&mut self, profile: Profile) -> Result {
        match profile {
            Profile::RollingRestarts => self.rolling_restart(),
            Profile::SingleFaults => self.single_fault(),
            Profile::Partitions => self.flapping_partition(),
            Profile::Merges => self.disrupted_merge(),
            Profile::Outages => self.outage(),
            Profile::Chaos => self.any_fault(),
            Profile::SlowPaths => self.slow_episode(),
            Profile::Ordinary => self.ordinary_operations(),
            Profile::Balancer => self.fault_behind_balancer(),
            Profile::Dials => self.blocked_dials(),
            Profile::Relays => self.cut_clients_off(),
        }
    }

    /// Waits for up to `max_gap`, or for only a few round trips.
    fn wait_in_chaos(&mut self, max_gap: Micros) -> Result {
        if one_in(&mut self.rng, 4) {
            self.wait_round_trips()
        } else {
            self.wait(0..max_gap)
        }
    }

    /// Ends all faults of the network and the disks, and any overload. Stopped nodes stay down.
    fn repair(&mut self) {
        self.world.inject(Fault::Heal);
        for node in 0..self.nodes {
            self.world.inject(Fault::Disk(node, DiskState::Healthy));
            // A lease that is shorter than an fsync can never be granted.
            self.world.inject(Fault::SlowDisk(node, 0));
            self.world.inject(Fault::Overload(node, false));
        }
    }

    /// Requests a handoff, and usually follows the redirect, which suspends preemption.
    fn hand_off(&mut self) -> Result {
        let target = self.rng.usize(..self.nodes);
        let active = self.serving_node();
        self.world.inject(Fault::Handoff(active, target));
        self.wait_round_trips()?;

        if !one_in(&mut self.rng, 4) {
            self.world.inject(Fault::Handoff(target, target));
        }
        Ok(())
    }

    fn rolling_restart(&mut self) -> Result {
        if one_in(&mut self.rng, 3) {
            return self.hand_off();
        }

        let stopped = self.stopped_node();
        let target = self.target();
        let fault = stopped.map_or(Fault::Stop(target), Fault::Start);
        self.world.inject(fault);
        Ok(())
    }

    /// Runs until `condition` holds, and reports `problem` if that takes longer than `limit`.
    fn expect_within(
        &mut self,
        limit: Micros,
        problem: &str,
        condition: impl Fn(&mut World) -> bool,
    ) -> Result {
        let deadline = self.world.now() + limit;
        while !condition(self.world) {
            if self.world.now() >= deadline {
                return self.fail(Property::Availability, problem.to_owned());
            }
            self.world.run_for(POLL_INTERVAL)?;
        }
        Ok(())
    }

    /// Reports `problem` unless `condition` already holds.
    fn expect_now(&mut self, problem: &str, condition: impl Fn(&mut World) -> bool) -> Result {
        self.expect_within(0, problem, condition)
    }

    /// Records a violation, and returns the first one of the run.
    fn fail(&mut self, property: Property, message: String) -> Result {
        let now = self.world.now();
        let checker = self.world.checker();
        checker.fail(now, property, message);
        checker.result()
    }

    /// Checks that every client gets a free key within `limit`.
    fn expect_grants(&mut self, limit: Micros, situation: &str) -> Result {
        for client in 0..self.world.plan().clients {
            let key = format!("free{client}-{}", self.world.now());
            self.world.workload(client).hold_free_key(&key);
        }

        let problem = format!("a client got no free key {situation}");
        self.expect_within(limit, &problem, all_hold_free_keys)
    }

    fn release_free_keys(&mut self) {
        for client in 0..self.world.plan().clients {
            self.world.workload(client).release_free_key();
        }
    }

    /// Injects one fault. While a node is down, it is usually started again.
    fn single_fault(&mut self) -> Result {
        let node = self.target();
        let stopped = self.stopped_node();
        let roll = self.rng.u8(..10);

        match (roll, stopped) {
            (0..2, Some(stopped)) if !self.raft => self.misconfigure(stopped)?,
            (0..7, Some(stopped)) => self.world.inject(Fault::Start(stopped)),
            (_, Some(_)) => self.crash(node)?,

            (0..4, None) => self.crash(node)?,
            (4..7, None) => self.pause(node),
            (7, None) => self.world.inject(Fault::Stop(node)),
            (8, None) => {
                let deposes = self.raft && self.rng.bool();
                if deposes {
                    self.depose()?;
                } else {
                    self.break_connection()?;
                }
            }
            (_, None) => {
                let fault = self.client_fault();
                self.world.inject(fault);
            }
        }
        Ok(())
    }

    fn pause(&mut self, node: usize) {
        let duration = self.rng.u64(PAUSES);
        self.world.inject(Fault::Pause(node, duration));
    }

    /// Runs a node with a contradictory peer list for longer than `discovery_timeout`, and corrects
    /// the list before the checkers expect the node to be synced. This excuses no split brain.
    fn misconfigure(&mut self, node: usize) -> Result {
        let rotation = self.rng.usize(1..self.nodes);
        self.world.inject(Fault::StartMisconfigured(node, rotation));
        // This profile has a `discovery_timeout` of 3 s, and the checkers' `SETTLE_TIME` is 4 s.
        self.wait(3 * SECOND..4 * SECOND)?;

        self.world.inject(Fault::Crash(node, Crash::Kill));
        self.world.inject(Fault::Start(node));
        Ok(())
    }

    /// Replaces a Raft leader without its knowledge, so that it keeps executing requests.
    fn depose(&mut self) -> Result {
        let leader = self.serving_node();
        for peer in (0..self.nodes).filter(|peer| *peer != leader) {
            self.world
                .inject(Fault::Cut(Host::Node(peer), Host::Node(leader)));
        }

        let successor = (leader + self.rng.usize(1..self.nodes)) % self.nodes;
        self.world.inject(Fault::Elect(successor));

        self.wait(0..2 * SECOND)?;
        self.world.inject(Fault::Heal);
        Ok(())
    }

    fn partition_and_heal(&mut self) -> Result {
        self.partition_for_a_while()?;
        self.heal()
    }

    fn partition_for_a_while(&mut self) -> Result {
        self.partition();
        let longest = pick(&mut self.rng, &[3, 3, 3, 6, 6, 14]) * SECOND;
        self.wait(500 * MS..longest)
    }

    /// Ends a partition by powering off one side, and checks that the other can work without it.
    fn power_off_one_side(&mut self) -> Result {
        self.partition();
        self.wait(3 * SECOND..8 * SECOND)?;

        let survivor = Host::Node(self.serving_node());
        let links = self.world.network().impaired_links();
        let is_cut_off =
            |host| links.contains(&(survivor, host)) || links.contains(&(host, survivor));
        let side = (0..self.nodes).filter(|node| is_cut_off(Host::Node(*node)));
        // Enough nodes must remain for the cluster to serve.
        for node in side.take(self.nodes - self.world.plan().quorum()) {
            self.world.inject(Fault::Crash(node, Crash::PowerLoss));
        }
        self.world.hit(Case::SidePoweredOff);

        self.world.inject(Fault::Heal);
        self.settle()?;
        self.world.set_light_load(true);
        check_fenced_work(self.world)
    }

    fn heal(&mut self) -> Result {
        self.heal_with(|_| Ok(()))
    }

    /// Heals some or all links, runs `meanwhile`, and then heals the rest.
    fn heal_with(&mut self, meanwhile: fn(&mut Self) -> Result) -> Result {
        let mut links = self.world.network().impaired_links();
        self.rng.shuffle(&mut links);
        let ascending = self.rng.bool();
        let roll = self.rng.u8(..4);

        let serving: Vec<_> = self.world.serving().into_iter().map(Host::Node).collect();
        let has_rivals_and_standby = serving.len() > 1 && self.nodes > serving.len();
        // Roll 3 selects the third arm if it applies. Otherwise it shares the last with roll 2.
        let bridges_rivals = roll == 3 && has_rivals_and_standby;

        match roll {
            // All links heal at once.
            0 => self.world.inject(Fault::Heal),
            // One direction heals first.
            1 => {
                links.retain(|(from, to)| (from < to) == ascending);
                self.heal_links(&links, NO_WAIT)?;
            }
            // The active nodes meet only through a standby at first.
            _ if bridges_rivals => {
                self.world.hit(Case::RivalsBridged);
                links.retain(|(from, to)| !(serving.contains(from) && serving.contains(to)));
                self.heal_links(&links, NO_WAIT)?;
            }
            // Some links heal one at a time, within 3 s in total.
            _ => {
                let count = self.rng.usize(..=links.len());
                let max_gap = 3 * SECOND / (count as u64 + 1);
                self.heal_links(&links[..count], 0..max_gap)?;
            }
        }

        meanwhile(self)?;

        if !self.world.network().impaired_links().is_empty() {
            let longest = if bridges_rivals {
                MAX_BRIDGE_TIME
            } else {
                2500 * MS
            };
            self.wait(0..longest)?;
        }
        self.world.inject(Fault::Heal);
        Ok(())
    }

    /// Heals `links` in order, and waits for `gap` before each.
    fn heal_links(&mut self, links: &[(Host, Host)], gap: Range<Micros>) -> Result {
        for &(from, to) in links {
            self.wait(gap.clone())?;
            self.world.inject(Fault::HealLink(from, to));
        }
        Ok(())
    }

    /// Partitions the cluster, and injects other faults before and during the merge.
    fn disrupted_merge(&mut self) -> Result {
        self.partition();
        while self.rng.bool() {
            self.wait(0..2500 * MS)?;
            self.disrupt()?;
        }
        self.wait(SECOND..4 * SECOND)?;

        self.heal_with(Self::disrupt_healing)?;

        while let Some(node) = self.stopped_node() {
            self.wait(0..SECOND)?;
            self.world.inject(Fault::Start(node));
        }
        Ok(())
    }

    /// Injects one or more faults in quick succession, usually once the merge has begun.
    fn disrupt_healing(&mut self) -> Result {
        if !one_in(&mut self.rng, 4) {
            self.wait_for_merge()?;
        }

        self.disrupt()?;
        while one_in(&mut self.rng, 3) {
            self.wait_round_trips()?;
            self.disrupt()?;
        }
        Ok(())
    }

    /// Waits until a node has stepped down and is probably merging or resyncing. Gives up after
    /// [`MERGE_WAIT`], or at once if there is no split brain.
    fn wait_for_merge(&mut self) -> Result {
        let count_active = |world: &World| {
            let nodes = (0..world.plan().nodes).filter_map(|node| world.node(node));
            nodes.filter(|node| node.engine().is_active()).count()
        };

        let before = count_active(self.world);
        let is_split_brain = before > 1;
        if !is_split_brain {
            return Ok(());
        }

        let latency = self.world.plan().latency.end;
        let deadline = self.world.now() + MERGE_WAIT;
        while self.world.now() < deadline {
            self.world.run_for(latency / 2)?;
            if count_active(self.world) < before {
                self.world.hit(Case::FaultDuringMerge);
                let delay = pick(&mut self.rng, &[NO_WAIT, 0..2 * latency, 0..8 * latency]);
                return self.wait(delay);
            }
        }
        Ok(())
    }

    /// Injects one fault into a partitioned or merging cluster.
    fn disrupt(&mut self) -> Result {
        let node = self.target();
        let roll = self.rng.u8(..12);
        let stopped = self.stopped_node();

        match (roll, stopped) {
            (..3, Some(stopped)) => self.world.inject(Fault::Start(stopped)),
            (..4, _) => self.pause(node),
            (4..6, _) => self.world.inject(Fault::Stop(node)),
            (6, _) => self.hand_off()?,
            (7..9, _) => self.crash(node)?,
            (9, _) => self.partition(),
            _ if self.raft => self.world.inject(Fault::Elect(node)),
            _ => self.reset_some_peer_links(),
        }
        Ok(())
    }

    fn reset_some_peer_links(&mut self) {
        let mut sockets = self.world.network().open_sockets();
        sockets.retain(|socket| self.world.network().is_peer_link(*socket));

        for socket in sockets {
            if one_in(&mut self.rng, 3) {
                self.world.inject(Fault::Reset(socket));
            }
        }
    }

    /// Partitions and heals the cluster, or deposes a Raft leader. Sometimes interrupts the
    /// recovery with further network faults.
    fn flapping_partition(&mut self) -> Result {
        let deposes = self.raft && self.rng.bool();
        if deposes {
            self.depose()?;
        } else {
            self.partition_and_heal()?;
        }

        while one_in(&mut self.rng, 3) {
            self.wait(0..400 * MS)?;
            if self.rng.bool() {
                self.partition_and_heal()?;
            } else {
                self.break_connection()?;
            }
        }
        Ok(())
    }

    /// Injects any fault or repair, whatever state the cluster is in.
    fn any_fault(&mut self) -> Result {
        let node = self.target();
        let stopped = self.stopped_node();
        let [from, to] = self.random_link(node);
        let roll = self.rng.u8(..38);

        let rng = &mut self.rng;
        let fault = match (roll, stopped) {
            // Starts, elections and replaced disks
            (0..8, Some(stopped)) => Fault::Start(stopped),
            (0..2, None) if self.raft => return self.depose(),
            (8, _) if self.raft => Fault::Elect(node),
            (8, Some(stopped)) => {
                let replacements = [Fault::WipeDisk(stopped), Fault::RestoreDisk(stopped)];
                pick(rng, &replacements)
            }

            // Processes
            (9..12, _) => return self.crash(node),
            (12..14, _) => Fault::Stop(node),
            (14..16, _) => Fault::Pause(node, rng.u64(20 * MS..1500 * MS)),
            (16, _) => Fault::Pause(node, rng.u64(SECOND..12 * SECOND)),

            // Links
            (17..19, _) if self.nodes > 1 => {
                self.partition();
                return Ok(());
            }
            (19, _) => Fault::Cut(from, to),
            (20, _) => Fault::Slow(from, to, rng.u64(20 * MS..900 * MS)),
            (21..25, _) => Fault::Heal,

            // Disks and clocks
            (25, _) => {
                let error = pick(rng, &[Full, ReadOnly, SyncFails]);
                Fault::Disk(node, DiskState::Failing(error))
            }
            (26, _) => Fault::Disk(node, DiskState::Stalled),
            (27..31, _) => Fault::Disk(node, DiskState::Healthy),
            (31, _) => Fault::StepWallClock(node, pick(rng, &CLOCK_STEPS)),

            // Clients, handoffs and connections. The last arm also gets every unused roll.
            (32..34, _) => self.client_fault(),
            (34..36, _) => return self.hand_off(),
            _ => return self.break_connection(),
        };
        self.world.inject(fault);
        Ok(())
    }

    /// Returns one direction of the link between `node` and a random client or node.
    fn random_link(&mut self, node: usize) -> [Host; 2] {
        let client = Host::Client(self.rng.usize(..self.world.plan().clients));
        let peer = Host::Node(self.rng.usize(..self.nodes));
        let other = pick(&mut self.rng, &[client, peer]);

        let mut link = [Host::Node(node), other];
        self.rng.shuffle(&mut link);
        link
    }

    /// Crashes a node, in half of the cases in the middle of a step.
    fn crash(&mut self, node: usize) -> Result {
        let crash = self.crash_kind();
        if self.rng.bool() {
            let outputs = self.rng.u32(..MAX_OUTPUTS_BEFORE_CRASH);
            self.world.inject(Fault::CrashAfter(node, crash, outputs));

            // An idle node may not produce that many outputs. It then crashes between two steps.
            let deadline = self.world.now() + SECOND;
            while self.world.node(node).is_some() && self.world.now() < deadline {
                self.world.run_for(MS)?;
            }
        }

        self.world.inject(Fault::Crash(node, crash));
        Ok(())
    }

    fn crash_all(&mut self) -> Result {
        for node in self.shuffled_nodes() {
            self.crash(node)?;
        }
        Ok(())
    }

    /// Starts the stopped nodes in random order.
    fn start_all(&mut self) -> Result {
        let max_gap = pick(&mut self.rng, &[MS, 300 * MS, 300 * MS, 3 * SECOND]);
        for node in self.shuffled_nodes() {
            self.wait(0..max_gap)?;
            self.world.inject(Fault::Start(node));
        }
        Ok(())
    }

    /// Cuts one link or splits the cluster in two, sometimes in only one direction. Clients may
    /// end up on one side, or stop receiving the other side's replies.
    fn partition(&mut self) {
        let mut nodes = self.shuffled_nodes();
        if one_in(&mut self.rng, 3) {
            nodes.truncate(2);
        }
        let split = self.rng.usize(1..nodes.len());
        let (left, right) = nodes.split_at(split);

        let symmetric = !one_in(&mut self.rng, 4);
        for a in left.iter().copied().map(Host::Node) {
            for b in right.iter().copied().map(Host::Node) {
                self.world.inject(Fault::Cut(a, b));
                if symmetric {
                    self.world.inject(Fault::Cut(b, a));
                }
            }
        }

        let affects_clients = pick(&mut self.rng, &[false, true]);
        if affects_clients {
            self.partition_clients(left, right);
        }
    }

    /// Cuts each client off from one side of a partition, or from neither.
    fn partition_clients(&mut self, left: &[usize], right: &[usize]) {
        for client in (0..self.world.plan().clients).map(Host::Client) {
            let symmetric = self.rng.bool();
            let unreachable = pick(&mut self.rng, &[left, right, &[]]);
            for node in unreachable {
                self.world.inject(Fault::Cut(Host::Node(*node), client));
                if symmetric {
                    self.world.inject(Fault::Cut(client, Host::Node(*node)));
                }
            }
        }
    }

    /// Silences most client connections of the active node, and then forces the release of half of
    /// the long leases. No automatic renewal reveals those losses.
    fn lose_notifications(&mut self) -> Result {
        let [active] = self.world.serving()[..] else {
            return Ok(());
        };

        for socket in self.world.network().open_sockets() {
            let (from, to) = self.world.network().route(socket);
            let is_client_of_active = matches!(from, Host::Client(_)) && to == Host::Node(active);
            let goes_silent = is_client_of_active && !one_in(&mut self.rng, 4);
            if goes_silent {
                self.world.inject(Fault::Silence(socket));
            }
        }

        let node = self.world.node(active).expect("a serving node");
        // The time affects only the grants' ages and remaining times, which are not used here.
        let mut grants = Vec::from_iter(node.engine().table().grants(Time(0)));
        grants.retain(|grant| is_long(&grant.key));

        for grant in grants {
            let is_released = self.rng.bool();
            if !is_released {
                continue;
            }

            let line = format!(
                "R {} {} force=1",
                grant.key.encoded().escape_ascii(),
                grant.token
            );
            let now = self.world.now();
            self.world.checker().force_out(now, grant);
            self.world.request(active, &line)?;
        }

        // Give the holders some time to notice, before the run moves on.
        self.wait(2 * SECOND..4 * SECOND)
    }

    /// Stalls a connection, resets it, or does both so that the reset hits unsent data. A
    /// client's connection may instead go silent.
    fn break_connection(&mut self) -> Result {
        let Some(socket) = self.rng.choice(self.world.network().open_sockets()) else {
            return Ok(());
        };

        let goes_silent = self.world.network().is_client_end(socket) && self.rng.bool();
        if goes_silent {
            self.world.inject(Fault::Silence(socket));
            return Ok(());
        }

        let stalls = self.rng.bool();
        if stalls {
            let duration = self.rng.u64(50 * MS..2 * SECOND);
            self.world.inject(Fault::Stall(socket, duration));

            let only_stalls = self.rng.bool();
            if only_stalls {
                return Ok(());
            }
            self.wait(0..duration)?;
        }
        self.world.inject(Fault::Reset(socket));
        Ok(())
    }

    /// Returns a crash, a close or a pause of a random client.
    fn client_fault(&mut self) -> Fault {
        let client = self.rng.usize(..self.world.plan().clients);
        match self.rng.u8(..3) {
            0 => Fault::CrashClient(client, self.crash_kind()),
            1 => Fault::CloseClient(client),
            _ => Fault::PauseClient(client, self.rng.u64(100 * MS..12 * SECOND)),
        }
    }

    /// Waits until all guarantees apply again, but only for a limited time. Reaching the limit is
    /// no violation: the schedule continues in an unsettled cluster.
    fn settle(&mut self) -> Result {
        let start = self.world.now();
        let limit = match self.world.plan().profile {
            // Allows for a network that is 20 s late and a `discovery_timeout` of 30 s. The rest is
            // a margin for slow disks.
            Profile::Ordinary => 80 * SECOND,
            // Adds the default `discovery_timeout`, which these runs may have.
            Profile::Dials => 30 * SECOND + self.world.plan().scale(SETTLE_LIMIT),
            _ => SETTLE_LIMIT,
        };
        let deadline = start + limit;

        while !self.world.checker().is_settled() && self.world.now() < deadline {
            let running = (0..self.nodes).filter_map(|node| self.world.node(node));
            if running.count() < self.world.plan().quorum() {
                self.start_all()?;
            }
            let is_late = self.world.now() > start + FULL_LOAD_TIME;
            self.world.set_light_load(is_late);
            self.world.run_for(POLL_INTERVAL)?;
        }

        self.world.set_light_load(false);
        Ok(())
    }

    /// Runs until a node that has been stopped or crashed has exited.
    fn await_exit(&mut self, node: usize) -> Result {
        while self.world.node(node).is_some() {
            self.world.run_for(POLL_INTERVAL)?;
        }
        Ok(())
    }

    /// Runs for a random time in this range.
    fn wait(&mut self, duration: Range<Micros>) -> Result {
        self.world.run_for(self.rng.u64(duration))
    }

    /// Waits so briefly that the reaction to the previous fault is probably still in progress.
    fn wait_round_trips(&mut self) -> Result {
        self.wait(0..10 * (self.world.plan().latency.end + MS))
    }

    fn crash_kind(&mut self) -> Crash {
        pick(&mut self.rng, &[Crash::Kill, Crash::Kill, Crash::PowerLoss])
    }

    /// Chooses the node for a fault, with a bias towards those that serve.
    fn target(&mut self) -> usize {
        let active = self.rng.choice(self.world.serving());
        let prefers_active = active.is_some() && self.rng.bool();
        let any = self.rng.usize(..self.nodes);
        match active {
            Some(active) if prefers_active => active,
            _ => any,
        }
    }

    /// Returns a random node that serves, or node 0 if none does.
    fn serving_node(&mut self) -> usize {
        self.rng.choice(self.world.serving()).unwrap_or(0)
    }

    /// Returns a random node that is not running.
    fn stopped_node(&mut self) -> Option<usize> {
        self.shuffled_nodes()
            .into_iter()
            .find(|node| self.world.node(*node).is_none())
    }

    fn shuffled_nodes(&mut self) -> Vec<usize> {
        let mut nodes: Vec<_> = (0..self.nodes).collect();
        self.rng.shuffle(&mut nodes);
        nodes
    }
}

fn all_hold_free_keys(world: &mut World) -> bool {
    (0..world.plan().clients).all(|client| world.workload(client).holds_free_key())
}
