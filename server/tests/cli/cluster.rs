//! Cluster configuration, status, failover and rolling restarts.

use crate::support::{Process, TempDir, eventually, fairlock, outcome};
use rustix::process::Signal;
use serde_json::Value;
use std::net::TcpListener;

/// A three-node cluster with persistent data directories.
struct Cluster {
    addresses: Vec<String>,
    nodes: Vec<Option<Process>>,
    dir: TempDir,
}

impl Cluster {
    fn start(name: &str) -> Cluster {
        // Bind all three at once to get distinct free ports.
        let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").expect("a free port"));
        let address = |listener: &TcpListener| listener.local_addr().expect("local address");
        let mut cluster = Cluster {
            addresses: listeners
                .iter()
                .map(|one| address(one).to_string())
                .collect(),
            nodes: [(); 3].map(|()| None).into(),
            dir: TempDir::new(name),
        };
        drop(listeners);
        for index in 0..3 {
            cluster.start_node(index);
        }
        cluster.wait_until_synced(0);
        cluster
    }

    fn list(&self) -> String {
        self.addresses.join(",")
    }

    fn start_node(&mut self, index: usize) {
        let node = &self.addresses[index];
        let data = self.dir.file(&index.to_string());
        let args = ["--peers", &self.list(), "--node", node, "--data-dir", &data];
        let mut process = Process::start(fairlock(args));
        assert_eq!(process.line(), format!("listening on {node}"));
        self.nodes[index] = Some(process);
    }

    fn node(&mut self, index: usize) -> &mut Process {
        self.nodes[index].as_mut().expect("running node")
    }

    /// Runs `fairlock status` with only this node's address.
    fn status_via(&self, index: usize) -> Vec<Value> {
        let servers = &self.addresses[index];
        let status = outcome(fairlock(["status", "--json", "--servers", servers]));
        assert_eq!(status.code, 0, "{status:?}");
        let status: Value = serde_json::from_str(&status.out).expect("JSON");
        status["nodes"].as_array().expect("a list").clone()
    }

    /// Waits until node `active` is active and all other running nodes are synchronized.
    fn wait_until_synced(&self, active: usize) {
        eventually("the standbys are synchronized", || {
            let nodes = self.status_via(active);
            let standbys = nodes[active]["standbys"].as_array().map_or(0, Vec::len);
            nodes[active]["role"] == "active" && standbys + 1 == self.nodes.iter().flatten().count()
        });
    }

    fn run(&self, args: &[&str]) -> String {
        let mut command = fairlock(args);
        command.env("FAIRLOCK_SERVERS", self.list());
        let outcome = outcome(command);
        assert_eq!(outcome.code, 0, "{args:?}: {outcome:?}");
        outcome.out.trim_end().to_owned()
    }
}

#[test]
fn status_fails_on_two_active_nodes() {
    let mut cluster = Cluster::start("two-active");
    // With only itself in `peers`, a former standby keeps its cluster ID and becomes active.
    cluster.node(2).signal(Signal::TERM);
    cluster.nodes[2].take().expect("running node").wait();
    let (address, data) = (&cluster.addresses[2], cluster.dir.file("2"));
    let args = ["--peers", address, "--node", address, "--data-dir", &data];
    let mut stray = Process::start(fairlock(args));
    assert_eq!(stray.line(), format!("listening on {address}"));
    eventually("status reports a split brain", || {
        let status = outcome(fairlock(["status", "--servers", &cluster.list()]));
        status.code == 1 && status.err.contains("split brain: multiple active nodes")
    });
}

