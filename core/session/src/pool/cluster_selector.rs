//! Chooses the one cluster that a client uses ("One cluster" in `docs/semantics.md`).
//!
//! Unrelated servers grant the same keys, so a client that mixes them gives a key two holders. The
//! [`Selector`] compares what each connection reports, and the pool carries out its verdicts. A
//! wrong refusal is an outage, so servers that are down or have no ID never count against a
//! cluster.
//!
//! Each configured address has one *vote*, for the cluster that its server reports. The selector
//! works in two phases:
//!
//! 1. [`Selector::choose`] takes the cluster with the most votes, after a brief wait for the dials
//!    that could change the result.
//! 2. Once the choice is final, [`revise`] keeps it, unless a majority outvotes it, or no server
//!    reports it any more and another cluster has replaced it.

use crate::Address;
use crate::durations::BRIEF_WAIT;
use crate::time::Timestamp;
use fairlock_protocol::ClusterId;
use std::collections::BTreeSet;

/// A cluster, as one of its nodes describes it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ClusterReport {
    pub(crate) id: ClusterId,
    pub(crate) peers: Vec<Address>,
    /// Set for a priority cluster that is configured with several peers.
    pub(crate) peers_hash: Option<u64>,
}

impl ClusterReport {
    /// Returns whether both reports describe the same cluster. The IDs do not suffice: a member
    /// that is restarted with only itself in `peers` keeps the ID, but serves on its own.
    fn is_same_cluster(&self, other: &ClusterReport) -> bool {
        self.id == other.id && self.peers_hash.is_some() == other.peers_hash.is_some()
    }

    /// Like [`Self::is_same_cluster`], but also true for priority nodes with the same `peers`. Such
    /// nodes choose different IDs if they start in a partition, and clients must be able to use
    /// them until they merge.
    fn is_or_will_merge_with(&self, other: &ClusterReport) -> bool {
        self.is_same_cluster(other)
            || (self.peers_hash.is_some() && self.peers_hash == other.peers_hash)
    }

    /// Returns whether this is `old` after it lost its state, or gained or lost its `peers`.
    ///
    /// Equal `peers` do not identify a single node, because it lists the local address of its
    /// socket, which servers in different containers can share. So for a single node,
    /// `same_address` must also be true: the client has reached both reports through one address.
    fn succeeds(&self, old: &ClusterReport, same_address: bool) -> bool {
        let same_peers = self.peers == old.peers && (self.peers.len() > 1 || same_address);
        self.id == old.id || same_peers || self.is_or_will_merge_with(old)
    }
}

/// What the client knows about the server behind one connection.
#[derive(Clone, Copy)]
pub(crate) struct ServerReport<'a> {
    pub(crate) address: &'a Address,
    /// Whether the address was configured.
    pub(crate) is_seed: bool,
    pub(crate) progress: DialProgress,
    /// `None` unless the server has answered, and has an ID.
    pub(crate) cluster: Option<&'a ClusterReport>,
    /// Whether the server is active, and has no absent peer that could be active too.
    pub(crate) is_undisputed: bool,
}

/// How far a connection has got towards receiving its server's hello.
#[derive(Clone, Copy)]
pub(crate) enum DialProgress {
    Down,
    Dialing { since: Timestamp },
    Answered { at: Timestamp },
}

/// What to do with a server that has answered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ClusterVerdict {
    Use,
    /// Other servers may still change the choice.
    Wait,
    /// The client uses another cluster.
    Foreign,
    /// No cluster leads among the configured servers.
    Tie,
}

/// The client's choice of a cluster.
#[derive(Default)]
pub(crate) struct Selector {
    current: Option<ClusterReport>,
    /// An address that has reported the current cluster.
    address: Option<Address>,
    /// Whether the client has received a grant.
    has_granted: bool,
    /// When the wait for more votes ends. `None` unless [`Self::choose`] is waiting.
    wait_until: Option<Timestamp>,
}

