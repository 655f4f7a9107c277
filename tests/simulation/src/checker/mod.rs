//! Checks the history against `docs/semantics.md` while it is being produced.
//!
//! The checkers have no access to the nodes. Only the fault schedule can excuse an anomaly.

mod durability;
mod fifo;
mod holders;
mod model;
mod replies;
mod tokens;

use crate::coverage::{Case, Coverage};
use crate::history::{Connection, FaultEvent, Hold, Traffic};
use crate::plan::Plan;
use crate::time::{Micros, seconds};
use durability::Durability;
use fairlock_protocol::{KeyRef, Reply, Token};
use fairlock_state::journal;
use fifo::{FAILOVER_GRACE, Fifo, RECONNECT_GRACE};
use holders::Holders;
use model::{Model, Split};
use replies::{Pending, Replies};
use std::fmt;
use tokens::Tokens;

/// A property that holds unless the faults excuse it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Property {
    /// At most one application holds a key.
    MutualExclusion,
    /// An acknowledged grant exists until it is released or expires.
    Durability,
    /// Waiters are served in order.
    Fifo,
    /// No two requests get the same token.
    TokenUniqueness,
    /// Tokens increase in real time.
    TokenOrder,
    /// Each request gets one reply, on time.
    Replies,
    /// Clients end waits and report lost locks on time.
    Deadlines,
    /// No call fails in a rolling restart, and no node with a healthy disk exits by itself.
    Availability,
    /// At most one node serves.
    SingleActive,
    /// After the faults, the right node is active and all replicas agree.
    Convergence,
    /// After the clients finish, no lock, waiter, request or connection is left.
    NoLeaks,
    /// No assertion fails.
    NoPanics,
}

/// A failed check.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The violated property.
    pub property: Property,
    /// The simulated time of detection.
    pub at: Micros,
    /// The evidence.
    pub message: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:?} violated at {:.6} s: {}",
            self.property,
            seconds(self.at),
            self.message
        )
    }
}

pub(crate) struct Checker {
    model: Model,
    replies: Replies,
    tokens: Tokens,
    fifo: Fifo,
    grants: Durability,
    holders: Holders,
    ever_settled: bool,
    coverage: Coverage,
    violation: Option<Violation>,
}

impl Checker {
    pub(crate) fn new(plan: &Plan) -> Self {
        Self {
            model: Model::new(plan),
            replies: Replies::default(),
            tokens: Tokens::new(plan.journal.durability == journal::Durability::Ephemeral),
            fifo: Fifo::default(),
            grants: Durability::new(plan),
            holders: Holders::default(),
            ever_settled: false,
            coverage: Coverage::default(),
            violation: None,
        }
    }

    /// Returns the first violation.
    pub(crate) fn result(&self) -> Result<(), Violation> {
        self.violation.clone().map_or(Ok(()), Err)
    }

    pub(crate) fn coverage(&self) -> &Coverage {
        &self.coverage
    }

    /// Returns whether the cluster has had enough time to recover from all faults.
    pub(crate) fn is_settled(&self) -> bool {
        self.model.is_settled()
    }

    pub(crate) fn has_ever_settled(&self) -> bool {
        self.ever_settled
    }

    pub(crate) fn fail(&mut self, at: Micros, property: Property, message: String) {
        self.violation.get_or_insert(Violation {
            property,
            at,
            message,
        });
    }

    pub(crate) fn tick(&mut self, now: Micros) {
        self.model.tick(now);
        self.ever_settled |= self.model.is_settled();
        self.grants.tick(now, &self.model);
        self.fifo.tick(now, &self.model);
        self.check(
            now,
            Property::Replies,
            self.replies.check_overdue(now, &self.model),
        );
    }

    pub(crate) fn fault(&mut self, now: Micros, event: FaultEvent) {
        use FaultEvent::{Crashed, Paused, Stopped};
        self.model.apply(now, event);
        tracing::info!(split = ?self.model.split(), "{event:?}");
        self.tokens.fault(now, event, &self.model);
        self.grants.fault(now, event, &self.model);
        if let Stopped(node) | Crashed(node, _) | Paused(node) = event {
            self.fifo
                .detach_all(now, FAILOVER_GRACE, |connection| connection.node == node);
        }
        if let Stopped(node) | Crashed(node, _) = event {
            self.replies.node_exited(node);
        }
    }

    pub(crate) fn fatal_error(&mut self, now: Micros, node: usize, error: &str) {
        self.coverage.hit(Case::FatalError);
        if now >= self.model.nodes()[node].journal_healthy_at {
            self.fail(
                now,
                Property::Availability,
                format!("node {node} exited: {error}"),
            );
        }
    }

