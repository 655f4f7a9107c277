//! Peers whose connections go silent without closing, or which cannot be reached at all.

use super::harness::{DISCOVERY_TIMEOUT, FAILURE_TIMEOUT};
use super::network::{CONVERGE, ELECTION, Network, REDIAL, STABLE, STEP};

/// The old connections stay silent after the partition, so the nodes must dial new ones.
#[test]
fn split_brain_ends_without_retransmission() {
    let mut network = Network::cluster("ab", "ab");
    network.partitioned = true;
    network.run(STABLE);
    assert_eq!(network.serving(), "ab");

    network.partitioned = false;
    network.run(REDIAL);
    assert_eq!(network.serving(), "a");
}

#[test]
fn long_discovery_is_reported() {
    let mut network = Network {
        partitioned: true,
        ..Network::default()
    };
    network.start('b', 'b', "abc");
    network.run(FAILURE_TIMEOUT / 2);
    let reason = network.host('b').node.status().not_ready;
    assert_eq!(reason.unwrap(), "starting, no active node found yet");

    // The node explains its wait once that exceeds the failure timeout. It rounds up the remaining
    // 1.5 s of the discovery timeout.
    network.run(FAILURE_TIMEOUT);
    network.assert_blocked('b', "waiting up to 2s more for a:1, c:1, which");
    network.assert_blocked('b', "`discovery_timeout`");

    // Less than half of the discovery timeout is left.
    network.run(DISCOVERY_TIMEOUT / 2);
    assert_eq!(network.serving(), "b");
    assert_eq!(network.host('b').node.status().not_ready, None);
}

/// Only the standby notices the silence. Its redial must report that, so that the active node
/// replaces its own connection. Otherwise, a split brain would never end.
#[test]
fn receiver_reports_silent_connection() {
    let mut network = Network::cluster("ab", "ab");

    // Only the connection that `a` has dialed goes silent.
    network
        .connections
        .retain(|connection| connection.dialer.host != 'a');

    // The standby notices after the failure timeout, and redials.
    network.run(FAILURE_TIMEOUT + REDIAL);
    network.assert_keeps_serving("a");
}

#[test]
fn empty_replacement_is_not_listed_as_standby() {
    let mut network = Network::cluster("ab", "ab");
    let standbys = |network: &mut Network| {
        let cluster = network.host('a').node.cluster();
        cluster.priority().unwrap().standby_list()
    };
    assert_eq!(standbys(&mut network), "b:1");

    // The standby loses power, and is down for longer than the failure timeout.
    network.crash('b');
    network.connections.clear();
    network.moved = Some('b');
    network.run(3 * FAILURE_TIMEOUT);

    // It is replaced by an empty node, which the active node cannot dial yet.
    network.start('b', 'b', "ab");
    for _ in 0..ELECTION / STEP {
        network.run(STEP);
        assert_eq!(standbys(&mut network), "-");
    }

    // The new node syncs once it can be dialed.
    network.moved = None;
    network.run(CONVERGE);
    assert_eq!(standbys(&mut network), "b:1");
}
