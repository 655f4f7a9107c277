//! Changes of configuration by a plain rolling restart, which ignores the runbooks. Each change
//! keeps every lock, or the node refuses to start.

use crate::Mode;
use fairlock_test_support::{
    Cluster, Process, TempDir, certificates, eventually, fairlock, free_address, outcome, wait_for,
};
use serde_json::Value;
use std::process::Command;
use std::thread;
use std::time::Duration;
use {Config::*, Expected::*};

/// Much shorter than the default of 30 s, because the tests wait until it has passed.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(4);

/// Long enough for a peer to notice that a node has stopped.
const DOWNTIME: Duration = Duration::from_millis(600);

/// The exit code of `fairlock acquire` for a lock that is held.
const NOT_ACQUIRED: i32 = 75;

/// A configuration of the nodes.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Config {
    Plain,
    /// The options of the nodes, and those that their clients then need.
    With(&'static str, &'static str),
    NewPorts,
    /// A single node gets a peer, and a cluster node has none.
    OtherSize,
    OtherMode,
}

/// The result of restarting a node with a new configuration.
#[derive(Clone, Copy, Debug)]
enum Expected {
    Kept,
    /// The node does not start, and its error contains this advice.
    Refused(&'static str),
}

const SECRET: Config = With("--secret-file=old", "--secret-file=old");
const NEW_SECRET: Config = With("--secret-file=new", "--secret-file=new");
const CLUSTER_SECRET: Config = With("--cluster-secret-file=new", "");
const USERS: Config = With(
    "--users-file=users --cluster-secret-file=new",
    "--secret-file=login",
);
const TLS: Config = With(
    "--tls-cert=server.pem --tls-key=server.key --tls-ca=ca.pem",
    "--ca-file=ca.pem",
);
const NEW_CA: Config = With(
    "--tls-cert=stranger.pem --tls-key=stranger.key --tls-ca=other-ca.pem",
    "--ca-file=other-ca.pem",
);
const TUNED: Config = With(
    "--journal-sync=batch --max-lease=60 --failure-timeout=2",
    "",
);

const RECOVER: Expected = Refused("`fairlock recover");
const LIST_ITSELF: Expected = Refused("set both `node` and `peers` to");
const START_EMPTY: Expected = Refused("an empty directory");

/// The old and the new configuration, and the results for one node, two nodes and Raft mode.
const CHANGES: [(Config, Config, [Expected; 3]); 12] = [
    (Plain, SECRET, [Kept; 3]),
    (SECRET, NEW_SECRET, [Kept; 3]),
    (SECRET, Plain, [Kept; 3]),
    (SECRET, USERS, [Kept; 3]),
    (Plain, CLUSTER_SECRET, [Kept; 3]),
    (Plain, TLS, [Kept; 3]),
    (TLS, NEW_CA, [Kept; 3]),
    (TLS, Plain, [Kept; 3]),
    (Plain, TUNED, [Kept; 3]),
    (Plain, NewPorts, [Kept, RECOVER, RECOVER]),
    (Plain, OtherSize, [Kept, LIST_ITSELF, START_EMPTY]),
    (Plain, OtherMode, [RECOVER, RECOVER, START_EMPTY]),
];

#[test]
fn one_node() {
    try_changes(Mode::Priority, 1);
}

#[test]
fn two_nodes() {
    try_changes(Mode::Priority, 2);
}

#[test]
fn raft() {
    try_changes(Mode::Raft, 3);
}

/// Tries all `CHANGES`. The cluster's size, from 1 to 3, also selects the column of results.
fn try_changes(mode: Mode, size: usize) {
    // The trials mostly wait, so several run at a time.
    for changes in CHANGES.chunks(4) {
        thread::scope(|scope| {
            for &(old, new, expected) in changes {
                let trial = move || try_change(mode, size, old, new, expected[size - 1]);
                let thread = thread::Builder::new().name(format!("{old:?} to {new:?}"));
                thread.spawn_scoped(scope, trial).expect("start thread");
            }
        });
    }
}

/// Changes a new cluster from `old` to `new`, and checks that it keeps its locks.
fn try_change(mode: Mode, size: usize, old: Config, new: Config, expected: Expected) {
    let mut hosts = Hosts::start(mode, size, old);
    let last = size - 1;

    // After a refusal, the old configuration still works.
    if let Refused(advice) = expected {
        hosts.cluster.stop(last);
        let refusal = outcome(hosts.serve(last, new));
        assert!(
            refusal.code == 1 && refusal.err.contains(advice),
            "{refusal:?}"
        );

        hosts.start_node(last, old);
        hosts.acquire(old, "midway");
        hosts.assert_held(old);
        return;
    }

    // The last node changes first, and a lock is acquired while the configurations differ.
    if size > 1 {
        hosts.restart(last, new);
    }
    hosts.acquire(old, "midway");
    hosts.outlast_discovery();

    // The other nodes follow. A single node has not changed yet.
    let unchanged = if size > 1 { 0..last } else { 0..1 };
    for index in unchanged.rev() {
        hosts.restart(index, new);
    }
    hosts.assert_held(new);
}

in_both_modes!(undoing_a_change_keeps_locks);

fn undoing_a_change_keeps_locks(mode: Mode) {
    let size = mode.size_to_survive(1);
    let mut hosts = Hosts::start(mode, size, SECRET);

    // One standby gets the new secret, and a lock is acquired meanwhile.
    hosts.restart(size - 1, NEW_SECRET);
    hosts.acquire(SECRET, "midway");
    hosts.outlast_discovery();

    // Every node restarts with the old secret.
    (0..size).for_each(|index| hosts.restart(index, SECRET));
    hosts.assert_held(SECRET);
}

#[test]
fn last_node_keeps_locks_if_it_lists_only_itself() {
    let mut hosts = Hosts::start(Mode::Priority, 2, Plain);
    hosts.cluster.stop(0);
    hosts.acquire(Plain, "midway");
    hosts.cluster.stop(1);

    // Node 1 has both locks. It restarts as the refusal `LIST_ITSELF` advises.
    let node = hosts.cluster.address(1).to_string();
    let mut alone = hosts.serve(1, OtherSize);
    alone.args(["--node", &node, "--peers", &node]);
    hosts.cluster.start_node_with(1, alone);
    hosts.assert_held(Plain);
}

/// Nodes that use the default data directory, each under its own `XDG_STATE_HOME`.
struct Hosts {
    cluster: Cluster,
    mode: Mode,
    /// One unused address for each node.
    new_addresses: Vec<String>,
    /// The working directory of all commands, with the files that their options name.
    dir: TempDir,
}

impl Hosts {
    /// Starts the nodes, and acquires the key `before`.
    fn start(mode: Mode, size: usize, config: Config) -> Self {
        let dir = TempDir::new("reconfigure");
        certificates::write_all(dir.path());
        dir.write("old", "old secret");
        dir.write("new", "new secret");
        dir.write("login", "app:password");
        let users = "[[user]]\nname = 'app'\nsecret = 'password'\nkey_prefixes = ['']";
        dir.write("users", users);

        let mut hosts = Self {
            cluster: Cluster::stopped(size, &[]),
            mode,
            new_addresses: (0..size).map(|_| free_address().to_string()).collect(),
            dir,
        };
        (0..size).for_each(|index| hosts.start_node(index, config));

        // Use the command, because a raw connection would lack the secret and TLS.
        let mut watch = Process::start(hosts.client(config, &["status", "--json", "--watch"]));
        eventually("synced standbys", || {
            let status: Value = serde_json::from_str(&watch.line()).expect("JSON");
            let first = &status["nodes"][0];
            let standbys = first["standbys"].as_array().map(Vec::len);
            first["role"] == "active" && standbys == Some(size - 1)
        });

        hosts.acquire(config, "before");
        hosts
    }

