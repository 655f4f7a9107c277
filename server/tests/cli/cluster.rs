//! Client commands while nodes fail, pause and restart.

use fairlock_test_support::{Cluster, Process, eventually, fairlock, outcome};
use serde_json::Value;

/// A lease that outlasts any test.
const LONG_LEASE: &str = "--lease=1h";

/// Runs `fairlock status` with only this node's address, and returns the nodes that it lists.
fn status_via(cluster: &Cluster, index: usize) -> Vec<Value> {
    let servers = &cluster.servers()[index];
    let status = outcome(fairlock(["status", "--json", "--servers", servers]));
    assert_eq!(status.code, 0, "{status:?}");
    let status: Value = serde_json::from_str(&status.out).expect("JSON");
    status["nodes"].as_array().expect("a list").clone()
}

/// Runs a client command that must succeed, and returns its output.
fn run(cluster: &Cluster, args: &[&str]) -> String {
    let mut command = fairlock(args);
    command.env("FAIRLOCK_SERVERS", cluster.list());
    let outcome = outcome(command);
    assert_eq!(outcome.code, 0, "{args:?}: {outcome:?}");
    outcome.out.trim_end().to_owned()
}

/// Waits until the node `active` is active and has one queued request.
fn wait_for_waiter(cluster: &Cluster, active: usize) {
    eventually("the request is queued", || {
        let node = &status_via(cluster, active)[active];
        node["role"] == "active" && node["waiting"] == 1
    });
}

/// After a split brain, a key has two grants. The one that lost the conflict still blocks the key,
/// so it must be released too.
#[test]
fn bulk_release_includes_outranked_grants() {
    // The short timeout lets a node become active soon without its peer.
    let mut cluster = Cluster::stopped(2, &["--discovery-timeout=0.5"]);

    let acquire_on = |cluster: &Cluster, index: usize| {
        let servers = format!("--servers={}", cluster.address(index));
        run(
            cluster,
            &["acquire", &servers, "--retry-for=30", LONG_LEASE, "job"],
        );
    };

    // Each node grants the key while the other one is unreachable.
    cluster.start_node(1);
    acquire_on(&cluster, 1);
    cluster.node(1).pause();
    cluster.start_node(0);
    acquire_on(&cluster, 0);

    // The nodes meet, and the grant with the lower token is outranked.
    cluster.node(1).resume();
    eventually("the conflict", || {
        run(&cluster, &["inspect", "job"]).contains("outranked")
    });

    let released = run(&cluster, &["release", "--force", "--prefix=j", "--yes"]);
    assert_eq!(released, "released 2 of 2 locks");
}