#[test]
fn rejects_invalid_peer_lists() {
    let many: Vec<String> = (1..=17).map(|port| format!("a:{port}")).collect();
    for (args, expected) in [
        (
            "--peers a:1,b:2 --node c:3",
            "--node is `c:3`: must be one of `peers` (a:1,b:2)",
        ),
        (
            "--peers a:1,b:2,a:1 --node b:2",
            "--peers is `a:1,b:2,a:1`: a:1 appears twice",
        ),
        (
            &*format!("--peers {} --node a:1", many.join(",")),
            "17 peers listed, at most 16",
        ),
        ("--peers a:1,b --node a:1", "\"b\" is not an address"),
        (
            "--peers a:1,b:2",
            "--node is missing: required when `peers` is set",
        ),
        ("--node a:1", "--node is `a:1`: requires `peers`"),
        (
            "--peers 192.0.2.1:1,b:2 --node 192.0.2.1:1",
            "--node is `192.0.2.1:1`: a non-loopback address requires authentication",
        ),
        (
            "--peers 127.0.0.1:1,b:2 --node 127.0.0.1:1 --sync-standbys 2",
            "--sync-standbys is `2`: this cluster has only 1 other",
        ),
    ] {
        let mut command = fairlock(["serve", "--ephemeral"]);
        command.args(args.split(' '));
        let outcome = outcome(command);
        assert_eq!(
            (outcome.code, outcome.out.as_str()),
            (64, ""),
            "{outcome:?}"
        );
        assert_eq!(outcome.err.lines().count(), 1, "{outcome:?}");
        assert!(outcome.err.contains(expected), "{args}: {outcome:?}");
    }
}

#[test]
fn status_and_logs_show_failover() {
    let mut cluster = Cluster::start("found");
    let [first, second, third] = [0, 1, 2].map(|index| cluster.addresses[index].clone());
    let token = cluster.run(&["acquire", "--lease", "600", "k"]);
    let nodes = cluster.status_via(2);
    let servers: Vec<&Value> = nodes.iter().map(|node| &node["server"]).collect();
    assert_eq!(servers, [&first, &second, &third]);
    let roles: Vec<&Value> = nodes.iter().map(|node| &node["role"]).collect();
    assert_eq!(roles, ["active", "standby", "standby"]);
    assert_eq!(nodes[0]["term"], nodes[2]["term"], "{nodes:?}");
    cluster
        .node(0)
        .wait_for_stderr("role changed from=starting to=active term=");
    let follows = format!("from=starting to=standby active={first:?}");
    cluster.node(2).wait_for_stderr(&follows);

    cluster.node(0).signal(Signal::KILL);
    cluster.nodes[0] = None;
    cluster.wait_until_synced(1);
    let nodes = cluster.status_via(2);
    let down = serde_json::json!({"server": first, "error": "connection refused"});
    assert_eq!(nodes[0], down);
    assert_eq!(
        (&nodes[1]["role"], &nodes[1]["held"]),
        (&"active".into(), &1.into())
    );
    for message in ["peer connection lost", "failover, this node is now active"] {
        let line = cluster.node(1).wait_for_stderr(&format!("WARN {message}"));
        assert!(line.contains(" peer=") || line.contains(" term="), "{line}");
    }
    let line = cluster
        .node(1)
        .wait_for_stderr("from=standby to=active term=");
    assert!(line.ends_with("reason=\"active node failed\""), "{line}");
    let follows = format!("from=standby to=standby active={second:?}");
    cluster.node(2).wait_for_stderr(&follows);
    let table = outcome(fairlock(["status", "--servers", &third]));
    let rows: Vec<Vec<&str>> = table
        .out
        .lines()
        .map(|line| line.split_whitespace().collect())
        .collect();
    assert_eq!(rows[1][..2], [&*first, "down"], "{table:?}");
    assert!(table.out.contains("-  connection refused\n"), "{table:?}");
    assert_eq!(rows[2][..2], [&*second, "active"], "{table:?}");
    assert_eq!(rows[2].last(), Some(&&*third), "{table:?}");
    cluster.run(&["release", "k", &token]);
}

