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
    With {
        /// The extra options of the nodes.
        node: &'static str,
        /// The options that their clients then need.
        client: &'static str,
    },
    NewPorts,
    /// A single node gets a peer, and a cluster node has none.
    OtherSize,
    OtherMode,
}

/// The result of restarting a node with a new configuration.
#[derive(Clone, Copy, Debug)]
enum Expected {
    /// The node starts, and the cluster keeps every lock.
    Kept,
    /// The node does not start, and its error contains this advice.
    Refused(&'static str),
}

const SECRET: Config = With {
    node: "--secret-file=old",
    client: "--secret-file=old",
};
const NEW_SECRET: Config = With {
    node: "--secret-file=new",
    client: "--secret-file=new",
};
const CLUSTER_SECRET: Config = With {
    node: "--cluster-secret-file=new",
    client: "",
};
const USERS: Config = With {
    node: "--users-file=users --cluster-secret-file=new",
    client: "--secret-file=login",
};
const TLS: Config = With {
    node: "--tls-cert=server.pem --tls-key=server.key --tls-ca=ca.pem",
    client: "--ca-file=ca.pem",
};
const NEW_CA: Config = With {
    node: "--tls-cert=stranger.pem --tls-key=stranger.key --tls-ca=other-ca.pem",
    client: "--ca-file=other-ca.pem",
};
const TUNED: Config = With {
    node: "--journal-sync=batch --max-lease=60 --failure-timeout=2",
    client: "",
};

const RECOVER: Expected = Refused("`fairlock recover");
const LIST_ITSELF: Expected = Refused("set both `node` and `peers` to");
const START_EMPTY: Expected = Refused("an empty directory");

/// A change of configuration, and its result in each kind of cluster.
struct Change {
    old: Config,
    new: Config,
    one_node: Expected,
    two_nodes: Expected,
    raft: Expected,
}

/// Returns a change that every kind of cluster accepts.
const fn accepted(old: Config, new: Config) -> Change {
    Change {
        old,
        new,
        one_node: Kept,
        two_nodes: Kept,
        raft: Kept,
    }
}

const CHANGES: &[Change] = &[
    accepted(Plain, SECRET),
    accepted(SECRET, NEW_SECRET),
    accepted(SECRET, Plain),
    accepted(SECRET, USERS),
    accepted(Plain, CLUSTER_SECRET),
    accepted(Plain, TLS),
    accepted(TLS, NEW_CA),
    accepted(TLS, Plain),
    accepted(Plain, TUNED),
    Change {
        old: Plain,
        new: NewPorts,
        one_node: Kept,
        two_nodes: RECOVER,
        raft: RECOVER,
    },
    Change {
        old: Plain,
        new: OtherSize,
        one_node: Kept,
        two_nodes: LIST_ITSELF,
        raft: START_EMPTY,
    },
    Change {
        old: Plain,
        new: OtherMode,
        one_node: RECOVER,
        two_nodes: RECOVER,
        raft: START_EMPTY,
    },
];

#[test]
fn changes_lose_no_lock_with_one_node() {
    try_changes(Mode::Priority, 1, |change| change.one_node);
}

#[test]
fn changes_lose_no_lock_with_two_nodes() {
    try_changes(Mode::Priority, 2, |change| change.two_nodes);
}

#[test]
fn changes_lose_no_lock_in_raft_mode() {
    try_changes(Mode::Raft, 3, |change| change.raft);
}

/// Tries each of the [`CHANGES`] on its own cluster of `size` nodes.
fn try_changes(mode: Mode, size: usize, expected: fn(&Change) -> Expected) {
    /// The trials mostly wait, so several run at a time.
    const CONCURRENT_TRIALS: usize = 4;

    for changes in CHANGES.chunks(CONCURRENT_TRIALS) {
        thread::scope(|scope| {
            for change in changes {
                let Change { old, new, .. } = *change;
                let trial = move || match expected(change) {
                    Kept => check_accepted(mode, size, old, new),
                    Refused(advice) => check_refused(mode, size, old, new, advice),
                };

                // A panic prints the thread's name, which identifies the change.
                let thread = thread::Builder::new().name(format!("{old:?} to {new:?}"));
                thread.spawn_scoped(scope, trial).expect("start thread");
            }
        });
    }
}

/// Checks that a node refuses `new` with `advice`, and that `old` still works afterwards.
fn check_refused(mode: Mode, size: usize, old: Config, new: Config, advice: &str) {
    let mut hosts = Hosts::start(mode, size, old);
    let last = size - 1;

    hosts.cluster.stop(last);
    let refusal = outcome(hosts.serve(last, new));
    assert_eq!(refusal.code, 1, "{refusal:?}");
    assert!(refusal.err.contains(advice), "{refusal:?}");

    hosts.start_node(last, old);
    hosts.acquire(old, "midway");
    hosts.assert_held(old);
}

/// Changes a new cluster from `old` to `new`, and checks that it keeps its locks.
fn check_accepted(mode: Mode, size: usize, old: Config, new: Config) {
    let mut hosts = Hosts::start(mode, size, old);
    let last = size - 1;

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
    for index in 0..size {
        hosts.restart(index, SECRET);
    }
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
        for index in 0..size {
            hosts.start_node(index, config);
        }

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

    /// Returns the `peers` list of `config`. With fewer than two entries, the node gets none.
    fn peers(&self, config: Config) -> Vec<String> {
        let addresses = self.addresses(config);
        match config {
            // `serve` sets a mode only with peers, so a single node gets one for that change too.
            OtherSize | OtherMode if addresses.len() == 1 => {
                vec![addresses[0].clone(), self.new_addresses[0].clone()]
            }
            OtherSize => Vec::new(),
            _ => addresses,
        }
    }

    /// Returns the command that starts a node with `config`.
    fn serve(&self, index: usize, config: Config) -> Command {
        let node = self.addresses(config)[index].clone();
        let discovery_timeout = format!("--discovery-timeout={}", DISCOVERY_TIMEOUT.as_secs());
        let mut command = fairlock(["serve", "--listen", &node, &discovery_timeout]);
        command
            .current_dir(self.dir.path())
            .env_remove("STATE_DIRECTORY")
            .env("XDG_STATE_HOME", self.cluster.data_dir(index));

        let peers = self.peers(config);
        if peers.len() > 1 {
            let mode = match (config, self.mode) {
                (OtherMode, Mode::Priority) => Mode::Raft,
                (OtherMode, Mode::Raft) => Mode::Priority,
                (_, mode) => mode,
            };
            command.arg(mode.argument());
            command.args(["--node", &node, "--peers", &peers.join(",")]);
        }

        if let With { node: options, .. } = config {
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
        if let With {
            client: options, ..
        } = config
        {
            command.args(options.split_whitespace());
        }
        command
    }

    fn acquire(&self, config: Config, key: &str) {
        // The lease outlasts the test, and the retries outlast `DISCOVERY_TIMEOUT`.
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
