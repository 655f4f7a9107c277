//! Collects a node's problems for the admin page.

use super::Node;
use crate::metrics::Limit;
use crate::problem::{Problem, ProblemKind};
use crate::time::Time;
use fairlock_protocol::{Millis, Role};

/// How long a refusal is reported. A node that hovers at a limit is below it most of the time.
const RECENT: Millis = Millis(60_000);

impl Node {
    /// Returns the problems in the node's status reply, and its reasons for refusing clients.
    pub fn problems(&self, now: Time) -> Vec<Problem> {
        let mut problems = self.store.problems(now);

        for limit in Limit::ALL {
            let problem = self.present_limit(limit);
            problems.extend(problem.or_else(|| self.recent_limit(now, limit)));
        }

        if is_recent(now, self.counters.last_accept_error()) {
            let message = "accepting a connection failed in the last minute; see the log, and \
                           check the open file limit";
            problems.push(Problem::warning(ProblemKind::Accept, message));
        }
        problems
    }

    /// Returns a problem if `limit` would refuse any client's next request or connection.
    fn present_limit(&self, limit: Limit) -> Option<Problem> {
        let kind = ProblemKind::Limit(limit);
        match limit {
            Limit::Memory if self.store.engine.is_memory_full() => Some(Problem {
                kind,
                refuses_clients: self.role() == Role::Active,
                message: "`max_memory` is reached, so this node refuses new locks, waiters and \
                          observers while it is active"
                    .to_owned(),
            }),
            Limit::Connections if self.connections.is_full(&self.config) => {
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
    fn recent_limit(&self, now: Time, limit: Limit) -> Option<Problem> {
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

        is_recent(now, self.counters.last_reached(limit)).then(|| {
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
