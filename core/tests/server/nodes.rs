//! Helpers that start embedded servers.

use fairlock::server::{ClusterMode, Secret, Settings};
use fairlock::{Server, ServerError};
use fairlock_test_support::{RawClient, TempDir, field, until};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// The cluster secret of nodes in Raft mode.
pub(crate) const RAFT_SECRET: &str = "open sesame";

/// The size of the largest cluster in any test.
const MAX_NODES: usize = 4;

/// Raises the limit on open files, for a test that opens hundreds of sockets.
pub(crate) fn allow_many_sockets() {
    // The largest test has both ends of 1,000 connections. As much again is left for the tests that
    // run in parallel.
    fairlock_test_support::allow_open_files(4096);
}

/// Starts a server on a free port, with changed settings.
pub(crate) fn server_with(change: impl FnOnce(&mut Settings)) -> Server {
    let mut settings = Settings::default();
    settings.listen = Some("127.0.0.1:0".to_owned());
    change(&mut settings);
    Server::builder()
        .settings(settings)
        .start_blocking()
        .expect("start server")
}

/// Starts a server on a free port.
pub(crate) fn server() -> Server {
    server_with(|_| {})
}

/// Embedded nodes that can be stopped and restarted at fixed addresses. They are killed on drop.
pub(crate) struct Cluster {
    pub(crate) addresses: Vec<SocketAddr>,
    /// The running nodes, with the same indexes as `addresses`.
    pub(crate) nodes: [Option<Server>; MAX_NODES],
    mode: ClusterMode,
    dir: TempDir,
}

impl Cluster {
    /// Reserves the addresses without starting any node.
    pub(crate) fn planned(mode: ClusterMode, size: usize) -> Cluster {
        let address = |_| fairlock_test_support::free_address();
        Cluster {
            addresses: (0..size).map(address).collect(),
            nodes: Default::default(),
            mode,
            dir: TempDir::new("cluster"),
        }
    }

    /// Starts all nodes, and waits until node 0 is active and the others are synced.
    pub(crate) fn running(mode: ClusterMode, size: usize) -> Cluster {
        let mut cluster = Cluster::planned(mode, size);
        for index in 0..size {
            cluster.start(index);
        }
        cluster.until_synced(0);
        cluster
    }

    /// Returns the addresses in the format of the `peers` setting.
    pub(crate) fn list(&self) -> String {
        Vec::from_iter(self.addresses.iter().map(SocketAddr::to_string)).join(",")
    }

    /// Returns a node's data directory. By default, only a cluster in Raft mode uses it.
    pub(crate) fn directory(&self, index: usize) -> PathBuf {
        self.dir.join(&index.to_string())
    }

    /// Starts a node without adding it to `nodes`, so that a test can inspect the error.
    pub(crate) fn try_start(
        &self,
        index: usize,
        configure: impl FnOnce(&mut Settings),
    ) -> Result<Server, ServerError> {
        let mut settings = Settings::default();
        settings.cluster_mode = self.mode;
        settings.peers = Some(self.list());
        settings.node = Some(self.addresses[index].to_string());

        if self.mode == ClusterMode::Raft {
            settings.data_dir = Some(self.directory(index));
            settings.cluster_secret = Some(Secret::new(RAFT_SECRET));
            // With the defaults of at most 2 s, a loaded machine could drop a waiter or cut a
            // handoff short.
            settings.failover_grace = Duration::from_secs(60);
            settings.reconnect_grace = Duration::from_secs(60);
            settings.drain_timeout = Duration::from_secs(10);
        } else {
            settings.ephemeral = true;
        }

        configure(&mut settings);
        Server::builder().settings(settings).start_blocking()
    }

    /// Starts a node with changed settings.
    pub(crate) fn start_node(&mut self, index: usize, configure: impl FnOnce(&mut Settings)) {
        let node = self.try_start(index, configure).expect("start the server");
        self.nodes[index] = Some(node);
    }

    pub(crate) fn start(&mut self, index: usize) {
        self.start_node(index, |_| {});
    }

    pub(crate) fn stop(&mut self, index: usize) {
        let node = self.nodes[index].take().expect("node is running");
        node.stop_blocking().expect("graceful shutdown");
    }

    pub(crate) fn kill(&mut self, index: usize) {
        let node = self.nodes[index].take().expect("node is running");
        node.kill().expect("kill the server");
    }

    pub(crate) fn connect(&self, index: usize) -> RawClient {
        RawClient::connect(self.addresses[index])
    }

    /// Waits until a node's status contains `text`.
    pub(crate) fn wait_for(&self, index: usize, text: &str) {
        until(&mut self.connect(index), "S", |status| {
            status.contains(text)
        });
    }

    /// Waits until a node is active with exactly `standbys` standbys, and returns a connection.
    pub(crate) fn until_active(&self, index: usize, standbys: usize) -> RawClient {
        let mut client = self.connect(index);
        until(&mut client, "S", |status| {
            // Each standby is listed with its address, which has one colon.
            let count = field(status, "standbys").matches(':').count();
            field(status, "role") == "active" && count == standbys
        });
        client
    }

    /// Waits until `active` is active and all other running nodes are its synced standbys.
    pub(crate) fn until_synced(&self, active: usize) {
        let running = self.nodes.iter().flatten().count();
        self.until_active(active, running - 1);

        for (index, node) in self.nodes.iter().enumerate() {
            if index != active && node.is_some() {
                self.wait_for(index, "role=standby");
            }
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in self.nodes.iter_mut().filter_map(Option::take) {
            let _ = node.kill();
        }
    }
}
