//! Peers that a node must reject: with a wrong secret, a conflicting list, or malformed traffic.

use fairlock_test_support::{Cluster, RawClient, TempDir, clean_command, fairlock, field, outcome};
use std::ffi::OsStr;
use std::io::{Read, Write};
use std::process::Command;
use std::time::{Duration, Instant};

/// A node that was not rejected would become active alone after this time.
const SHORT_DISCOVERY: &str = "--discovery-timeout=0.5";

/// Returns `command` with a different value for `option`.
fn with_option(command: &Command, option: &str, value: &str) -> Command {
    let mut arguments: Vec<&OsStr> = command.get_args().collect();
    let position = arguments.iter().position(|argument| *argument == option);
    arguments[position.expect("the command has the option") + 1] = OsStr::new(value);

    clean_command(command.get_program(), arguments)
}

/// Asserts that a rejected node does not serve, long after its discovery timeout.
fn assert_stays_starting(cluster: &Cluster, index: usize) {
    /// Six times the timeout of [`SHORT_DISCOVERY`].
    const OBSERVATION: Duration = Duration::from_secs(3);
    const POLL_INTERVAL: Duration = Duration::from_millis(50);

    let started = Instant::now();
    while started.elapsed() < OBSERVATION {
        let status = cluster.status(index);
        assert_eq!(field(&status, "role"), "starting", "{status}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Asserts that the key `k` is held with `token` on node 0.
#[track_caller]
fn assert_held(cluster: &Cluster, token: u64) {
    let reply = cluster.node(0).connect().request("I k");
    assert!(reply.starts_with(&format!("I k held {token} ")), "{reply}");
}

#[test]
fn rejects_wrong_cluster_secret() {
    let dir = TempDir::new("secrets");
    let right = dir.write("right", "open sesame\n");
    let wrong = dir.write("wrong", "open says me\n");
    let mut cluster = Cluster::stopped(3, &["--cluster-secret-file", &right, SHORT_DISCOVERY]);
    cluster.start_node(0);
    cluster.start_node(1);
    cluster.until_synced(0);
    let held = cluster.node(0).connect().acquire("A k 600 5");

    // Node 2 starts with the wrong secret, and is rejected.
    let command = with_option(&cluster.command(2), "--cluster-secret-file", &wrong);
    cluster.start_node_with(2, command);
    cluster.until_logged(0, "wrong or missing cluster secret");
    cluster.until_logged(2, "wrong or missing cluster secret");
    assert_stays_starting(&cluster, 2);

    // The other nodes are unaffected.
    cluster.until_synced_among(0, |index| index != 2);
    assert_held(&cluster, held);

    // With the right secret, it joins.
    cluster.kill(2);
    cluster.start_node(2);
    cluster.until_synced(0);
}

#[test]
fn rejects_reordered_peer_list_but_accepts_a_longer_one() {
    let mut cluster = Cluster::stopped(3, &[SHORT_DISCOVERY]);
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

    // `fairlock status` reports the conflict.
    let output = outcome(fairlock(["status", "--servers", &cluster.list()]));
    let text = output.err;
    assert_eq!(output.code, 1, "{text}");
    assert!(text.contains("has a problem: rejected by peer"), "{text}");

    // The node never serves, and the others are unaffected.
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
#[derive(Clone, Copy)]
enum Prefix {
    Nothing,
    /// The handshake of the node that is `offset` places after the target. This impostor displaces
    /// the real peer's link.
    Handshake {
        offset: usize,
    },
    PartialHandshake,
}

/// Returns the handshake fields with which node `from` would connect to node `target`.
fn handshake_fields(cluster: &Cluster, from: usize, target: usize) -> String {
    let node = cluster.address(from);
    let to = cluster.address(target);
    let list = cluster.list();
    let fields = format!("mode=priority node={node} list={list} public={node} to={to}");

    // The real peer's rejection reveals its incarnation.
    let reply = RawClient::connect(node).peer_handshake("", &format!("{fields} incarnation=1"));
    format!("{fields} incarnation={}", field(&reply, "incarnation"))
}

/// Reproducible bytes from a linear congruential generator.
struct Garbage {
    state: u64,
}

impl Garbage {
    /// The value is arbitrary.
    const SEED: u64 = 0x9E37_79B9_7F4A_7C15;
    /// The multiplier of Knuth's MMIX generator.
    const MULTIPLIER: u64 = 6_364_136_223_846_793_005;

    /// Returns the first `width` bytes of each of the next 100 numbers.
    fn generate(&mut self, width: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        for _ in 0..100 {
            self.state = self.state.wrapping_mul(Self::MULTIPLIER).wrapping_add(1);
            bytes.extend_from_slice(&self.state.to_le_bytes()[..width]);
        }
        bytes
    }
}

#[test]
fn malformed_peer_traffic_is_harmless() {
    const NODES: usize = 3;
    /// Their number is coprime with `NODES`, so every node receives every prefix.
    const PREFIXES: [Prefix; 4] = [
        Prefix::Nothing,
        Prefix::Handshake { offset: 1 },
        Prefix::Handshake { offset: 2 },
        Prefix::PartialHandshake,
    ];
    /// Five rounds for each combination.
    const ROUNDS: usize = 5 * NODES * PREFIXES.len();

    let cluster = Cluster::start(NODES);
    let term = field(&cluster.status(0), "term").to_owned();
    let held = cluster.node(0).connect().acquire("A k 600 5");

    let mut garbage = Garbage {
        state: Garbage::SEED,
    };
    for round in 0..ROUNDS {
        let target = round % NODES;
        let mut client = cluster.node(target).connect();
        let mut bytes = Vec::new();

        let prefix = PREFIXES[round % PREFIXES.len()];
        match prefix {
            Prefix::Nothing => {}
            Prefix::Handshake { offset } => {
                let fields = handshake_fields(&cluster, (target + offset) % NODES, target);
                let reply = client.peer_handshake("", &fields);
                assert!(reply.contains(" version="), "{reply}");
            }
            Prefix::PartialHandshake => {
                // A valid greeting, whose nonce has 64 hex digits, and the start of the next line.
                bytes.extend(format!("J nonce={}\nJ ", "0".repeat(64)).bytes());
            }
        }

        // In every other pass through the prefixes, one impostor announces the longest frame.
        let is_even_pass = round % (2 * PREFIXES.len()) < PREFIXES.len();
        if is_even_pass && matches!(prefix, Prefix::Handshake { offset: 1 }) {
            bytes.extend_from_slice(&u32::MAX.to_le_bytes());
        }

        // The garbage has 100 to 800 bytes.
        let width = 1 + round % size_of::<u64>();
        let noise = garbage.generate(width);
        bytes.extend(noise);

        // The node may close the connection during the write.
        let mut socket = client.socket();
        let _ = socket.write_all(&bytes);
        let _ = socket.shutdown(std::net::Shutdown::Write);
        let _ = socket.read_to_end(&mut Vec::new());
    }

    // The cluster has kept its term and its lock.
    cluster.until_synced(0);
    assert_eq!(field(&cluster.status(0), "term"), term);
    assert_held(&cluster, held);

    for index in 0..NODES {
        let log = cluster.log(index);
        assert!(!log.contains("panic"), "{log}");
    }
}