    fn addresses(&self, config: Config) -> Vec<String> {
        match config {
            NewPorts => self.new_addresses.clone(),
            _ => self.cluster.servers(),
        }
    }

    /// Returns the command that starts a node with `config`.
    fn serve(&self, index: usize, config: Config) -> Command {
        let mut peers = self.addresses(config);
        let node = peers[index].clone();
        match config {
            OtherSize | OtherMode if peers.len() == 1 => peers.push(self.new_addresses[0].clone()),
            OtherSize => peers.clear(),
            _ => {}
        }

        let mode = match (config, self.mode) {
            (OtherMode, Mode::Priority) => Mode::Raft,
            (OtherMode, Mode::Raft) => Mode::Priority,
            (_, mode) => mode,
        };

        let mut command = fairlock(["serve", "--listen", &node]);
        command
            .arg(format!(
                "--discovery-timeout={}",
                DISCOVERY_TIMEOUT.as_secs()
            ))
            .current_dir(self.dir.path())
            .env_remove("STATE_DIRECTORY")
            .env("XDG_STATE_HOME", self.cluster.data_dir(index));
        if peers.len() > 1 {
            command.args([
                mode.argument(),
                "--node",
                &node,
                "--peers",
                &peers.join(","),
            ]);
        }
        if let With(options, _) = config {
            command.args(options.split_whitespace());
        }
        command
    }

    fn start_node(&mut self, index: usize, config: Config) {
        let command = self.serve(index, config);
        self.cluster.start_node_with(index, command);
    }

    fn restart(&mut self, index: usize, config: Config) {
        self.cluster.stop(index);
        thread::sleep(DOWNTIME);
        self.start_node(index, config);
    }

    /// Lets the initial wait of a restarted standby end. No event shows that.
    fn outlast_discovery(&self) {
        if self.mode == Mode::Priority && self.cluster.servers().len() > 1 {
            thread::sleep(DISCOVERY_TIMEOUT);
        }
    }

    /// Returns a client command that can connect to nodes with `config`.
    fn client(&self, config: Config, arguments: &[&str]) -> Command {
        let mut command = fairlock(arguments);
        command
            .current_dir(self.dir.path())
            .env("FAIRLOCK_SERVERS", self.addresses(config).join(","));
        if let With(_, options) = config {
            command.args(options.split_whitespace());
        }
        command
    }

    fn acquire(&self, config: Config, key: &str) {
        let arguments = ["acquire", "--lease=1h", "--retry-for=15", key];
        let grant = outcome(self.client(config, &arguments));
        assert_eq!(grant.code, 0, "{grant:?}");
    }

    /// Asserts that the keys `before` and `midway` cannot be acquired again.
    fn assert_held(&self, config: Config) {
        for key in ["before", "midway"] {
            let code = wait_for("an active node", || {
                let code = outcome(self.client(config, &["acquire", "--no-wait", key])).code;
                matches!(code, 0 | NOT_ACQUIRED).then_some(code)
            });
            assert_eq!(code, NOT_ACQUIRED, "{key} was granted twice");
        }
    }
}
