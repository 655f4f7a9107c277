//! One restricted user floods a cluster with each kind of request, while another uses it.

use fairlock_protocol::limits::NAME_BYTES;
use fairlock_test_support::{Cluster, RawClient, TempDir, field, token, wait_for};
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

/// The number of connections in each flood.
const CONNECTIONS: usize = 4;

/// A flood lasts until the node has executed `LINES` requests of each connection, and the other
/// user has then completed this many more rounds of calls.
const ROUNDS: usize = 5;
const LINES: usize = 1000;
const LINES_PER_WRITE: usize = 250;

/// Limits a flood in case the other user gets no answer.
const MAX_WRITES: usize = 4000;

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

/// Sends `template` repeatedly, with `{n}` replaced by a counter, until the socket is shut down.
fn flood(client: &RawClient, template: &str) {
    for write in 0..MAX_WRITES {
        let numbers = write * LINES_PER_WRITE + 1..=(write + 1) * LINES_PER_WRITE;
        let mut lines: String = numbers
            .map(|n| template.replace("{n}", &n.to_string()) + "\n")
            .collect();
        // The reply to this ping tells `read_replies` that `LINES` requests were executed.
        if (write + 1) * LINES_PER_WRITE == LINES {
            lines.push_str("P #0\n");
        }
        if client.socket().write_all(lines.as_bytes()).is_err() {
            break;
        }
    }
}

/// Discards replies, and counts the connection in `executed` once it has passed `LINES` requests.
fn read_replies(client: &RawClient, executed: &AtomicUsize) {
    let mut lines = BufReader::new(client.socket())
        .lines()
        .map_while(Result::ok);
    // A connection that fails counts too, so that the test cannot hang.
    let answered = lines.any(|line| line == "P #0");
    executed.fetch_add(1, Relaxed);
    assert!(answered, "the flood was not executed");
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
    let long = "f".repeat(500);
    let stale = own - 1;
    vec![
        // Acquires: a retry, new waiters, tries, large grants, shared grants and a forbidden key.
        "A f 9 0 #1".to_owned(),
        "A f 9 0 #{n}".to_owned(),
        "A f 9 - #{n}.1".to_owned(),
        format!("A {long}{{n}} 0.05 - value={long}"),
        "A f-shared 0.5 - mode=shared".to_owned(),
        "A o-held 9 0".to_owned(),
        // A renewal, a stale release, a forbidden release, a stale attach and cancellations.
        format!("K f {own} 3600"),
        format!("R f{{n}} {stale}"),
        format!("R o-held {held} force=1"),
        format!("D f {stale} 9 #{{n}}"),
        "C f #{n}.1".to_owned(),
        "C o-held #{n}.1".to_owned(),
        // Observers, queries, and the requests without a key, the last of which is invalid.
        format!("O {long}{{n}} - #{{n}}"),
        "I f\nW f 10\nB f 10".to_owned(),
        "L f-none 1".to_owned(),
        "H 1\nP\nS\nG list\n?".to_owned(),
    ]
}

fn other_user_is_served_during_floods(mode: &str) {
    let dir = TempDir::new("users");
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
    let mut cluster = Cluster::stopped(3, &arguments);
    (0..3).for_each(|index| cluster.start_node(index));

    // Use new connections, because older ones are notified when the cluster has formed.
    let address = wait_for("two synced standbys", || {
        (0..3).map(|index| cluster.address(index)).find(|&address| {
            let status = login(address, "other", 1, 1).request("S");
            status.contains("role=active")
                && status.starts_with("S ")
                && field(&status, "standbys").contains(',')
        })
    });

    let mut other = login(address, "other", 1, 1);
    let status = other.request("S");
    let held = other.acquire("A o-held 30 5");

    // From an unrestricted user, a token from 1,000 terms ahead would start a new term.
    let seen = held + (1000 << 32);
    let own = login(address, "flooder", 2, seen).acquire("A f 3600 5");

    for (kind, template) in templates(own, held).iter().enumerate() {
        let label = &template[..template.len().min(20)];
        // Each connection has its own client ID, above those in use so far.
        let ids = (0..CONNECTIONS).map(|connection| 10 + kind * CONNECTIONS + connection);
        let flooders = Vec::from_iter(ids.map(|id| login(address, "flooder", id, seen)));
        let executed = AtomicUsize::new(0);

        thread::scope(|scope| {
            let _stop = StopOnDrop(&flooders);
            for client in &flooders {
                scope.spawn(|| flood(client, template));
                scope.spawn(|| read_replies(client, &executed));
            }

            let mut rounds = 0;
            while rounds < ROUNDS {
                if executed.load(Relaxed) == CONNECTIONS {
                    rounds += 1;
                }

                let renewal = other.request(&format!("K o-held {held} 30"));
                assert_eq!(renewal, "K o-held ok", "{label}");

                let granted = token(&other.request("A o 30 -"));
                let release = other.request(&format!("R o {granted}"));
                assert_eq!(release, "R o ok", "{label}");
            }
        });

        // The flood caused no failover and no new term.
        let after = other.request("S");
        for name in ["role", "term"] {
            assert_eq!(field(&after, name), field(&status, name), "{label}");
        }
    }

    let rss = (0..3).map(|index| cluster.node(index).rss()).max();
    assert!(rss < Some(256 * crate::MIB), "{rss:?}");
}

#[test]
fn priority_mode() {
    other_user_is_served_during_floods("priority");
}

#[test]
fn raft_mode() {
    other_user_is_served_during_floods("raft");
}