#[test]
fn status_and_logs_show_failover() {
    let mut cluster = Cluster::start(3);
    let first = cluster.address(0).to_string();
    let second = cluster.address(1).to_string();
    let third = cluster.address(2).to_string();
    let token = run(&cluster, &["acquire", LONG_LEASE, "k"]);

    // One standby's address suffices to list all nodes.
    let nodes = status_via(&cluster, 2);
    let servers: Vec<&Value> = nodes.iter().map(|node| &node["server"]).collect();
    assert_eq!(servers, [&first, &second, &third]);
    let roles: Vec<&Value> = nodes.iter().map(|node| &node["role"]).collect();
    assert_eq!(roles, ["active", "standby", "standby"]);
    assert_eq!(nodes[2]["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(nodes[0]["term"], nodes[2]["term"], "{nodes:?}");

    // The logs show the same roles.
    cluster.until_logged(0, "role changed from=starting to=active term=");
    let follows = format!("from=starting to=standby active={first:?}");
    cluster.until_logged(2, &follows);

    // After the failover, the first node is listed as down, and the second one has the lock.
    cluster.kill(0);
    cluster.until_synced(1);
    let nodes = status_via(&cluster, 2);
    let down = serde_json::json!({"server": first, "error": "connection refused"});
    assert_eq!(nodes[0], down);
    assert_eq!(nodes[1]["role"], "active");
    assert_eq!(nodes[1]["held"], 1);

    // The logs show the failover and its cause.
    let line = cluster.until_logged(1, "WARN peer connection lost");
    assert!(line.contains(" peer="), "{line}");
    let line = cluster.until_logged(1, "WARN failover, this node is now active");
    assert!(line.contains(" term="), "{line}");
    let line = cluster.until_logged(1, "from=standby to=active term=");
    assert!(line.ends_with("reason=\"active node failed\""), "{line}");
    let follows = format!("from=standby to=standby active={second:?}");
    cluster.until_logged(2, &follows);

    // The table shows the same, with the third node as the remaining standby. The first row is the
    // header, and the active node's row ends with its standby.
    let table = outcome(fairlock(["status", "--servers", &third]));
    let rows: Vec<Vec<&str>> = table
        .out
        .lines()
        .map(|line| line.split_whitespace().collect())
        .collect();
    assert_eq!(rows[1][..2], [&*first, "down"], "{table:?}");
    assert!(table.out.contains("-  connection refused\n"), "{table:?}");
    let version = env!("CARGO_PKG_VERSION");
    assert_eq!(rows[2][..3], [&*second, "active", version], "{table:?}");
    assert_eq!(rows[2].last(), Some(&&*third), "{table:?}");

    run(&cluster, &["release", "k", &token]);
}

#[test]
fn holder_and_waiter_survive_a_rolling_restart() {
    let mut cluster = Cluster::start(3);
    let held = run(&cluster, &["acquire", LONG_LEASE, "k"]);
    let mut command = fairlock(["acquire", LONG_LEASE, "k"]);
    command.env("FAIRLOCK_SERVERS", cluster.list());
    let mut waiting = Process::start(command);
    wait_for_waiter(&cluster, 0);

    // The standbys restart first.
    for index in [2, 1] {
        cluster.stop(index);
        cluster.until_logged(index, "shutdown requested");
        cluster.start_node(index);
        cluster.until_synced(0);
    }

    // The active node hands off, and takes over again on its return.
    cluster.stop(0);
    cluster.until_logged(0, "shutdown requested");
    let to = format!("to=leaving active={:?}", cluster.servers()[1]);
    cluster.until_logged(0, &to);
    wait_for_waiter(&cluster, 1);
    cluster.start_node(0);
    cluster.until_synced(0);

    // The command is still waiting, and the original token still releases the lock to it.
    wait_for_waiter(&cluster, 0);
    assert!(!waiting.has_exited());

    run(&cluster, &["release", "k", &held]);
    let next: u64 = waiting.line().parse().expect("a token");
    assert!(next > held.parse().expect("a token"));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn status_reports_paused_node() {
    let cluster = Cluster::start(3);
    let last = cluster.address(2).to_string();
    cluster.node(2).pause();
    let nodes = status_via(&cluster, 0);
    cluster.node(2).resume();

    assert_eq!(nodes[0]["role"], "active");
    assert_eq!(nodes[2]["server"], last.as_str());
    assert!(
        nodes[2]["error"]
            .as_str()
            .is_some_and(|error| !error.is_empty()),
        "{nodes:?}"
    );
}

/// Counts the nodes in a line that `status --json` has printed.
fn count_nodes(report: &str) -> usize {
    report.matches("\"server\":").count()
}

#[test]
fn status_watch_forgets_removed_peers() {
    let mut cluster = Cluster::start(3);
    let first = cluster.address(0).to_string();
    let arguments = ["status", "--json", "--watch", "--servers", &first];
    let mut watch = Process::start(fairlock(arguments));
    assert_eq!(count_nodes(&watch.line()), 3);

    // A server without peers replaces the cluster at the watched address.
    for index in 0..3 {
        cluster.kill(index);
    }
    let _alone = Process::start(fairlock(["--listen", &first, "--ephemeral"]));
    eventually("only the remaining node is listed", || {
        let report = watch.line();
        count_nodes(&report) == 1
    });
}
