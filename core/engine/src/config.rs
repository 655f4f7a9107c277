//! The configuration of a node. `docs/configuration.md` describes the settings of the same names.

use crate::acl::User;
use crate::cluster::ClusterConfig;
use crate::locks::EngineConfig;
pub use crate::secret::Secret;
use fairlock_protocol::Millis;

/// Validated settings, with all files read.
#[derive(Clone, Debug)]
pub struct Config {
    /// Limits of the lock table.
    pub engine: EngineConfig,
    /// Peers, election and replication.
    pub cluster: ClusterConfig,
    /// Whether the driver runs a Raft log, which replaces the election and the journal.
    pub raft: bool,
    /// This node's address in replies. If `None`, the local address of each connection.
    pub advertise: Option<String>,
    /// The port of the admin page, to which the pages of other nodes link.
    pub admin_port: Option<u16>,
    /// The shared secrets, each of which grants unrestricted access.
    pub secrets: Vec<Secret>,
    /// Peers must prove one of these secrets. This node presents the first.
    pub cluster_secrets: Vec<Secret>,
    /// The initial contents of the users file, if there is one.
    pub users: Option<Vec<User>>,
    /// The longest lease that a client may request.
    pub max_lease: Millis,
    /// Idle time after which a connection with a client ID is closed.
    pub idle_timeout: Millis,
    /// The maximum number of client connections.
    pub max_connections: u32,
    /// The maximum size of unsent replies for one client, in bytes.
    pub max_output_buffer: u64,
    /// The maximum size of the buffers of all slow consumers, in bytes.
    pub max_output_buffer_total: u64,
    /// The size of the log backlog from which standbys catch up. Unused without peers.
    pub backlog_bytes: usize,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            engine: EngineConfig::default(),
            cluster: ClusterConfig::default(),
            raft: false,
            advertise: None,
            admin_port: None,
            secrets: Vec::new(),
            cluster_secrets: Vec::new(),
            users: None,
            max_lease: Millis(24 * 3_600_000),
            idle_timeout: Millis(15_000),
            max_connections: 100_000,
            max_output_buffer: 8 << 20,
            max_output_buffer_total: 1 << 30,
            backlog_bytes: 16 << 20,
        }
    }
}