    pub(crate) fn serving(&mut self, now: Micros, nodes: &[usize]) {
        self.coverage.add(Case::SplitBrain, nodes.len() > 1);
        if nodes.len() > 1 && self.model.split() == Split::None {
            self.fail(
                now,
                Property::SingleActive,
                format!("nodes {nodes:?} are serving"),
            );
        }
    }

    /// Records that an application relies on a lock until the given time.
    pub(crate) fn hold(&mut self, now: Micros, hold: &Hold, until: Micros) {
        let result = self
            .holders
            .hold(now, hold, until, &self.grants, &mut self.coverage);
        self.check(now, Property::MutualExclusion, result);
    }

    pub(crate) fn release(&mut self, hold: &Hold) {
        self.holders.release(hold);
        self.grants.forget(hold.token);
    }

    pub(crate) fn release_all(&mut self) {
        self.holders = Holders::default();
    }

    pub(crate) fn traffic(&mut self, now: Micros, connection: Connection, traffic: Traffic<'_>) {
        match traffic {
            Traffic::Read(data) => {
                for request in self.replies.read(now, connection, data) {
                    if let Some(acquire) = request.acquire {
                        self.tokens.requested(now, acquire.id);
                        self.fifo.requested(connection, request, acquire);
                    }
                }
            }
            Traffic::Written(data) => {
                for line in data
                    .split(|byte| *byte == b'\n')
                    .filter(|line| !line.is_empty())
                {
                    tracing::debug!("{:?} < {}", connection.socket, line.escape_ascii());
                    let reply = Reply::parse(line).expect("a valid reply");
                    match self.replies.reply(now, connection, &reply) {
                        Ok(Some(request)) => self.reply(now, request, reply),
                        result => self.check(now, Property::Replies, result.map(drop)),
                    }
                }
            }
            Traffic::WriteBlocked | Traffic::Closed => {
                tracing::debug!("{:?} {traffic:?}", connection.socket);
                self.replies.obstruct(connection);
                self.fifo
                    .detach_all(now, RECONNECT_GRACE, |other| other == connection);
            }
        }
    }

    fn reply(&mut self, now: Micros, request: Pending, reply: Reply<'_>) {
        let settled = self.model.is_settled_since(request.read_at);
        match reply {
            Reply::Granted { key, token, .. } => self.granted(now, request, key, token),
            Reply::Held { holder, .. } if !self.tokens.may_repeat(holder.token) => self
                .grants
                .confirmed(now, request.node, holder.token, settled, &mut self.coverage),
            Reply::Free { key, .. } => self.denied(now, request, |hold| hold.key.as_ref() == key),
            Reply::Renewed { ok: false, key, .. } => {
                self.coverage.hit(Case::StaleReply);
                self.denied(now, request, |hold| {
                    hold.key.as_ref() == key && Some(hold.token) == request.token
                });
            }
            Reply::Renewed { .. } => self.coverage.hit(Case::Renewal),
            Reply::TimedOut { .. } => self.coverage.hit(Case::WaitTimeout),
            Reply::Cancelled { found, .. } => self.coverage.add(Case::Cancel, found),
            Reply::Redirect { .. } => self.coverage.hit(Case::Redirect),
            Reply::Error {
                code: "unavailable",
                ..
            } => self.coverage.hit(Case::Unavailable),
            Reply::Error { .. } => {
                self.fail(now, Property::Replies, format!("unexpected {reply:?}"))
            }
            _ => {}
        }
        if let Some(acquire) = request.acquire {
            self.fifo.detach(now, acquire.id, FAILOVER_GRACE);
        }
    }

    fn granted(&mut self, now: Micros, request: Pending, key: KeyRef<'_>, token: Token) {
        let Some(acquire) = request.acquire else {
            return;
        };
        let Self {
            model,
            tokens,
            coverage,
            ..
        } = self;
        let unique = tokens.check_unique(acquire.id, token);
        let ordered = tokens.check_order(now, acquire.id, token, model, coverage);
        let fair = self
            .fifo
            .granted((key.to_key(), token), acquire.id, request, model, coverage);
        let new = self
            .grants
            .granted(now, request.node, token, acquire, model);
        coverage.hit(if new {
            Case::Grant
        } else {
            Case::RepeatedGrant
        });
        self.check(now, Property::TokenUniqueness, unique);
        self.check(now, Property::TokenOrder, ordered);
        self.check(now, Property::Fifo, fair);
    }

    fn denied(&mut self, now: Micros, request: Pending, denied: impl Fn(&Hold) -> bool) {
        let result = self.holders.check_denial(
            now,
            request.read_at,
            denied,
            &self.grants,
            &mut self.coverage,
        );
        self.check(now, Property::Durability, result);
    }

    fn check(&mut self, now: Micros, property: Property, result: Result<(), String>) {
        if let Err(message) = result {
            self.fail(now, property, message);
        }
    }
}