#[test]
fn rolling_restart_keeps_locks_and_queue() {
    let mut cluster = Cluster::start("upgrade");
    let held = cluster.run(&["acquire", "--lease", "600", "k"]);
    let mut waiting = fairlock(["acquire", "--lease", "600", "k"]);
    waiting.env("FAIRLOCK_SERVERS", cluster.list());
    let mut waiting = Process::start(waiting);
    let wait_for_waiter = |cluster: &Cluster, active: usize| {
        eventually("the request is queued", || {
            let node = &cluster.status_via(active)[active];
            (&node["role"], &node["waiting"]) == (&"active".into(), &1.into())
        });
    };
    wait_for_waiter(&cluster, 0);
    for index in [2, 1, 0] {
        cluster.node(index).signal(Signal::TERM);
        let ended = cluster.nodes[index].take().expect("running node").wait();
        assert_eq!(ended.code, 0, "{ended:?}");
        let gone = ended.err.contains("shutdown requested");
        assert!(gone, "{ended:?}");
        if index == 0 {
            let to = format!("to=leaving active={:?}", cluster.addresses[1]);
            assert!(ended.err.contains(&to), "{ended:?}");
            wait_for_waiter(&cluster, 1);
        }
        cluster.start_node(index);
        cluster.wait_until_synced(0);
    }
    wait_for_waiter(&cluster, 0);
    assert!(!waiting.has_exited());
    cluster.run(&["release", "k", &held]);
    let next: u64 = waiting.line().parse().expect("a token");
    assert!(next > held.parse().expect("a token"));
}

#[test]
fn status_reports_paused_node() {
    let mut cluster = Cluster::start("frozen");
    let last = cluster.addresses[2].clone();
    cluster.node(2).signal(Signal::STOP);
    let nodes = cluster.status_via(0);
    cluster.node(2).signal(Signal::CONT);
    assert_eq!(nodes[0]["role"], "active");
    assert_eq!(nodes[2]["server"], last.as_str());
    assert!(
        nodes[2]["error"]
            .as_str()
            .is_some_and(|error| !error.is_empty()),
        "{nodes:?}"
    );
}

/// The fake peer accepts connections, then either closes them or never replies.
#[test]
fn logs_peer_handshake_failures() {
    for (stays_open, expected) in [(false, "closed during handshake"), (true, "timed out")] {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let other = listener.local_addr().expect("local address");
        std::thread::spawn(move || {
            let mut connections = Vec::new();
            for connection in listener.incoming() {
                connections.extend(connection.ok().filter(|_| stays_open));
            }
        });
        let free = TcpListener::bind("127.0.0.1:0").and_then(|own| own.local_addr());
        let own = free.expect("a free port").to_string();
        let list = format!("{own},{other}");
        let args = ["--peers", &list, "--node", &own, "--ephemeral"];
        let mut process = Process::start(fairlock(args));
        let line = process.wait_for_stderr(expected);
        assert!(
            line.contains(&format!("cannot connect to peer peer={other}")),
            "{line}"
        );
    }
}

#[test]
fn status_watch_forgets_removed_peers() {
    let mut cluster = Cluster::start("watch");
    let first = cluster.addresses[0].clone();
    let arguments = ["status", "--json", "--watch", "--servers", &first];
    let mut watch = Process::start(fairlock(arguments));
    let mut rows = || watch.line().matches("\"server\":").count();
    assert_eq!(rows(), 3);

    cluster.nodes.clear();
    let _alone = Process::start(fairlock(["--listen", &first, "--ephemeral"]));
    eventually("only the remaining node is listed", || rows() == 1);
}

#[test]
fn raft_node_logs_rejection_during_outage() {
    let dir = TempDir::new("raft-rejection");
    let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").expect("a free port"));
    let addresses = listeners.map(|one| one.local_addr().expect("local address").to_string());
    let start = |index: usize| {
        let mut command = fairlock(["--cluster-mode", "raft", "--peers", &addresses.join(",")]);
        let secret = dir.write(
            &format!("secret-{index}"),
            &format!("secret number {index}"),
        );
        command.args([
            "--node",
            &addresses[index],
            "--cluster-secret-file",
            &secret,
        ]);
        command.args(["--data-dir", &dir.file(&index.to_string())]);
        Process::start(command)
    };
    let mut node = start(1);
    node.wait_for_stderr("WARN cannot connect to peer");
    let _other = start(0);
    let line = node.wait_for_stderr("ERROR peer rejected this node");
    assert!(line.contains("cluster secret"), "{line}");
}
