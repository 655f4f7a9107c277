//! A cluster of server processes whose addresses, data and logs persist across restarts.

use crate::{
    Node, RawClient, TempDir, binary, clean_command, field, free_address, serve, wait_for,
};
use rustix::process::Signal;
use std::fs::{self, OpenOptions};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The `--discovery-timeout` unless a test sets one. Tests restart nodes whose peers stay down, and
/// the default of 30 s would outlast [`crate::TIMEOUT`].
const DISCOVERY_TIMEOUT_SECONDS: u32 = 3;

/// The nodes, in priority order. On drop they are killed, and a failed test prints their logs.
pub struct Cluster {
    addresses: Vec<SocketAddr>,
    nodes: Vec<Option<Node>>,
    arguments: Vec<String>,
    dir: TempDir,
    /// Returns a wrapper command for a node, such as `ip netns exec`.
    prefix: Box<dyn Fn(usize) -> Vec<String> + Send + Sync>,
}

impl Cluster {
    /// Starts a cluster on loopback, and waits until node 0 is active and the others are synced.
    #[must_use]
    pub fn start(size: usize) -> Cluster {
        Cluster::start_with(size, &[])
    }

    /// Like [`Cluster::start`], with extra arguments for every node.
    #[must_use]
    pub fn start_with(size: usize, arguments: &[&str]) -> Cluster {
        let mut cluster = Cluster::stopped(size, arguments);
        for index in 0..size {
            cluster.start_node(index);
        }
        cluster.until_synced(0);
        cluster
    }

    /// Chooses free loopback ports without starting any node.
    #[must_use]
    pub fn stopped(size: usize, arguments: &[&str]) -> Cluster {
        let addresses = (0..size).map(|_| free_address()).collect();
        Cluster::at(addresses, arguments, |_| Vec::new())
    }

    /// Like [`Cluster::stopped`], with explicit addresses and a wrapper command for each node.
    #[must_use]
    pub fn at(
        addresses: Vec<SocketAddr>,
        arguments: &[&str],
        prefix: impl Fn(usize) -> Vec<String> + Send + Sync + 'static,
    ) -> Cluster {
        let mut arguments = Vec::from_iter(arguments.iter().map(|text| (*text).to_owned()));

        if !arguments
            .iter()
            .any(|text| text.starts_with("--cluster-mode"))
        {
            arguments.push("--cluster-mode=priority".to_owned());
        }

        let option = "--discovery-timeout";
        if !arguments.iter().any(|text| text.starts_with(option)) {
            arguments.push(format!("{option}={DISCOVERY_TIMEOUT_SECONDS}"));
        }

        Cluster {
            nodes: addresses.iter().map(|_| None).collect(),
            addresses,
            arguments,
            dir: TempDir::new("cluster"),
            prefix: Box::new(prefix),
        }
    }

    /// Returns the value for `--peers`.
    #[must_use]
    pub fn list(&self) -> String {
        self.servers().join(",")
    }

    /// Returns the server list for a client.
    #[must_use]
    pub fn servers(&self) -> Vec<String> {
        self.addresses.iter().map(SocketAddr::to_string).collect()
    }

    /// Returns a node's listen address.
    #[must_use]
    pub fn address(&self, index: usize) -> SocketAddr {
        self.addresses[index]
    }

    /// Returns a node's data directory.
    #[must_use]
    pub fn data_dir(&self, index: usize) -> PathBuf {
        self.dir.join(&format!("data-{index}"))
    }

    /// Returns a running node.
    #[must_use]
    pub fn node(&self, index: usize) -> &Node {
        self.nodes[index].as_ref().expect("process is running")
    }

    /// Returns whether a node was started and has not been killed or stopped since.
    #[must_use]
    pub fn is_started(&self, index: usize) -> bool {
        self.nodes[index].is_some()
    }

    /// Returns the command that starts a node.
    #[must_use]
    pub fn command(&self, index: usize) -> Command {
        let prefix = (self.prefix)(index);
        let mut command = match prefix.split_first() {
            None => serve(),
            Some((program, arguments)) => {
                let mut command = clean_command(program, arguments);
                command.arg(binary()).arg("serve");
                command
            }
        };

        command
            .args(["--peers", &self.list()])
            .args(["--node", &self.addresses[index].to_string()])
            .arg("--data-dir")
            .arg(self.data_dir(index))
            .args(&self.arguments);
        command
    }

    /// Starts a node, and waits until it listens.
    pub fn start_node(&mut self, index: usize) {
        let command = self.command(index);
        self.start_node_with(index, command);
    }

    /// Starts a node with a custom command.
    pub fn start_node_with(&mut self, index: usize, mut command: Command) {
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.log_file(index))
            .expect("create log file");

        command.stderr(Stdio::from(log));
        self.nodes[index] = Some(Node::spawn(command));
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, index: usize) {
        let mut node = self.nodes[index].take().expect("process is running");
        node.kill();
    }

    /// Shuts a node down gracefully, and returns how long that took.
    pub fn stop(&mut self, index: usize) -> Duration {
        let mut node = self.nodes[index].take().expect("process is running");
        let started = Instant::now();
        node.signal(Signal::TERM);
        let status = node.status();

        assert!(status.success(), "{status}");
        started.elapsed()
    }

    /// Returns a node's log, including earlier runs.
    #[must_use]
    pub fn log(&self, index: usize) -> String {
        fs::read_to_string(self.log_file(index)).unwrap_or_default()
    }

    fn log_file(&self, index: usize) -> PathBuf {
        self.dir.join(&format!("log-{index}"))
    }

    /// Waits until a node's log contains `text`, and returns the first such line.
    pub fn until_logged(&self, index: usize, text: &str) -> String {
        wait_for(&format!("node {index} to log {text:?}"), || {
            let log = self.log(index);
            let mut lines = log.split_inclusive('\n');
            let line = lines.find(|line| line.contains(text))?;
            // A line without a newline is still being written.
            line.strip_suffix('\n').map(str::to_owned)
        })
    }

    /// Returns a node's status line.
    #[must_use]
    pub fn status(&self, index: usize) -> String {
        RawClient::connect(self.addresses[index]).request("S")
    }

    /// Waits until a node's status line satisfies `wanted`, and returns that line.
    pub fn until(&self, index: usize, wanted: impl Fn(&str) -> bool) -> String {
        crate::until(&mut RawClient::connect(self.addresses[index]), "S", wanted)
    }

    /// Waits until `active` is active and all other running nodes are its synced standbys.
    pub fn until_synced(&self, active: usize) {
        self.until_synced_among(active, |_| true);
    }

    /// Like [`Cluster::until_synced`], for a subset of the standbys.
    pub fn until_synced_among(&self, active: usize, included: impl Fn(usize) -> bool) {
        let standbys: Vec<usize> = (0..self.nodes.len())
            .filter(|index| *index != active && included(*index) && self.is_started(*index))
            .collect();
        let addresses = self.servers();

        // The active node lists only the standbys that are synced.
        self.until(active, |status| {
            let synced: Vec<&str> = field(status, "standbys").split(',').collect();
            let is_synced = |index: &usize| synced.contains(&addresses[*index].as_str());
            field(status, "role") == "active" && standbys.iter().all(is_synced)
        });

        // Each standby must also report that it follows this node.
        for index in standbys {
            self.until(index, |status| {
                field(status, "role") == "standby" && field(status, "active") == addresses[active]
            });
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for index in 0..self.nodes.len() {
                eprintln!(
                    "── node {index} at {}:\n{}",
                    self.addresses[index],
                    self.log(index)
                );
            }
        }
    }
}
