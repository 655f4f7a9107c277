//! Seeds that a search has found. Each one once failed a check, because of a bug in the product or
//! in the simulator.
//!
//! A change to the engine or the session can alter a seed's run. Each comment describes the run
//! that failed, and the test only requires that the seed still passes every check.

use crate::Result;
use fairlock_simulation::{ClusterMode, Faults, run_seed};

/// The random run behind `restarts::grant_lost_with_power_returns_with_a_late_peer`.
#[test]
fn grant_lost_with_power_in_ordinary_operations() -> Result {
    run_seed(ClusterMode::Priority, Faults::Ordinary, 20270103001501).result
}

/// Two clocks drift apart while the cluster settles, and a handoff follows. The checker must allow
/// for that drift in the deadline of a restarted lease.
#[test]
fn clock_drift_does_not_make_a_lease_look_late() -> Result {
    run_seed(ClusterMode::Priority, Faults::Dials, 20270105001889).result
}

/// A node defers a renewal while it takes over, and the checker first sees the lease before the node
/// has processed that renewal.
#[test]
fn deferred_renewal_does_not_make_a_lease_look_late() -> Result {
    run_seed(ClusterMode::Raft, Faults::Ordinary, 20270106011534).result
}

/// The only live node has lost its state, and lists other peers. A client refuses it as another
/// cluster, so its renewal waits until the first node returns.
#[test]
fn client_has_no_service_from_another_cluster() -> Result {
    run_seed(ClusterMode::Priority, Faults::Mixed, 20270106006087).result
}

/// A paused leader resumes, steps down and leads again before it handles a closed connection. The
/// leader in between has delivered that connection's unsent grant, which must not be revoked.
#[test]
fn grant_that_another_leader_has_delivered_is_kept() -> Result {
    run_seed(ClusterMode::Raft, Faults::Balancer, 20270105001220).result
}

/// A health check during a handoff makes the balancer omit the new leader for a second. The checker
/// must count that time as an outage, which can explain the loss of a lock.
#[test]
fn leader_omitted_by_the_balancer_is_an_outage() -> Result {
    run_seed(ClusterMode::Raft, Faults::Balancer, 20270105008612).result
}

/// The active node is killed, and a client waits 0.75 s for its direct dial, which is dropped. The
/// checker must count that time as an outage too.
#[test]
fn exit_behind_dropped_dials_is_an_outage() -> Result {
    run_seed(ClusterMode::Priority, Faults::Balancer, 20270105005187).result
}

/// A node is still stopping when the simulator starts all nodes. It must be started later, because
/// the next fault closes the port of another node and expects a healthy one to serve.
#[test]
fn all_nodes_start_before_a_port_is_closed() -> Result {
    run_seed(ClusterMode::Priority, Faults::Dials, 20270105010702).result
}

/// Forced releases end both grants of an acquire without `retry_for` before they are replicated.
/// The client has one attempt per connection, so the checker must accept that the acquire fails.
#[test]
fn forced_releases_may_use_up_the_attempts() -> Result {
    run_seed(ClusterMode::Priority, Faults::Tokens, 20270105019338).result
}

/// The random run behind `restarts::wall_clocks_decide_between_diverged_journals`.
/// Only one of two diverged journals can win, so the checker must not require the locks of both.
#[test]
fn diverged_journal_may_lose_to_a_higher_term() -> Result {
    run_seed(ClusterMode::Priority, Faults::Ordinary, 20270106004482).result
}

/// All ephemeral nodes restart in the second of a failover, and the new term equals the lost one.
/// Only restricted clients know the higher token, so the checker must not expect a later term.
#[test]
fn ephemeral_cluster_may_repeat_the_term_of_the_same_second() -> Result {
    run_seed(ClusterMode::Priority, Faults::Tokens, 20270108005955).result
}

/// The role leaves a node and returns while a relay to it is open. The relay gets new requests, and
/// must give them up a second time after the repair.
#[test]
fn relay_that_was_needed_again_still_retires() -> Result {
    run_seed(ClusterMode::Priority, Faults::Tokens, 20270108013048).result
}

/// The active node is killed, and its host goes offline 3 ms later. A client's redial gets no
/// refusal, so the checker must count the same outage as after power loss.
#[test]
fn exit_of_a_host_that_goes_offline_is_an_outage() -> Result {
    run_seed(ClusterMode::Priority, Faults::Ordinary, 20270108001550).result
}

/// A new leader has deferred a renewal, and each of its commits takes 0.46 s. The checker must count
/// the wait for those commits as an outage, as it does for a renewal that arrives later.
#[test]
fn commit_of_a_deferred_renewal_is_an_outage() -> Result {
    run_seed(ClusterMode::Raft, Faults::Ordinary, 20270108009254).result
}

/// A client keeps the spare from an earlier cut, because it has carried `release_after_disconnect`.
/// In the next cut it dials no further spare, and must still ask for a relay.
#[test]
fn client_with_a_stalled_spare_is_relayed() -> Result {
    run_seed(ClusterMode::Raft, Faults::Mixed, 20270109006264).result
}

/// A closed client still holds a lock when the next cut begins. The simulator must replace it before
/// it expects every client to get a free key.
#[test]
fn closed_client_is_replaced_before_the_next_cut() -> Result {
    run_seed(ClusterMode::Raft, Faults::Tokens, 20270109000984).result
}

/// After a pause of the leader, a client has a spare and three relays beside the connection that it
/// uses. It closes those four just as a forced release is reported, so the fifth must get the report.
#[test]
fn forced_release_is_reported_while_relays_close() -> Result {
    run_seed(ClusterMode::Raft, Faults::Tokens, 20270109013097).result
}

/// A waiter moves from a relay to a direct connection that is losing packets. The relay must stay open
/// until the node has read the moved request, or the waiter loses its position.
#[test]
fn relay_retires_only_once_its_waiters_have_moved() -> Result {
    run_seed(ClusterMode::Priority, Faults::Mixed, 20270109006543).result
}

/// The leader's disk stalls just after a forced release, so the holder's verification cannot commit.
/// The checker must count that wait as an outage, as it does for a lease.
#[test]
fn commit_of_a_verification_is_an_outage() -> Result {
    run_seed(ClusterMode::Raft, Faults::Tokens, 20270109003414).result
}
