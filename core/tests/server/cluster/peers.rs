//! Which connections a node admits as peers.
//!
//! A peer handshake consists of `J` lines. The last reply has a `version` field if the node has
//! admitted the peer. An *incarnation* identifies one run of a node.

use crate::nodes::Cluster;
use fairlock::Server;
use fairlock::server::ClusterMode::Priority;
use fairlock::server::Secret;
use fairlock_test_support::{RawClient, field};
use std::io::{ErrorKind, Read};
use std::net::SocketAddr;

/// The `max_connections` of a node that the test fills with clients.
const MAX_CONNECTIONS: u32 = 2;

/// Opens `MAX_CONNECTIONS` client connections, and waits until the node has admitted them.
fn fill_with_clients(address: SocketAddr) -> Vec<RawClient> {
    let mut clients: Vec<RawClient> = (0..MAX_CONNECTIONS)
        .map(|_| RawClient::connect(address))
        .collect();
    for client in &mut clients {
        client.expect_no_reply();
    }
    clients
}

/// Repeats a handshake with a full node until the reply contains `expected`.
#[track_caller]
fn assert_handshake_reply(address: SocketAddr, secret: &str, fields: &str, expected: &str) {
    // Above the limit, the handshake deadline is only 200 ms, which a loaded machine can miss.
    const ATTEMPTS: u32 = 20;

    for _ in 0..ATTEMPTS {
        let reply = RawClient::connect(address).peer_handshake(secret, fields);
        if reply.contains(expected) {
            return;
        }
    }
    panic!("no reply contained {expected:?}");
}

#[test]
fn incompatible_peers_are_rejected() {
    let cluster = Cluster::running(Priority, 2);
    let first = cluster.addresses[0];
    let second = cluster.addresses[1];
    let list = cluster.list();

    // Malformed handshakes.
    for line in ["J", "J 4", "J nonce=1"] {
        let reply = RawClient::connect(first).request(line);
        assert!(reply.starts_with("E ? - syntax"), "{line}: {reply}");
    }

    // The test poses as the second node, on a cluster without a secret.
    let request = format!("mode=priority node={second} list={list} public={second} to={first}");
    let wrong_incarnation = format!("{request} incarnation=1");
    let handshake = |address, fields: &str| RawClient::connect(address).peer_handshake("", fields);

    // The incarnation is required.
    assert!(handshake(first, &request).starts_with("E ? - syntax"));

    // The first occurrence of a field counts, so each change overrides the valid request.
    for (change, expected) in [
        // Far above any format version that exists.
        ("versions=98-99", "unsupported"),
        (&format!("list={second},{first}"), "incompatible"),
        (&format!("node={first}"), "another%20process"),
        // Even without a change, the incarnation is not that of the connected peer.
        ("", "another%20process"),
    ] {
        let reply = handshake(first, &format!("{change} {wrong_incarnation}"));
        assert!(field(&reply, "error").contains(expected), "{reply}");
    }

    // The real peer's rejection reveals its incarnation.
    let reply = handshake(second, &wrong_incarnation);
    let request = format!("{request} incarnation={}", field(&reply, "incarnation"));

    // An impostor is admitted with it. It sends a frame of an impossible length, and its connection
    // ends.
    let mut impostor = RawClient::connect(first);
    let answer = impostor.peer_handshake("", &request);
    assert!(answer.contains(" version="), "{answer}");
    impostor.send(&u32::MAX.to_le_bytes());
    impostor.expect_eof();

    // A single node accepts no peers.
    let single = Server::builder().listen("127.0.0.1:0").start_blocking();
    let single = single.expect("start the server");
    let reply = handshake(single.address(), &wrong_incarnation);
    assert!(reply.contains("has%20no%20peers"), "{reply}");

    // The cluster is unharmed.
    cluster.until_synced(0);
    let mut client = RawClient::connect(first);
    client.acquire("A k 30 5");
}

/// Silent connections must not occupy all the sockets that a full node keeps for its peers.
#[test]
fn connection_flood_does_not_block_peers() {
    const FLOODS: u32 = 20;
    // More than the 64 sockets that a cluster node keeps above its limit.
    const FLOOD_SIZE: u32 = 200;

    let mut cluster = Cluster::planned(Priority, 2);
    cluster.start_node(0, |settings| settings.max_connections = MAX_CONNECTIONS);
    let address = cluster.addresses[0];
    let _admitted = fill_with_clients(address);

    for _ in 0..FLOODS {
        let silent: Vec<RawClient> = (0..FLOOD_SIZE)
            .map(|_| RawClient::connect(address))
            .collect();
        let mut peer = RawClient::connect(address);
        let handshake = format!(
            "mode=priority node={} list={} public={} to={address} incarnation=1",
            cluster.addresses[1],
            cluster.list(),
            cluster.addresses[1]
        );
        let reply = peer.peer_handshake("", &handshake);
        assert!(reply.contains(" version="), "{reply}");
        drop(silent);
    }
}

#[test]
fn only_authenticated_peers_exceed_the_limit() {
    // Fewer than the 64 sockets that a cluster node keeps above its limit, so none is evicted.
    const PARTIAL_HANDSHAKES: u32 = 20;

    let mut cluster = Cluster::planned(Priority, 2);
    cluster.start_node(0, |settings| {
        settings.max_connections = MAX_CONNECTIONS;
        settings.cluster_secret = Some(Secret::new("open sesame"));
    });
    let address = cluster.addresses[0];
    let mut admitted = fill_with_clients(address);

    // A connection that only starts a peer handshake is closed instead of admitted.
    let mut partial = Vec::new();
    for _ in 0..PARTIAL_HANDSHAKES {
        let mut peer = RawClient::connect(address);
        peer.send(b"J ");
        partial.push(peer);
    }
    for peer in partial {
        let mut reply = String::new();
        match peer.socket().read_to_string(&mut reply) {
            Ok(_) => assert!(
                reply.is_empty() || reply.starts_with("E ? - busy "),
                "{reply}"
            ),
            Err(error) => assert_eq!(error.kind(), ErrorKind::ConnectionReset),
        }
    }
    let status = admitted[0].request("S");
    assert_eq!(field(&status, "connections"), MAX_CONNECTIONS.to_string());

    // A complete handshake succeeds only with the cluster secret.
    let handshake = format!(
        "mode=priority node={} list={} public=a:1 to={address} incarnation=1",
        cluster.addresses[1],
        cluster.list()
    );
    let rejection = "E ? - auth wrong or missing cluster secret";
    assert_handshake_reply(address, "wrong", &handshake, rejection);
    assert_handshake_reply(address, "open sesame", &handshake, " version=");

    // The peer has displaced no client.
    for client in &mut admitted {
        client.expect_no_reply();
    }
}
