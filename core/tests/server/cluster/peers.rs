//! Which connections a node admits as peers.
//!
//! A peer handshake consists of `J` lines. The last reply has a `version` field if the node has
//! admitted the peer. An *incarnation* identifies one run of a node.

use crate::nodes::Cluster;
use fairlock::Server;
use fairlock::server::ClusterMode::Priority;
use fairlock::server::Secret;
use fairlock_test_support::{RawClient, field, token};
use std::io::{ErrorKind, Read};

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

    let request = format!("mode=priority node={second} list={list} public={second} to={first}");
    let duplicate = format!("{request} incarnation=1");
    let handshake = |address, fields: &str| RawClient::connect(address).peer_handshake("", fields);

    // The incarnation is required.
    assert!(handshake(first, &request).starts_with("E ? - syntax"));

    // The first occurrence of a field counts, so each change overrides the valid request. Even
    // without a change, the incarnation is not that of the connected peer.
    for (change, expected) in [
        ("versions=98-99", "unsupported"),
        (&format!("list={second},{first}"), "incompatible"),
        (&format!("node={first}"), "another%20process"),
        ("", "another%20process"),
    ] {
        let reply = handshake(first, &format!("{change} {duplicate}"));
        assert!(field(&reply, "error").contains(expected), "{reply}");
    }

    // The real peer's rejection reveals its incarnation.
    let reply = handshake(second, &duplicate);
    let request = format!("{request} incarnation={}", field(&reply, "incarnation"));

    // An impostor is admitted with it, but is dropped for a frame of an impossible length.
    let mut impostor = RawClient::connect(first);
    let answer = impostor.peer_handshake("", &request);
    assert!(answer.contains(" version="), "{answer}");
    impostor.send(&u32::MAX.to_le_bytes());
    impostor.expect_eof();

    // A single node accepts no peers.
    let single = Server::builder().listen("127.0.0.1:0").start_blocking();
    let single = single.expect("start the server");
    let reply = handshake(single.address(), &duplicate);
    assert!(reply.contains("has%20no%20peers"), "{reply}");

    // The cluster is unharmed.
    cluster.until_synced(0);
    token(&RawClient::connect(first).request("A k 30 5"));
}

#[test]
fn connection_flood_does_not_block_peers() {
    let mut cluster = Cluster::planned(Priority, 2);
    cluster.start_node(0, |settings| settings.max_connections = 2);
    let address = cluster.addresses[0];
    let mut admitted: Vec<RawClient> = (0..2).map(|_| RawClient::connect(address)).collect();
    admitted.iter_mut().for_each(RawClient::expect_no_reply);

    // A cluster node keeps 64 sockets above its limit. Each flood is larger than that.
    for _ in 0..20 {
        let silent: Vec<RawClient> = (0..200).map(|_| RawClient::connect(address)).collect();
        let mut peer = RawClient::connect(address);
        let handshake = format!(
            "mode=priority node={} list={} public={} to={address} incarnation=1",
            cluster.addresses[1],
            cluster.list(),
            cluster.addresses[1]
        );
        assert!(peer.peer_handshake("", &handshake).contains(" version="));
        drop(silent);
    }
}

#[test]
fn only_authenticated_peers_exceed_the_limit() {
    let mut cluster = Cluster::planned(Priority, 2);
    cluster.start_node(0, |settings| {
        settings.max_connections = 2;
        settings.cluster_secret = Some(Secret::new("open sesame"));
    });
    let address = cluster.addresses[0];
    let mut admitted: Vec<RawClient> = (0..2).map(|_| RawClient::connect(address)).collect();
    admitted.iter_mut().for_each(RawClient::expect_no_reply);
    let connect = |prefix: &str| {
        let mut peer = RawClient::connect(address);
        peer.send(prefix.as_bytes());
        peer
    };

    // A connection that only starts a peer handshake is not admitted.
    let partial: Vec<RawClient> = (0..20).map(|_| connect("J ")).collect();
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
    assert!(admitted[0].request("S").contains(" connections=2 "));

    let handshake = format!(
        "mode=priority node={} list={} public=a:1 to={address} incarnation=1",
        cluster.addresses[1],
        cluster.list()
    );

    // Above the limit, the handshake deadline is only 200 ms, so retry on a busy machine.
    let is_answered_with = |secret: &str, expected: &str| {
        (0..20).any(|_| {
            let reply = connect("").peer_handshake(secret, &handshake);
            reply.contains(expected)
        })
    };
    assert!(is_answered_with(
        "wrong",
        "E ? - auth wrong or missing cluster secret"
    ));
    assert!(is_answered_with("open sesame", " version="));

    admitted.iter_mut().for_each(RawClient::expect_no_reply);
}
