//! Grants that wait for a standby.
//!
//! The lines are those of `docs/protocol.md`: `A key lease wait` (acquire), `R` (release),
//! `I` (inspect) and `P` (ping).

use super::connect_with_id;
use crate::nodes::Cluster;
use fairlock::server::ClusterMode::Priority;
use fairlock_test_support::token;

/// The server handles two requests that arrive together before the standby can acknowledge the
/// first. Only grants wait, so the other reply overtakes the grant.
#[test]
fn grants_wait_for_the_standby() {
    // The number is arbitrary. The stages after the loop need only the first two grants.
    const GRANTS: u32 = 100;

    let mut cluster = Cluster::planned(Priority, 2);
    cluster.start_node(0, |_| {});
    cluster.start_node(1, |_| {});
    cluster.until_synced(0);

    // The reply to each ping overtakes the grant that was requested before it.
    let mut client = connect_with_id(cluster.addresses[0], 'a');
    let mut tokens = Vec::new();
    for number in 0..GRANTS {
        client.send(format!("A k{number} 30 5 #{number}\nP\n").as_bytes());
        assert_eq!(client.read_line(), "P");
        tokens.push(token(&client.read_line()));
    }
    assert!(tokens.is_sorted());

    // A waiter's grant waits as well. Otherwise it would precede the reply to the release.
    let mut waiter = connect_with_id(cluster.addresses[0], 'b');
    waiter.send_line("A k0 30 0 #1");
    waiter.expect_no_reply();
    assert_eq!(
        waiter.request(&format!("R k0 {} #2", tokens[0])),
        "R k0 ok #2"
    );
    token(&waiter.read_line());

    // The waiter has released the other client's lock, so that client is notified.
    assert_eq!(client.read_line(), format!("! ended k0 {}", tokens[0]));

    // A retry gets the same token. The tag `#1.1` marks it as a retry of request `#1`.
    assert_eq!(
        client.request("A k1 30 5 #1.1"),
        format!("A k1 {} #1.1", tokens[1])
    );
}

#[test]
fn grants_do_not_wait_for_a_missing_standby() {
    let mut cluster = Cluster::planned(Priority, 2);
    cluster.start_node(0, |_| {});
    cluster.wait_for(0, "role=active");

    let mut client = connect_with_id(cluster.addresses[0], 'a');

    // No standby has ever connected.
    token(&client.request("A k 30 5 #1"));
    assert!(client.request("I k").starts_with("I k held"));

    // Grants continue once a standby has joined.
    cluster.start_node(1, |_| {});
    cluster.until_synced(0);
    token(&client.request("A other 30 5 #2"));
}

#[test]
fn standby_restart_does_not_block_grants() {
    let mut cluster = Cluster::planned(Priority, 2);
    cluster.start_node(0, |_| {});
    cluster.start_node(1, |_| {});
    cluster.until_synced(0);

    let mut client = connect_with_id(cluster.addresses[0], 'a');
    token(&client.request("A first 30 5 #1"));

    // Grants continue while the standby is down, and after it has returned.
    cluster.stop(1);
    token(&client.request("A second 30 5 #2"));

    cluster.start_node(1, |_| {});
    cluster.until_synced(0);
    token(&client.request("A third 30 5 #3"));
}
