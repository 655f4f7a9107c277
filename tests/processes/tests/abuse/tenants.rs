//! One restricted user floods a cluster with each kind of request, while another uses it.

use crate::MIB;
use fairlock_protocol::limits::NAME_BYTES;
use fairlock_test_support::{Cluster, RawClient, TempDir, field, wait_for};
use rustix::net::sockopt::set_socket_linger;
use std::io::{BufRead, BufReader, Write};
use std::net::{Shutdown, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

const USERS: &str = r#"
[[user]]
name = "flooder"
secret = "flooder-password"
key_prefixes = ["f"]
permissions = ["lock", "inspect", "list"]
max_memory = "8MiB"

[[user]]
name = "other"
secret = "other-password"
key_prefixes = ["o"]
permissions = ["lock"]
"#;

const NODES: usize = 3;

/// The number of connections in each flood.
const CONNECTIONS: usize = 4;

/// The number of times that the node must execute each connection's template during a flood.
const LINES: usize = 1000;
/// A divisor of [`LINES`], so that a write ends exactly there.
const LINES_PER_WRITE: usize = 250;
/// The number of rounds of calls that the other user must then complete while the flood goes on.
const ROUNDS: usize = 5;

/// Limits a flood in case the other user gets no answer.
const MAX_WRITES: usize = 4000;

/// The limit for each node's memory after all floods. It is a generous margin.
const MAX_RSS: u64 = 256 * MIB;

// The client IDs. Each flooding connection has its own, from `FIRST_FLOOD_ID` upwards.
const OTHER_ID: usize = 1;
const HOLDER_ID: usize = 2;
const FIRST_FLOOD_ID: usize = 10;

/// Connects as `user`, with the client ID `id`, and reports `seen` as the highest token so far.
fn login(address: SocketAddr, user: &str, id: usize, seen: u64) -> RawClient {
    let mut client = RawClient::connect(address);
    // The name is part of most records, so a long one amplifies a request.
    let name = "%20".repeat(NAME_BYTES);
    let reply = client.request(&format!(
        "H 1 id={id:032x} name={name} seen={seen} auth={user}:{user}-password"
    ));
    assert!(reply.starts_with("H 1 "), "{reply}");
    client
}

/// Connects as the other user, which reports the lowest possible token.
fn login_other(address: SocketAddr) -> RawClient {
    login(address, "other", OTHER_ID, 1)
}

/// Sends `template` repeatedly, with `{n}` replaced by a counter, until the socket is shut down.
fn flood(client: &RawClient, template: &str) {
    for write in 0..MAX_WRITES {
        let first = write * LINES_PER_WRITE + 1;
        let last = (write + 1) * LINES_PER_WRITE;
        let mut lines: String = (first..=last)
            .map(|n| template.replace("{n}", &n.to_string()) + "\n")
            .collect();
        // The reply to this ping tells `read_replies` that `LINES` requests were executed.
        if last == LINES {
            lines.push_str("P #0\n");
        }

        let written = client.socket().write_all(lines.as_bytes());
        if written.is_err() {
            break;
        }
    }
}

/// Discards replies, and counts the connection in `executed` once it has passed `LINES` requests.
fn read_replies(client: &RawClient, executed: &AtomicUsize) {
    let mut lines = BufReader::new(client.socket())
        .lines()
        .map_while(Result::ok);
    let answered = lines.any(|line| line == "P #0");

    // A connection that fails counts too, so that the test cannot hang.
    executed.fetch_add(1, Relaxed);
    assert!(answered, "the flood was not executed");

    // Keep reading, so that unread replies do not stop the flood.
    lines.for_each(drop);
}

/// Ends a flood, also when an assertion fails.
struct StopOnDrop<'a>(&'a [RawClient]);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        for client in self.0 {
            // Resets the connection, so that the node does not execute the buffered requests.
            let _ = set_socket_linger(client.socket(), Some(Duration::ZERO));
            let _ = client.socket().shutdown(Shutdown::Both);
        }
    }
}

/// Returns the template of each flood. The flooder holds `f` with the token `own`, and the other
/// user holds `o-held` with the token `held`.
fn templates(own: u64, held: u64) -> Vec<String> {
    // With the counter appended, this stays below the limit of 512 bytes for a key.
    let long = "f".repeat(500);
    let stale = own - 1;
    vec![
        // Acquires that retry one request.
        "A f 9 0 #1".to_owned(),
        // Acquires that each add a waiter.
        "A f 9 0 #{n}".to_owned(),
        // Tries of a held key.
        "A f 9 - #{n}.1".to_owned(),
        // Large grants that expire soon.
        format!("A {long}{{n}} 0.05 - value={long}"),
        // Shared grants.
        "A f-shared 0.5 - mode=shared".to_owned(),
        // Acquires of a forbidden key.
        "A o-held 9 0".to_owned(),
        // Renewals.
        format!("K f {own} 3600"),
        // Stale releases, and forced releases of a forbidden key.
        format!("R f{{n}} {stale}"),
        format!("R o-held {held} force=1"),
        // Attaches with a stale token.
        format!("D f {stale} 9 #{{n}}"),
        // Cancellations, for an allowed and a forbidden key.
        "C f #{n}.1".to_owned(),
        "C o-held #{n}.1".to_owned(),
        // Observers of long keys.
        format!("O {long}{{n}} - #{{n}}"),
        // Queries of one key, and listings of a prefix without keys.
        "I f\nW f 10\nB f 10".to_owned(),
        "L f-none 1".to_owned(),
        // The requests without a key, the last of which is invalid.
        "H 1\nP\nS\nG list\n?".to_owned(),
    ]
}

