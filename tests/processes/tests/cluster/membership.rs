//! Peers that a node must reject: with a wrong secret, a conflicting list, or malformed traffic.

use fairlock_test_support::{Cluster, RawClient, TempDir, fairlock, field, outcome, token};
use std::io::{Read, Write};
use std::process::Command;
use std::time::{Duration, Instant};

/// Returns `command` with a different value for `option`.
fn with_option(command: &Command, option: &str, value: &str) -> Command {
    let mut changed = Command::new(command.get_program());
    let mut arguments = command.get_args();
    while let Some(argument) = arguments.next() {
        changed.arg(argument);
        if argument == option {
            arguments.next();
            changed.arg(value);
        }
    }
    changed
}

/// Asserts that a rejected node does not serve, for six times its discovery timeout of 0.5 s.
fn assert_stays_starting(cluster: &Cluster, index: usize) {
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(3) {
        let status = cluster.status(index);
        assert_eq!(field(&status, "role"), "starting", "{status}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn rejects_wrong_cluster_secret() {
    let dir = TempDir::new("secrets");
    let right = dir.write("right", "open sesame\n");
    let wrong = dir.write("wrong", "open says me\n");
    let secret = [
        "--cluster-secret-file",
        &right,
        "--discovery-timeout",
        "0.5",
    ];
    let mut cluster = Cluster::stopped(3, &secret);
    cluster.start_node(0);
    cluster.start_node(1);
    cluster.until_synced(0);
    let held = token(&RawClient::connect(cluster.address(0)).request("A k 600 5"));

    // Node 2 starts with the wrong secret, and is rejected.
    let command = with_option(&cluster.command(2), "--cluster-secret-file", &wrong);
    cluster.start_node_with(2, command);
    cluster.until_logged(0, "wrong or missing cluster secret");
    cluster.until_logged(2, "wrong or missing cluster secret");
    assert_stays_starting(&cluster, 2);

    // The other nodes are unaffected.
    cluster.until_synced_among(0, |index| index != 2);
    let reply = RawClient::connect(cluster.address(0)).request("I k");
    assert!(reply.starts_with(&format!("I k held {held} ")), "{reply}");

    // With the right secret, it joins.
    cluster.kill(2);
    cluster.start_node(2);
    cluster.until_synced(0);
}

#[test]
fn rejects_reordered_peer_list_but_accepts_a_longer_one() {
    let mut cluster = Cluster::stopped(3, &["--discovery-timeout", "0.5"]);
    cluster.start_node(0);
    cluster.start_node(1);
    cluster.until_synced(0);

    // A node that lists the peers in another order is rejected.
    let servers = cluster.servers();
    let reordered = [&*servers[1], &*servers[0], &*servers[2]].join(",");
    let command = with_option(&cluster.command(2), "--peers", &reordered);
    cluster.start_node_with(2, command);
    cluster.until_logged(2, "peer rejected this node");
    cluster.until_logged(0, "rejected peer connection");
    cluster.until_logged(2, "configuration conflict, not serving");

    let status = fairlock(["status", "--servers", &cluster.list()]);
    let output = outcome(status);
    let text = output.err;
    assert_eq!(output.code, 1, "{text}");
    assert!(text.contains("has a problem: rejected by peer"), "{text}");

    assert_stays_starting(&cluster, 2);
    cluster.until_synced_among(0, |index| index != 2);
    cluster.kill(2);

    // A list with an extra node at the end is accepted, and the difference is logged.
    let longer = format!("{},127.0.0.1:1", cluster.list());
    let command = with_option(&cluster.command(2), "--peers", &longer);
    cluster.start_node_with(2, command);
    cluster.until_logged(0, "peer lists differ");
    assert!(cluster.log(0).contains(&longer));
    cluster.until_synced(0);
}

/// What a connection sends before its garbage.
enum Prefix {
    Nothing,
    /// The handshake of the node that is `offset` places after the target. This impostor displaces
    /// the real peer's link.
    Handshake {
        offset: usize,
    },
    PartialHandshake,
}

#[test]
fn malformed_peer_traffic_is_harmless() {
    let cluster = Cluster::start(3);
    let term = field(&cluster.status(0), "term").to_owned();
    let held = token(&RawClient::connect(cluster.address(0)).request("A k 600 5"));

    // Returns the handshake fields with which node `number` would connect to node `target`.
    let list = cluster.list();
    let handshake = |number: usize, target: usize| {
        let node = cluster.address(number);
        let to = cluster.address(target);
        let fields = format!("mode=priority node={node} list={list} public={node} to={to}");
        // The real peer's rejection reveals its incarnation.
        let reply = RawClient::connect(node).peer_handshake("", &format!("{fields} incarnation=1"));
        format!("{fields} incarnation={}", field(&reply, "incarnation"))
    };

    // The lengths of the cycles are coprime, so every node receives every prefix.
    let prefixes = [
        Prefix::Nothing,
        Prefix::Handshake { offset: 1 },
        Prefix::Handshake { offset: 2 },
        Prefix::PartialHandshake,
    ];
    let mut random = 0x9E37_79B9_7F4A_7C15_u64;
    for (round, prefix) in (0..60).zip(prefixes.iter().cycle()) {
        let target = round % 3;
        let mut client = RawClient::connect(cluster.address(target));
        let mut socket = client.socket().try_clone().expect("clone socket");
        let mut bytes = Vec::new();

        match prefix {
            Prefix::Nothing => {}
            Prefix::Handshake { offset } => {
                let reply = client.peer_handshake("", &handshake((target + offset) % 3, target));
                assert!(reply.contains(" version="), "{reply}");
            }
            Prefix::PartialHandshake => {
                bytes.extend(format!("J nonce={}\nJ ", "0".repeat(64)).bytes())
            }
        }

        // Some impostors start with the largest possible frame length.
        if round % 8 == 1 {
            bytes.extend_from_slice(&u32::MAX.to_le_bytes());
        }
        // Between 100 and 800 bytes from a linear congruential generator.
        for _ in 0..100 {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            bytes.extend_from_slice(&random.to_le_bytes()[..1 + round % 8]);
        }

        // The node may close the connection during the write.
        let _ = socket.write_all(&bytes);
        let _ = socket.shutdown(std::net::Shutdown::Write);
        let _ = socket.read_to_end(&mut Vec::new());
    }

    // The cluster has kept its term and its lock.
    cluster.until_synced(0);
    assert_eq!(field(&cluster.status(0), "term"), term);
    let reply = RawClient::connect(cluster.address(0)).request("I k");
    assert!(reply.starts_with(&format!("I k held {held} ")), "{reply}");

    for index in 0..3 {
        let log = cluster.log(index);
        assert!(!log.contains("panic"), "{log}");
    }
}
