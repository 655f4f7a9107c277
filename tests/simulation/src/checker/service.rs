//! Tracks when each client was without service, and when each node last failed to serve it.
//!
//! The checkers subtract these outages from the time that a client takes to renew or to report.

use super::model::{Model, PerNode};
use crate::balancer::Advertised;
use crate::plan::{Plan, Profile};
use crate::time::{MS, Micros, SECOND};
use fairlock_engine::cluster::ServingState;
use std::ops::Range;

/// How long a client may take to notice that a node is silent or has returned: 3 s for a stalled
/// request or an unanswered dial (Clients 3 and 4), and [`RETRANSMIT_TIME`].
pub(super) const DETECTION_TIME: Micros = 3 * SECOND + RETRANSMIT_TIME;
/// How long a client stays with a silent node although another has taken over (Clients 16).
///
/// This is an outage even if the node loses power during a handoff. Its successor then serves at
/// once, but nothing redirects the clients to it.
const MIN_SILENCE: Micros = 750 * MS;
/// How long a slow path may delay a message: until a silent connection is replaced. The client
/// closes it after 10 s (Clients 4), and the rest is a margin for dialing a new one.
const SLOW_PATH_DELAY: Micros = 16 * SECOND;
/// How long after the repair of a link its packets may still await their retransmission.
const RETRANSMIT_TIME: Micros = 500 * MS;
/// How many of the longest network and disk latencies a client may need to connect, follow a
/// redirect and renew. This is an empirical margin, not a count of the messages.
const RECONNECT_LATENCIES: u64 = 10;

/// The service that one client has had.
#[derive(Clone, Default)]
struct Client {
    /// The start of the current outage.
    unserved_since: Option<Micros>,
    /// The earlier outages, each extended by the time to notice its end.
    outages: Vec<Range<Micros>>,
    /// Whether it could use each node at the last update.
    reaches: PerNode<bool>,
    /// When it was last unable to reach each node.
    cut_off_at: PerNode<Option<Micros>>,
}

/// The availability of the cluster, and the outages of each client.
pub(super) struct Service {
    clients: Vec<Client>,
    serving: Vec<usize>,
    /// Whether clients that reach the serving nodes can be expected to use them.
    is_available: bool,
    /// Until when the clients may stay with an active node that has exited silently.
    silent_until: Micros,
    /// Whether direct dials of a node are dropped, so that no refusal reveals its exit.
    drops_dials: bool,
    /// When each node last exited while the clients were using it, in priority mode.
    exited_at: PerNode<Option<Micros>>,
    /// The longest time from an exit until the clients' redials arrive.
    redial_time: Micros,
    /// Since when each node has been serving.
    serving_since: PerNode<Option<Micros>>,
    /// When the clients last had reason to use each node, because it served or was taking over.
    /// `None` once it has redirected them, or has gone down without a rival.
    in_use_at: PerNode<Option<Micros>>,
    /// Whether another node was serving when each node last served.
    had_rival: PerNode<bool>,
    /// When each node was last found to refuse or defer requests.
    interrupted_at: PerNode<Micros>,
    /// The time to connect, follow a redirect and renew.
    reconnect_time: Micros,
    /// Whether the run's faults are slow paths. A client must tolerate those (Clients 4), so no
    /// outage is subtracted in such a run.
    has_slow_paths: bool,
}

impl Service {
    pub(super) fn new(plan: &Plan) -> Self {
        let client = Client {
            reaches: std::array::from_fn(|_| true),
            ..Client::default()
        };
        let advertised = plan.balancer.as_ref().map(|balancer| balancer.advertised);
        let latency = plan.latency.end + plan.disk_latency.end;

        Self {
            clients: vec![client; plan.clients],
            serving: Vec::new(),
            is_available: false,
            silent_until: 0,
            drops_dials: advertised == Some(Advertised::Dropped),
            exited_at: PerNode::default(),
            redial_time: 2 * plan.latency.end,
            serving_since: PerNode::default(),
            in_use_at: PerNode::default(),
            had_rival: PerNode::default(),
            interrupted_at: PerNode::default(),
            reconnect_time: RECONNECT_LATENCIES * latency,
            has_slow_paths: plan.profile == Profile::SlowPaths,
        }
    }

    /// Records the states of the nodes. One that is down or paused has none.
    pub(super) fn update_nodes(
        &mut self,
        now: Micros,
        states: &[Option<ServingState>],
        model: &Model,
    ) {
        let is_serving = |node: &usize| states[*node] == Some(ServingState::Serving);
        self.serving = (0..states.len()).filter(is_serving).collect();

        for (node, state) in states.iter().enumerate() {
            let since = self.serving_since[node].unwrap_or(now);
            self.serving_since[node] = is_serving(&node).then_some(since);
            self.record_state(now, node, *state, model);
        }

        self.is_available = self.clients_can_find_service(now, model);
    }