impl Selector {
    pub(crate) fn current(&self) -> Option<ClusterId> {
        self.current.as_ref().map(|cluster| cluster.id)
    }

    /// Returns when to call [`update`](Self::update), even if no server has changed.
    pub(crate) fn deadline(&self) -> Option<Timestamp> {
        self.wait_until
    }

    /// Records that the client has received a grant, which makes the choice final.
    pub(crate) fn record_grant(&mut self) {
        self.has_granted = true;
    }

    /// Makes or revises the choice. The caller must call this after every change to `servers`.
    pub(crate) fn update(&mut self, servers: &[ServerReport<'_>], now: Timestamp) {
        self.wait_until = None;

        let seed_count = count_addresses(servers, |server| server.is_seed);
        match &self.current {
            // The choice is final after a grant, or if the cluster has at least as many nodes as
            // there are configured addresses. A smaller cluster may be just the first of several
            // independent servers to start, so until a grant the vote is repeated.
            Some(current) if self.has_granted || current.peers.len() >= seed_count => {
                if let Some(next) = revise(current, self.address.as_ref(), servers, seed_count) {
                    self.current = Some(next.clone());
                }
            }
            _ => self.choose(servers, now),
        }

        // Remember where the cluster is, to recognize a single node after it has lost its state.
        if let Some(current) = &self.current
            && let Some(server) = servers
                .iter()
                .find(|server| server.cluster == Some(current))
        {
            self.address = Some(server.address.clone());
        }
    }

    /// Chooses the cluster with the most votes, or none in a tie. If unanswered dials could change
    /// the result, this sets `wait_until` instead.
    fn choose(&mut self, servers: &[ServerReport<'_>], now: Timestamp) {
        // Only the configured servers vote. If none of them has an ID yet, the peers that they have
        // led the client to vote instead.
        let seeds_report = servers.iter().any(|s| s.is_seed && s.cluster.is_some());
        let reporters = servers.iter().filter(|s| s.is_seed || !seeds_report);
        let reporters: Vec<_> = reporters.copied().collect();
        let Some(favourite) = most_reported(&reporters) else {
            self.current = None;
            return;
        };

        let others = clusters(&reporters).filter(|other| !other.is_or_will_merge_with(favourite));
        let runner_up = others.map(|other| votes_for(other, &reporters)).max();
        let lead = votes_for(favourite, &reporters) - runner_up.unwrap_or(0);

        let first_answer = servers.iter().filter_map(answered_at).min().unwrap_or(now);
        let pending_votes = count_pending_votes(&reporters, first_answer);
        let deadline = first_answer + BRIEF_WAIT;

        // If a priority cluster may have two active nodes, wait even though the vote is decided.
        // The first request must go to the node that has been active longer (Clients 16), which may
        // not have answered yet.
        let may_be_split =
            favourite.peers_hash.is_some() && !servers.iter().any(|s| s.is_undisputed);
        let may_change = pending_votes > 0 && (pending_votes >= lead || may_be_split);
        if may_change && now < deadline {
            self.wait_until = Some(deadline);
        } else {
            self.current = (lead > 0).then(|| favourite.clone());
        }
    }

    /// Judges the cluster that one of `servers` reports.
    pub(crate) fn verdict(
        &self,
        reported: Option<&ClusterReport>,
        servers: &[ServerReport<'_>],
    ) -> ClusterVerdict {
        // A server without an ID is safe to use. It repeats its hello with an ID before its first
        // result, and is judged again then.
        let Some(reported) = reported else {
            return ClusterVerdict::Use;
        };

        // Accept a second ID that will merge with the current cluster only if a configured server
        // reports that ID. The target of a redirect might be in another environment that has the
        // same `peers`.
        let includes = |current: &ClusterReport| {
            let mut seeds = clusters(servers.iter().filter(|server| server.is_seed));
            current.is_same_cluster(reported)
                || seeds.any(|seed| {
                    seed.is_same_cluster(reported) && seed.is_or_will_merge_with(current)
                })
        };

        match &self.current {
            Some(current) if includes(current) => ClusterVerdict::Use,
            _ if self.wait_until.is_some() => ClusterVerdict::Wait,
            Some(_) => ClusterVerdict::Foreign,
            None => ClusterVerdict::Tie,
        }
    }
}

/// Returns the cluster to use from now on, which may be a newer report of `current`. Returns `None`
/// if no server reports `current` or a replacement, in which case the choice stays.
///
/// `address` has reported `current`, and `seed_count` is the number of configured addresses.
fn revise<'a>(
    current: &ClusterReport,
    address: Option<&Address>,
    servers: &[ServerReport<'a>],
    seed_count: usize,
) -> Option<&'a ClusterReport> {
    let seeds: Vec<_> = servers.iter().filter(|s| s.is_seed).copied().collect();
    let majority =
        most_reported(&seeds).filter(|favourite| votes_for(favourite, &seeds) * 2 > seed_count);

    let Some(latest) = latest_report(current, servers) else {
        // No server reports the current cluster any more, so look for a replacement.
        let successor = servers.iter().find_map(|server| {
            let same_address = Some(server.address) == address;
            server
                .cluster
                .filter(|cluster| cluster.succeeds(current, same_address))
        });
        return majority.or(successor);
    };

    // A client that started while only a stray server was up must join the other clients, so a
    // majority outvotes the current cluster. The exception is a cluster without any vote. It still
    // answers at discovered addresses, so the configured addresses may have been reused by other
    // servers, and the client stays.
    let current_votes = votes_for(current, &seeds);
    if let Some(other) = majority
        && current_votes > 0
        && votes_for(other, &seeds) > current_votes
        && !other.is_or_will_merge_with(current)
    {
        return Some(other);
    }

    Some(latest)
}

/// Returns the newest report of `cluster`, whose `peers` may have changed.
fn latest_report<'a>(
    cluster: &ClusterReport,
    servers: &[ServerReport<'a>],
) -> Option<&'a ClusterReport> {
    let (_, latest) = servers
        .iter()
        .filter_map(|server| Some((answered_at(server), server.cluster?)))
        .filter(|(_, report)| report.is_same_cluster(cluster))
        .max_by_key(|(at, _)| *at)?;
    Some(latest)
}

fn clusters<'s, 'a: 's>(
    servers: impl IntoIterator<Item = &'s ServerReport<'a>>,
) -> impl Iterator<Item = &'a ClusterReport> {
    servers.into_iter().filter_map(|server| server.cluster)
}

