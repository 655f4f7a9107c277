//! The lock engine, together with the components that persist and replicate it.

use crate::cluster;
use crate::cluster::auth::NonceSource;
use crate::config::Config;
use crate::engine::Engine;
use crate::journal::{Journal, Recovered};
use crate::log::Log;
use crate::priority::{Cluster, ServingMode};
use crate::raft::Raft;
use crate::replication::Replication;
use crate::time::Now;
use fairlock_protocol::{ClusterId, Role};

/// A log entry or a Raft batch exceeds this size by at most the records of one call to the engine.
const MAX_BATCH_BYTES: usize = 1 << 20;

/// The state that requests operate on.
pub(crate) struct Store {
    pub(crate) engine: Engine,
    pub(crate) log: Log,
    pub(crate) journal: Journal,
    pub(crate) cluster: Replication,
}

impl Store {
    pub(crate) fn new(
        config: &Config,
        now: Now,
        recovered: Recovered,
        hash_seed: u64,
        incarnation: u64,
        nonces: NonceSource,
    ) -> Self {
        let mut engine = Engine::new(config.engine.clone(), hash_seed);
        engine.install(recovered.table);
        let has_peers = config.cluster.membership.peers().next().is_some();
        let backlog_bytes = if has_peers { config.backlog_bytes } else { 0 };
        let mut log = Log::new(recovered.position, backlog_bytes);
        let cluster = if config.raft {
            Replication::Raft(Box::new(Raft::new(config.cluster.clone(), now.time)))
        } else {
            Replication::Priority(Box::new(Cluster::new(
                config.cluster.clone(),
                incarnation,
                nonces,
                recovered.term.unwrap_or(0),
                recovered.journal.durability().stores_log(),
                &mut cluster::Context {
                    now,
                    engine: &mut engine,
                    log: &mut log,
                },
            )))
        };
        Self {
            engine,
            log,
            journal: recovered.journal,
            cluster,
        }
    }

    /// Lends the engine and the log to the cluster.
    pub(crate) fn with_cluster<T>(
        &mut self,
        now: Now,
        call: impl FnOnce(&mut Replication, &mut cluster::Context<'_>) -> T,
    ) -> T {
        let (engine, log) = (&mut self.engine, &mut self.log);
        call(
            &mut self.cluster,
            &mut cluster::Context { now, engine, log },
        )
    }

    pub(crate) fn notify_cluster(&mut self, now: Now, input: cluster::Input<'_>) {
        self.with_cluster(now, |cluster, cx| cluster.handle(cx, input));
    }

    /// Returns the index of the log entry that has, or will have, the latest change.
    pub(crate) fn latest_index(&self) -> u64 {
        self.cluster.latest_index(&self.engine, &self.log)
    }

    /// Returns whether requests and expirations must wait until the pending records have been
    /// sealed or proposed.
    pub(crate) fn is_batch_full(&self) -> bool {
        self.engine.record_bytes() >= MAX_BATCH_BYTES
    }

    /// Returns the ID of this node's cluster, or `None` until it has formed or joined one.
    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        match &self.cluster {
            Replication::Priority(cluster) => cluster.cluster_id(&self.engine),
            Replication::Raft(raft) => raft.status().cluster_id,
        }
    }

    /// Returns whether this node executes lock requests.
    pub(crate) fn is_serving(&self) -> bool {
        matches!(
            self.cluster.mode(),
            // A node that exits without a successor still executes releases and renewals.
            ServingMode::Serve | ServingMode::Leave(None)
        ) && self.engine.is_active()
    }

    /// Returns whether this node can neither execute, redirect nor reject lock requests yet.
    pub(crate) fn is_deferring(&self) -> bool {
        matches!(
            self.cluster.mode(),
            ServingMode::Defer | ServingMode::Freeze
        )
    }

    pub(crate) fn is_leaving(&self) -> bool {
        matches!(self.cluster.mode(), ServingMode::Leave(_))
    }

    pub(crate) fn redirect_address(&self) -> Option<&str> {
        match self.cluster.mode() {
            ServingMode::Redirect(node) | ServingMode::Leave(Some(node)) => {
                self.cluster.address(node)
            }
            _ => None,
        }
    }

    /// Returns the active node's address. `own` is the address of a node without peers.
    pub(crate) fn active_address<'a>(&'a self, own: Option<&'a str>) -> Option<&'a str> {
        if self.cluster.has_peers() {
            self.cluster.active_address()
        } else {
            own.filter(|_| self.cluster.role() == Role::Active)
        }
    }
}
