//! What `status` and the log report about the cluster mode and about Raft nodes.

use crate::exit;
use fairlock_test_support::{Cluster, Outcome, Process, TempDir, fairlock, outcome, wait_for};
use rustix::process::Signal;

const NODES: usize = 3;
const CLIENT_SECRET: &str = "sesame";
const CLUSTER_SECRET: &str = "right";
const PARTITION_WARNING: &str = "WARN in priority mode, a network partition can grant a key twice";

fn status(cluster: &Cluster) -> Outcome {
    let mut command = fairlock(["status", "--servers", &cluster.list()]);
    command.env("FAIRLOCK_SECRET", CLIENT_SECRET);
    outcome(command)
}

/// Repeats `fairlock status` until its outcome is the wanted one, and returns that outcome.
fn until_status(cluster: &Cluster, wanted: impl Fn(&Outcome) -> bool) -> Outcome {
    wait_for("the status", || {
        let outcome = status(cluster);
        wanted(&outcome).then_some(outcome)
    })
}

fn start_node(cluster: &mut Cluster, index: usize, cluster_secret: &str) {
    let mut command = cluster.command(index);
    command.env("FAIRLOCK_SECRET", CLIENT_SECRET);
    command.env("FAIRLOCK_CLUSTER_SECRET", cluster_secret);
    cluster.start_node_with(index, command);
}

/// Starts the nodes, and waits until `status` finds no problem.
fn start(arguments: &[&str]) -> Cluster {
    let mut cluster = Cluster::stopped(NODES, arguments);
    for index in 0..NODES {
        start_node(&mut cluster, index, CLUSTER_SECRET);
    }

    until_status(&cluster, |status| {
        status.code == 0 && status.out.matches(" standby ").count() == NODES - 1
    });
    cluster
}

/// Returns the index of a standby.
fn standby(cluster: &Cluster) -> usize {
    let table = until_status(cluster, |status| status.out.contains(" standby ")).out;
    let row = table.lines().find(|row| row.contains(" standby "));
    let row = row.expect("a standby's row");

    let has_row = |server: &String| row.starts_with(&format!("{server} "));
    let index = cluster.servers().iter().position(has_row);
    index.expect("a node of the cluster")
}

#[test]
fn log_and_table_name_the_mode() {
    for (mode, warnings) in [("priority", 1), ("raft", 0)] {
        let cluster = start(&["--cluster-mode", mode]);

        let table = status(&cluster).out;
        let line = format!("\ncluster mode: {mode}\n");
        assert_eq!(table.matches(&line).count(), 1, "{table}");

        let started = cluster.until_logged(0, "starting fairlock");
        assert!(
            started.contains(&format!("cluster_mode={mode}")),
            "{started}"
        );
        let log = cluster.log(0);
        assert_eq!(log.matches(PARTITION_WARNING).count(), warnings, "{log}");
    }
}

#[test]
fn single_node_does_not_warn_of_partitions() {
    let mut node = Process::start(fairlock(["--ephemeral", "--listen", "127.0.0.1:0"]));
    node.line_after("listening on ");
    node.signal(Signal::TERM);

    let log = node.wait().err;
    assert!(log.contains("cluster_mode=priority"), "{log}");
    assert!(!log.contains(PARTITION_WARNING), "{log}");
}

#[test]
fn stopped_voter_does_not_count_as_synced() {
    // The leader lists a stopped follower until the failure timeout, which is long enough for
    // `status` to run in the meantime.
    let mut cluster = start(&["--cluster-mode", "raft", "--failure-timeout", "5s"]);
    until_status(&cluster, |status| status.out.contains("3 of 3 voters"));

    cluster.kill(standby(&cluster));

    // `status` finds the node down itself, and does not rely on the leader's list.
    let table = status(&cluster).out;
    assert!(table.contains(" down "), "{table}");
    assert!(table.contains("2 of 3 voters synced"), "{table}");
    assert!(table.contains("the leader lists 1 more"), "{table}");
}

/// A standby restarts with the wrong cluster secret, first with its data and then without.
#[test]
fn names_the_cause_of_a_raft_rejection() {
    let mut cluster = start(&["--cluster-mode", "raft"]);
    let index = standby(&cluster);
    let address = cluster.address(index).to_string();
    let problem = format!("{address} has a problem: {address} cannot connect to ");

    for keeps_data in [true, false] {
        until_status(&cluster, |status| status.out.contains("3 of 3 voters"));
        cluster.stop(index);
        if !keeps_data {
            std::fs::remove_dir_all(cluster.data_dir(index)).expect("remove the data");
        }
        start_node(&mut cluster, index, "wrong");

        // `status` fails, and names the secret as the cause.
        let failed = until_status(&cluster, |status| status.err.contains(&problem));
        let warning = failed.err.lines().find(|line| line.contains(&problem));
        let warning = warning.expect("the problem's line");
        assert_eq!(failed.code, exit::FAILED);
        assert!(warning.contains("secret"), "{failed:?}");

        // The leader drops the node after `failure_timeout`. By then, the healthy nodes' dials have
        // been rejected too, but only the faulty node may raise an alert.
        let lists_node = |row: &str| row.contains(" active ") && row.contains(&address);
        let dropped = until_status(&cluster, |status| !status.out.lines().any(lists_node));
        let reports = dropped.err.matches(" has a problem: ").count();
        assert_eq!(reports, 1, "{dropped:?}");

        // The node withdraws its report once the secret is right.
        cluster.stop(index);
        start_node(&mut cluster, index, CLUSTER_SECRET);
        until_status(&cluster, |status| !status.err.contains("cannot connect"));
    }
}

#[test]
fn node_with_other_users_is_named() {
    let users = |password, prefixes| {
        format!("[[user]]\nname = 'app'\nsecret = '{password}'\nkey_prefixes = {prefixes}\n")
    };

    for mode in ["priority", "raft"] {
        // The passwords differ from the start, but they are not compared.
        let dir = TempDir::new("status");
        let mut cluster = Cluster::stopped(NODES, &["--cluster-mode", mode]);
        for index in 0..NODES {
            let file = dir.write(&index.to_string(), &users(index, "['a:']"));
            let mut command = cluster.command(index);
            command.args(["--users-file", &file]);
            command.env("FAIRLOCK_SECRET", CLIENT_SECRET);
            cluster.start_node_with(index, command);
        }
        until_status(&cluster, |status| {
            status.code == 0 && status.out.matches(" standby ").count() == NODES - 1
        });

        // A new prefix reaches only the last node, which has the lowest priority.
        let last = NODES - 1;
        let add_prefix = |index: usize| {
            dir.write(&index.to_string(), &users(index, "['a:', 'b:']"));
            cluster.node(index).signal(Signal::HUP);
        };
        add_prefix(last);
        let warning = format!("the users of {} differ from", cluster.address(last));
        let differing = until_status(&cluster, |status| status.err.contains(&warning));
        assert_eq!(differing.code, exit::FAILED);

        (0..last).for_each(add_prefix);
        until_status(&cluster, |status| status.code == 0);

        // A node without a users file differs too.
        cluster.kill(last);
        start_node(&mut cluster, last, CLIENT_SECRET);
        until_status(&cluster, |status| status.err.contains(&warning));
    }
}