/// Starts a cluster with [`USERS`]. Its configuration files are written to `dir`.
fn start_cluster(mode: &str, dir: &TempDir) -> Cluster {
    let users = dir.write("users.toml", USERS);
    let secret = dir.write("cluster-secret", "0123456789abcdef0123456789abcdef");
    let arguments = [
        "--cluster-mode",
        mode,
        "--users-file",
        &users,
        "--cluster-secret-file",
        &secret,
        // The flood and three debug builds may share one core with other tests.
        "--failure-timeout",
        "5",
        // Whichever node becomes active first must stay active.
        "--preempt=false",
    ];

    let mut cluster = Cluster::stopped(NODES, &arguments);
    for index in 0..NODES {
        cluster.start_node(index);
    }
    cluster
}

/// Waits until a node is active and has two synced standbys, and returns its address.
/// [`Cluster::until_synced`] cannot do that, because it does not log in.
fn wait_for_active(cluster: &Cluster) -> SocketAddr {
    // Use new connections, because older ones are notified when the cluster has formed.
    let is_ready = |address: &SocketAddr| {
        let status = login_other(*address).request("S");
        let is_active = status.starts_with("S ") && status.contains("role=active");
        // The field lists the synced standbys, so it has a comma once there are two.
        is_active && field(&status, "standbys").contains(',')
    };

    wait_for("two synced standbys", || {
        (0..NODES)
            .map(|index| cluster.address(index))
            .find(is_ready)
    })
}

/// Floods the node with `template` on each of `flooders`, and meanwhile repeats `round`.
fn during_flood(flooders: &[RawClient], template: &str, mut round: impl FnMut()) {
    let executed = AtomicUsize::new(0);
    thread::scope(|scope| {
        let _stop = StopOnDrop(flooders);
        for client in flooders {
            scope.spawn(|| flood(client, template));
            scope.spawn(|| read_replies(client, &executed));
        }

        while executed.load(Relaxed) < flooders.len() {
            round();
        }
        for _ in 0..ROUNDS {
            round();
        }
    });
}

/// No flood may make the other user's calls fail, cause a failover or exhaust a node's memory.
fn check_floods(mode: &str) {
    let dir = TempDir::new("users");
    let cluster = start_cluster(mode, &dir);
    let address = wait_for_active(&cluster);

    let mut other = login_other(address);
    let before = other.request("S");
    let held = other.acquire("A o-held 30 5");

    // From an unrestricted user, a token from 1,000 terms ahead would start a new term. The term is
    // in the upper 32 bits.
    let seen = held + (1000 << 32);
    let mut holder = login(address, "flooder", HOLDER_ID, seen);

    // The flooder holds `f` during all floods. The lease outlives the connection.
    let own = holder.acquire("A f 3600 5");
    drop(holder);

    for (index, template) in templates(own, held).iter().enumerate() {
        // A failed test shows the start of each template so far.
        println!("flooding with {template:.20}");
        let first_id = FIRST_FLOOD_ID + index * CONNECTIONS;
        let flooders: Vec<RawClient> = (first_id..first_id + CONNECTIONS)
            .map(|id| login(address, "flooder", id, seen))
            .collect();

        // The other user can still renew, acquire and release.
        during_flood(&flooders, template, || {
            assert_eq!(other.request(&format!("K o-held {held} 30")), "K o-held ok");
            let granted = other.acquire("A o 30 -");
            assert_eq!(other.request(&format!("R o {granted}")), "R o ok");
        });

        // The flood caused no failover and no new term.
        let after = other.request("S");
        for name in ["role", "term"] {
            assert_eq!(field(&after, name), field(&before, name), "{name}");
        }
    }

    for index in 0..NODES {
        let rss = cluster.node(index).rss();
        assert!(rss < MAX_RSS, "node {index} uses {rss} bytes");
    }
}

#[test]
fn other_user_is_served_in_priority_mode() {
    check_floods("priority");
}

#[test]
fn other_user_is_served_in_raft_mode() {
    check_floods("raft");
}
