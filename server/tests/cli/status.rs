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

const USERS: &str = "[[user]]\nname = 'app'\nsecret = 'old'\nkey_prefixes = ['a:']\n";

/// A cluster whose nodes each have their own files.
struct ClusterWithFiles {
    cluster: Cluster,
    dir: TempDir,
}

impl ClusterWithFiles {
    const FILES: [(&str, &str); 3] = [
        ("users-file", USERS),
        ("secret-file", CLIENT_SECRET),
        ("cluster-secret-file", CLUSTER_SECRET),
    ];

    /// Starts the nodes, and waits until the first is active and `status` finds no problem.
    fn start(mode: &str) -> Self {
        let dir = TempDir::new("status");
        let mut cluster = Cluster::stopped(NODES, &["--cluster-mode", mode]);
        for index in 0..NODES {
            let mut command = cluster.command(index);
            for (option, text) in Self::FILES {
                let path = dir.write(&format!("{option}-{index}"), text);
                command.arg(format!("--{option}={path}"));
            }
            cluster.start_node_with(index, command);
        }

        until_status(&cluster, |status| {
            let first_row = status.out.lines().nth(1).unwrap_or_default();
            let standbys = status.out.matches(" standby ").count();
            status.code == 0 && first_row.contains(" active ") && standbys == NODES - 1
        });
        Self { cluster, dir }
    }

    fn replace(&self, index: usize, option: &str, text: &str) {
        self.dir.write(&format!("{option}-{index}"), text);
        self.cluster.node(index).signal(Signal::HUP);
    }

    /// Waits until `status` fails because of the credentials of exactly the given nodes.
    fn until_different(&self, nodes: &[usize]) {
        let is_named = |status: &Outcome, index: usize| {
            let address = self.cluster.address(index);
            status
                .err
                .contains(&format!("{address} has a problem: this node's users"))
        };
        let code = if nodes.is_empty() { 0 } else { exit::FAILED };
        until_status(&self.cluster, |status| {
            let named = Vec::from_iter((0..NODES).filter(|index| is_named(status, *index)));
            named == nodes && status.code == code
        });
    }
}

#[test]
fn node_with_other_credentials_is_named() {
    for mode in ["priority", "raft"] {
        let mut nodes = ClusterWithFiles::start(mode);
        let last = NODES - 1;

        // A prefix, a password or a shared secret reaches only the node with the lowest priority.
        for (option, changed, original) in [
            ("users-file", USERS.replace("a:", "b:"), USERS),
            ("users-file", USERS.replace("old", "new"), USERS),
            (
                "secret-file",
                format!("{CLIENT_SECRET}\n\nnew\n"),
                CLIENT_SECRET,
            ),
        ] {
            nodes.replace(last, option, &changed);
            nodes.until_different(&[last]);
            nodes.replace(last, option, original);
            nodes.until_different(&[]);
        }

        // A leaked password is replaced on the active node first.
        let replaced = USERS.replace("old", "new");
        nodes.replace(0, "users-file", &replaced);
        nodes.until_different(&[1, last]);
        (1..NODES).for_each(|index| nodes.replace(index, "users-file", &replaced));
        nodes.until_different(&[]);

        // A node without a users file differs too.
        nodes.cluster.kill(last);
        start_node(&mut nodes.cluster, last, CLUSTER_SECRET);
        nodes.until_different(&[last]);
    }
}

#[test]
fn order_of_secrets_is_no_difference() {
    for mode in ["priority", "raft"] {
        let nodes = ClusterWithFiles::start(mode);
        let last = NODES - 1;

        // The first step of a rotation adds a second secret to each file.
        let rotate = |index, cluster_secrets: String, passwords| {
            nodes.replace(index, "cluster-secret-file", &cluster_secrets);
            nodes.replace(index, "users-file", &USERS.replace("'old'", passwords));
        };
        let accept_both = |index| {
            rotate(
                index,
                format!("{CLUSTER_SECRET}\n\nnext\n"),
                "['old', 'new']",
            )
        };
        (0..last).for_each(accept_both);
        nodes.until_different(&[last]);
        accept_both(last);
        nodes.until_different(&[]);

        // The second step reaches only the active node. The extra password shows when the others
        // have received its new digest.
        let swapped = format!("next\n\n{CLUSTER_SECRET}\n");
        rotate(0, swapped.clone(), "['new', 'old', 'extra']");
        nodes.until_different(&[1, last]);
        rotate(0, swapped, "['new', 'old']");
        nodes.until_different(&[]);
    }
}

#[test]
fn clients_receive_nothing_that_depends_on_a_password() {
    let nodes = ClusterWithFiles::start("priority");
    let digests = || {
        let mut command = fairlock(["status", "--json", "--servers", &nodes.cluster.list()]);
        command.env("FAIRLOCK_SECRET", CLIENT_SECRET);
        let status: serde_json::Value = serde_json::from_str(&outcome(command).out).expect("JSON");
        let digest = |index: usize| {
            status["nodes"][index]["users_digest"]
                .as_str()
                .map(str::to_owned)
        };
        Vec::from_iter((0..NODES).map(|index| digest(index).expect("a digest")))
    };
    let before = digests();

    nodes.replace(1, "users-file", &USERS.replace("old", "new"));
    nodes.until_different(&[1]);
    assert_eq!(digests(), before);
}

#[test]
fn failed_reload_is_a_problem() {
    let nodes = ClusterWithFiles::start("raft");
    nodes.replace(1, "users-file", "secret = 'unfinished");

    let address = nodes.cluster.address(1);
    let problem = format!("{address} has a problem: `users_file` failed to reload");
    let failed = until_status(&nodes.cluster, |status| status.err.contains(&problem));
    assert_eq!(failed.code, exit::FAILED);
    assert!(!failed.err.contains("unfinished"), "{failed:?}");

    nodes.replace(1, "users-file", USERS);
    until_status(&nodes.cluster, |status| status.code == 0);
}