fn answered_at(server: &ServerReport<'_>) -> Option<Timestamp> {
    match server.progress {
        DialProgress::Answered { at } => Some(at),
        _ => None,
    }
}

/// Returns a cluster that the most addresses report.
fn most_reported<'a>(reporters: &[ServerReport<'a>]) -> Option<&'a ClusterReport> {
    clusters(reporters).max_by_key(|cluster| votes_for(cluster, reporters))
}

/// Counts the addresses that report `cluster`, or one that will merge with it.
fn votes_for(cluster: &ClusterReport, reporters: &[ServerReport<'_>]) -> usize {
    count_addresses(reporters, |reporter| {
        reporter
            .cluster
            .is_some_and(|reported| reported.is_or_will_merge_with(cluster))
    })
}

/// Counts the addresses that may still vote. Dials that started after `first_answer` do not count,
/// or dead addresses could take turns to extend the wait.
fn count_pending_votes(reporters: &[ServerReport<'_>], first_answer: Timestamp) -> usize {
    count_addresses(reporters, |server| {
        let has_answered =
            |other: &ServerReport| other.address == server.address && answered_at(other).is_some();
        matches!(server.progress, DialProgress::Dialing { since } if since <= first_answer)
            && !reporters.iter().any(has_answered)
    })
}

/// Counts addresses instead of connections, because several connections can share an address.
fn count_addresses(
    servers: &[ServerReport<'_>],
    filter: impl Fn(&ServerReport<'_>) -> bool,
) -> usize {
    let selected = servers.iter().filter(|server| filter(server));
    BTreeSet::from_iter(selected.map(|server| server.address)).len()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs steps that are separated by `;`: `grant`, `later` (the brief wait ends), or
    /// `SERVERS => VERDICTS`.
    ///
    /// A server is `a=STATE`, with the address `a`, which is upper case if it was discovered. The
    /// state is `down`, `dialing`, `redialing`, `empty` (no ID), or an ID and its peers. `1:abc` is
    /// a Raft cluster or a single node, and `1:abc/7` a priority cluster with the peers hash 7.
    /// There is one verdict for each server that has answered.
    fn check(steps: &str) {
        let address = |name: char| Address::parse(&format!("{}:1", name.to_lowercase())).unwrap();
        let mut selector = Selector::default();
        let mut now = 0;

        for step in steps.split(';').map(str::trim) {
            let Some((servers, expected)) = step.split_once("=>") else {
                match step {
                    "grant" => selector.record_grant(),
                    "later" => now += BRIEF_WAIT,
                    _ => panic!("invalid step {step}"),
                }
                continue;
            };

            let parse = |text: &str| {
                let name = text.chars().next().unwrap();
                let state = &text[2..];
                let cluster = state.split_once(':').map(|(id, rest)| {
                    let (peers, hash) = rest.split_once('/').unwrap_or((rest, ""));
                    ClusterReport {
                        id: ClusterId(id.parse().unwrap()),
                        peers: peers.chars().map(address).collect(),
                        peers_hash: hash.parse().ok(),
                    }
                });
                let progress = match state {
                    "down" => DialProgress::Down,
                    "dialing" => DialProgress::Dialing {
                        since: Timestamp::ZERO,
                    },
                    "redialing" => DialProgress::Dialing {
                        since: Timestamp(1),
                    },
                    _ => DialProgress::Answered {
                        at: Timestamp::ZERO,
                    },
                };

                (address(name), name.is_lowercase(), progress, cluster)
            };

            let parsed: Vec<_> = servers.split_whitespace().map(parse).collect();
            let servers = parsed
                .iter()
                .map(|(address, is_seed, progress, cluster)| ServerReport {
                    address,
                    is_seed: *is_seed,
                    progress: *progress,
                    cluster: cluster.as_ref(),
                    is_undisputed: true,
                });
            let servers: Vec<_> = servers.collect();
            selector.update(&servers, Timestamp(now));

            let answered = servers.iter().filter(|s| answered_at(s).is_some());
            let verdicts = answered.map(|s| format!("{:?}", selector.verdict(s.cluster, &servers)));
            assert_eq!(
                Vec::from_iter(verdicts).join(" "),
                expected.trim(),
                "{step}"
            );
        }
    }

    macro_rules! cases {
        ($($name:ident: $steps:literal,)*) => {
            $(#[test]
            fn $name() {
                check($steps);
            })*
        };
    }

    // The first choice.
    cases! {
        independent_servers_tie: "a=1:a b=2:b c=3:c => Tie Tie Tie",
        two_raft_clusters_with_the_same_peers_tie: "a=1:ab b=2:ab => Tie Tie",
        most_servers_win: "a=2:a b=1:abc c=1:abc => Foreign Use Use",
        dead_and_empty_servers_do_not_count:
            "a=1:abcdef b=1:abcdef c=2:c d=down e=empty f=empty => Use Use Foreign Use Use",
        member_that_lists_only_itself_is_foreign: "a=1:abc/7 b=1:abc/7 c=1:c => Use Use Foreign",
        one_surviving_node_serves_new_clients: "a=down b=down c=1:abc/7 => Use",
        split_brain_is_one_cluster: "a=1:axy/7 b=2:wby/7 c=3:c => Use Use Foreign",
        priority_clusters_with_other_peers_tie: "a=1:ax/7 b=2:by/8 => Tie Tie",
        changing_peers_keep_the_cluster: "a=1:ab/7 b=1:abc/8 c=empty => Use Use Use",
        empty_node_leads_to_its_peers: "a=empty B=1:abcd C=2:c D=1:abcd => Use Use Foreign Use",
        single_address_does_not_wait: "a=1:a a=dialing => Use",
        real_cluster_waits_briefly:
            "a=1:abc b=dialing c=dialing => Wait; later; a=1:abc b=dialing c=dialing => Use",
        wait_ends_once_the_result_is_certain: "a=1:ab b=1:ab c=dialing => Use Use",
        small_cluster_waits_briefly:
            "a=2:a b=dialing c=dialing => Wait; later; a=2:a b=dialing c=down => Use",
        redials_do_not_extend_the_wait: "a=1:a b=redialing => Use",
        late_independent_server_ties_before_a_grant: "a=1:a b=down => Use; a=1:a b=2:b => Tie Tie",
    }

    // Redirects and later changes.
    cases! {
        tie_keeps_the_cluster_in_use:
            "a=1:a b=down => Use; grant; a=1:a b=2:b => Use Foreign",
        rolling_restart_beside_a_stray_server:
            "a=1:abc b=1:abc c=2:c => Use Use Foreign; a=down b=1:abc c=2:c => Use Foreign;
             a=down b=down c=2:c => Foreign; a=1:abc b=down c=2:c => Use Foreign",
        redirect_to_another_id_is_refused: "a=1:abc a=1:abc B=2:b C=1:abc => Use Use Foreign Use",
        redirect_to_another_id_with_the_same_peers_is_refused: "a=1:ab/7 B=2:ab/7 => Use Foreign",
        each_side_of_a_split_brain_can_redirect:
            "a=1:abcd/7 b=2:abcd/7 C=1:abcd/7 D=2:abcd/7 => Use Use Use Use",
        merge_changes_the_id: "b=2:ab/7 => Use; b=1:ab/7 A=1:ab/7 => Use Use",
        discovered_node_keeps_the_id:
            "a=1:abc => Use; a=2:a a=2:a B=1:abc => Foreign Foreign Use; a=2:a B=down => Use",
        majority_outvotes_a_stray_server:
            "a=2:a b=down c=down => Use; grant; a=2:a b=1:abc c=down => Use Foreign;
             a=2:a b=1:abc c=1:abc => Foreign Use Use",
        minority_does_not_outvote:
            "a=1:abcde b=1:abcde c=1:abcde d=2:de e=2:de => Use Use Use Foreign Foreign;
             a=1:abcde b=down c=down d=2:de e=2:de => Use Foreign Foreign",
        ephemeral_restart_of_a_single_node: "a=1:a b=down => Use; grant; a=2:a b=down => Use",
        single_node_at_another_address_is_no_successor:
            "a=1:x b=down => Use; grant; a=1:x b=2:x => Use Foreign; a=dialing b=2:x => Foreign;
             a=3:x b=2:x => Use Foreign",
        ephemeral_survivor_has_not_learned_advertised_addresses:
            "a=1:abc/7 b=1:abc/7 c=down => Use Use; a=down b=down c=2:xyc/7 => Use",
        lost_disk_does_not_count:
            "a=1:abc b=1:abc c=1:abc => Use Use Use; a=empty b=empty c=1:abc => Use Use Use",
        membership_change_is_remembered:
            "a=1:abc b=1:abc => Use Use; a=1:abd b=down => Use; a=2:abc b=down => Foreign;
             a=2:abd b=down => Use",
        other_peers_need_more_than_half:
            "a=1:abcd b=down c=down d=down => Use; a=down b=2:bcd c=2:bcd d=down => Foreign Foreign;
             a=down b=2:bcd c=2:bcd d=2:bcd => Use Use Use",
        single_node_gains_peers: "a=1:a b=down => Use; grant; a=1:ab/7 b=down => Use",
        load_balancer_replaces_its_backend:
            "a=1:x a=dialing => Use; a=1:x a=2:y => Use Foreign; a=dialing a=2:y => Use",
    }
}
