//! The one list of a node's problems. The status reply, the admin page and the report to the peers
//! all derive from it.

use crate::acl::Acl;
use crate::cluster::auth::credentials_digest;
use crate::cluster::handshake::sanitize;
use crate::config::Config;
use crate::metrics::{Counters, Limit};
use crate::problem::{Problem, ProblemKind};
use crate::secret::Secret;
use crate::store::Store;
use crate::time::Time;
use fairlock_protocol::{Millis, Role};

/// How long a refusal is reported. A node that hovers at a limit is below it most of the time.
const RECENT: Millis = Millis(60_000);

/// What a node knows about its files, which change only in a reload.
#[derive(Default)]
pub(crate) struct FileHealth {
    /// The problems that the driver has found.
    problems: Vec<Problem>,
    /// The digest of the credentials under each cluster secret. A peer sends the digest under its
    /// first secret, which during a rotation can be any of these.
    digests: Vec<u64>,
}

impl FileHealth {
    pub(crate) fn set_problems(&mut self, problems: Vec<Problem>) {
        self.problems = problems;
    }

    pub(crate) fn set_credentials(&mut self, acl: &Acl, cluster_secrets: &[Secret]) {
        let hash = acl.credentials_hash();
        let digest = |secret| credentials_digest(secret, &hash);
        self.digests = cluster_secrets.iter().map(digest).collect();
    }

    /// Returns the digest to send to the peers. Clients must never receive it.
    pub(crate) fn credentials_digest(&self) -> Option<u64> {
        self.digests.first().copied()
    }
}

/// The problems in the form of a status reply.
pub(crate) struct Summary {
    /// Those that fail `fairlock status`.
    pub(crate) problem: Option<String>,
    /// The others.
    pub(crate) warning: Option<String>,
}

/// The state from which a node's problems follow.
pub(crate) struct Health<'a> {
    pub(crate) now: Time,
    pub(crate) config: &'a Config,
    pub(crate) store: &'a Store,
    pub(crate) counters: &'a Counters,
    pub(crate) files: &'a FileHealth,
    pub(crate) at_connection_limit: bool,
}

impl Health<'_> {
    /// Returns the node's own problems. Any client can read them, so they name no user and quote no
    /// file.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let mut problems = self.store.problems(self.now);
        problems.extend(self.different_credentials());
        problems.extend_from_slice(&self.files.problems);

        for limit in Limit::ALL {
            let problem = self.present_limit(limit);
            problems.extend(problem.or_else(|| self.recent_limit(limit)));
        }

        if is_recent(self.now, self.counters.last_accept_error()) {
            let message = "accepting a connection failed in the last minute; see the log, and \
                           check the open file limit";
            problems.push(Problem::warning(ProblemKind::Accept, message));
        }
        problems
    }

    /// Describes [`Self::problems`] for a status reply.
    pub(crate) fn summary(&self) -> Summary {
        let problems = self.problems();
        let join = |fails_status: bool| {
            let selected = problems
                .iter()
                .filter(|problem| problem.kind.fails_status() == fails_status);
            let messages = Vec::from_iter(selected.map(|problem| problem.message.as_str()));
            sanitize(&messages.join("; "))
        };

        // `sanitize` truncates a text to fit in a reply line. The two texts share that room.
        let problem = join(true);
        let both = sanitize(&(problem.clone() + &join(false)));
        let warning = both[problem.len()..].to_owned();

        Summary {
            problem: (!problem.is_empty()).then_some(problem),
            warning: (!warning.is_empty()).then_some(warning),
        }
    }

    /// Returns a problem if the active node accepts other logins than this one (Authorization 14).
    fn different_credentials(&self) -> Option<Problem> {
        let peers = self.store.cluster.peer_reports();
        let active = peers.iter().find(|peer| peer.is_active)?;
        if self.files.digests.contains(&active.report.credentials?) {
            return None;
        }

        let message = format!(
            "this node's users, passwords or shared secrets differ from those of the active node \
             {}, so a failover can lock clients out or restore a revoked password; give every node \
             the same `users_file` and `secret_file`",
            active.address
        );
        Some(Problem::warning(ProblemKind::Credentials, message))
    }

    /// Returns a problem if `limit` would refuse any client's next request or connection.
    fn present_limit(&self, limit: Limit) -> Option<Problem> {
        let kind = ProblemKind::Limit(limit);
        match limit {
            Limit::Memory if self.store.engine.is_memory_full() => Some(Problem {
                kind,
                refuses_clients: self.store.cluster.role() == Role::Active,
                message: "`max_memory` is reached, so this node refuses new locks, waiters and \
                          observers while it is active"
                    .to_owned(),
            }),
            Limit::Connections if self.at_connection_limit => {
                let message = format!(
                    "`max_connections` ({}) is reached, so this node refuses new clients",
                    self.config.max_connections
                );
                Some(Problem::refusal(kind, message))
            }
            _ => None,
        }
    }

    /// Returns a problem if `limit` has refused a client recently.
    fn recent_limit(&self, limit: Limit) -> Option<Problem> {
        let refused = match limit {
            Limit::Memory | Limit::DeferredBytes => "requests",
            Limit::UserMemory => "a user's requests",
            Limit::Connections | Limit::Handshakes => "connections",
            Limit::AuthQueue => "logins",
            // These close the connection of a client that is itself slow or silent.
            Limit::OutputBuffer
            | Limit::OutputBufferTotal
            | Limit::HandshakeTimeout
            | Limit::IdleTimeout => return None,
        };

        is_recent(self.now, self.counters.last_reached(limit)).then(|| {
            let name = limit.as_str();
            let message =
                format!("`{name}` refused {refused} in the last minute; see the incidents");
            Problem::warning(ProblemKind::Limit(limit), message)
        })
    }
}

fn is_recent(now: Time, event: Option<Time>) -> bool {
    event.is_some_and(|time| now < time.after(RECENT))
}