    /// Records whether a node in `state` attracts the clients or lets them go.
    fn record_state(
        &mut self,
        now: Micros,
        node: usize,
        state: Option<ServingState>,
        model: &Model,
    ) {
        match state {
            Some(ServingState::Serving) => {
                self.in_use_at[node] = Some(now);
                self.had_rival[node] = self.serving.len() > 1;
            }
            Some(ServingState::Redirecting) => self.in_use_at[node] = None,
            // The clients follow a handoff to it, although it first awaits a merge.
            Some(ServingState::Frozen { .. }) if self.in_use_at[node].is_none() => {
                self.in_use_at[node] = Some(now);
            }
            // Its successor announces the failover.
            None if !self.had_rival[node] => {
                let was_in_use = self.in_use_at[node].take().is_some();
                if was_in_use && !model.is_raft() {
                    self.exited_at[node] = Some(now);
                    if model.nodes()[node].lost_power || self.drops_dials {
                        self.silent_until = now + MIN_SILENCE;
                    }
                }
            }
            _ => {}
        }
    }

    /// Records that the host of `node` has gone offline. If the node has only just exited, the
    /// clients' redials get no refusal, as after power loss.
    pub(super) fn went_offline(&mut self, now: Micros, node: usize) {
        if self.exited_at[node].is_some_and(|at| now <= at + self.redial_time) {
            self.silent_until = now + MIN_SILENCE;
        }
    }

    /// Returns since when `node` has been serving, if it is.
    pub(super) fn serving_since(&self, node: usize) -> Option<Micros> {
        self.serving_since[node]
    }

    /// Returns whether a node serves, and the clients have had the time to move to it.
    fn clients_can_find_service(&self, now: Micros, model: &Model) -> bool {
        // The start of the run, at time 0, is no restart.
        let is_recent = |time: Micros| time > 0 && now < time + DETECTION_TIME;
        let may_delay_clients = |node: usize| {
            if self.serving.contains(&node) {
                // The clients may not have dialed a restarted node yet.
                is_recent(model.nodes()[node].started_at)
            } else {
                // Its clients stay until it has refused or ignored them for a while (Clients 16).
                self.in_use_at[node].is_some_and(is_recent)
            }
        };

        !self.serving.is_empty()
            && now >= self.silent_until
            && !(0..model.nodes().len()).any(may_delay_clients)
    }

    /// Records which nodes a client reaches, and starts or ends its outage. A client has service if
    /// the cluster is available, and it reaches every node that serves.
    pub(super) fn update_client(&mut self, now: Micros, client: usize, reaches: PerNode<bool>) {
        let client = &mut self.clients[client];
        for (node, cut_off_at) in client.cut_off_at.iter_mut().enumerate() {
            if !client.reaches[node] || !reaches[node] {
                *cut_off_at = Some(now);
            }
        }
        client.reaches = reaches;

        let is_cut_off =
            |node: &usize| client.cut_off_at[*node].is_some_and(|at| now < at + RETRANSMIT_TIME);
        if !self.is_available || self.serving.iter().any(is_cut_off) {
            client.unserved_since.get_or_insert(now);
        } else if let Some(start) = client.unserved_since {
            // A client backs off, so it notices the end of a longer outage later.
            let noticed_at = now + DETECTION_TIME.min(now - start);
            client.outages.push(start..noticed_at);
            client.unserved_since = None;
        }
    }

    /// Records that `node` has refused or deferred a request.
    pub(super) fn interrupted(&mut self, now: Micros, node: usize) {
        self.interrupted_at[node] = now;
    }

    pub(super) fn was_interrupted(&self, node: usize, since: Micros) -> bool {
        self.interrupted_at[node] >= since
    }

    pub(super) fn was_cut_off(&self, client: usize, node: usize, since: Micros) -> bool {
        self.clients[client].cut_off_at[node].is_some_and(|at| at >= since)
    }

    /// Returns how much of `period` is left after the client's outages and the delay of a slow
    /// path.
    pub(super) fn uptime(&self, client: usize, period: Range<Micros>) -> Micros {
        self.uptime_between(client, period, std::iter::empty())
    }

    /// Like [`Self::uptime`], but also subtracts the time in which the client waited for `commits`.
    pub(super) fn uptime_between(
        &self,
        client: usize,
        period: Range<Micros>,
        commits: impl Iterator<Item = Range<Micros>>,
    ) -> Micros {
        let delay = if self.has_slow_paths {
            SLOW_PATH_DELAY
        } else {
            0
        };
        let downtime = self.downtime(client, period.clone(), commits);
        (period.end - period.start).saturating_sub(downtime + delay)
    }

    /// Returns how much of `period` the client was without service, or else waited for `commits`.
    /// The result always includes the time to reconnect and renew.
    pub(super) fn downtime(
        &self,
        client: usize,
        period: Range<Micros>,
        commits: impl Iterator<Item = Range<Micros>>,
    ) -> Micros {
        if self.has_slow_paths {
            return self.reconnect_time;
        }

        let client = &self.clients[client];
        let current = client.unserved_since.map(|start| start..period.end);
        let mut outages = Vec::from_iter(commits);
        outages.extend_from_slice(&client.outages);
        outages.extend(current);
        outages.sort_by_key(|outage| outage.start);

        // Overlapping outages count only once.
        let mut total = self.reconnect_time;
        let mut counted_until = period.start;
        for outage in outages {
            let end = outage.end.clamp(counted_until, period.end);
            total += end.saturating_sub(outage.start.max(counted_until));
            counted_until = end;
        }
        total
    }
}
