//! Passes the requests and replies of client connections to the checker of each property.

use super::fifo::{FAILOVER_GRACE, RECONNECT_GRACE};
use super::replies::{Blocker, Pending};
use super::{Checker, Property, has};
use crate::coverage::Case;
use crate::history::{Connection, Hold, Traffic};
use crate::plan::LONG_LEASE;
use crate::time::{MS, Micros};
use crate::workload::CANDIDATE;
use fairlock_engine::Node;
use fairlock_engine::cluster::ServingState;
use fairlock_engine::locks::node_of;
use fairlock_engine::log::Position;
use fairlock_engine::time::Time;
use fairlock_protocol::{KeyRef, LeaderRef, Millis, Mode, Opcode, Reply, Token, ValueRef};

/// The duration of a renewal that only verifies a lock or changes an option. It extends no lease.
const SHORTEST_RENEWAL: Millis = Millis(1);
/// A renewal for at least this long is one of a long lease. Any value between the short leases and
/// what remains of a long one at the end of a run would do.
const LONG_RENEWAL: Millis = Millis(LONG_LEASE.0 / 2);

impl Checker {
    /// Records the requests that a client has added to a send buffer.
    pub(crate) fn sent(&mut self, now: Micros, client: usize, data: &[u8]) {
        let result = self.resends.sent(now, client, data);
        self.check(now, Property::Backoff, result);
    }

    /// Checks the activity at `node`'s end of a client connection.
    pub(crate) fn traffic(
        &mut self,
        now: Micros,
        connection: Connection,
        traffic: Traffic<'_>,
        node: &Node,
    ) {
        match traffic {
            Traffic::Read(data) => self.read(now, connection, data, node),
            Traffic::Written(data) => self.written(now, connection, data, node),
            Traffic::WriteBlocked | Traffic::Closed => {
                tracing::debug!("{:?} {traffic:?}", connection.socket);
                self.record_pending_renewals(now);
                let closed = matches!(traffic, Traffic::Closed);
                self.replies.mark_backpressured(connection, closed);
                self.fifo
                    .disconnect_all(now, RECONNECT_GRACE, |other| other == connection);
            }
        }
    }

    /// Checks and records the requests that `node` has read.
    fn read(&mut self, now: Micros, connection: Connection, data: &[u8], node: &Node) {
        let blocker = |key: KeyRef<'_>, mode, id| {
            let hold = self
                .holders
                .working(now)
                .filter(|hold| hold.key.as_ref() == key && has(node, hold))
                .filter(|hold| mode == Mode::Exclusive || hold.mode == Mode::Exclusive)
                .find(|hold| self.tokens.owner(hold.token) != Some(id))?;
            Some(Blocker {
                token: hold.token,
                expirations: node.engine().stats().expired,
            })
        };

        let deferred = node.serving_state() != ServingState::Serving;
        for request in self.replies.read(now, connection, data, deferred, blocker) {
            self.request(now, connection, request, node);
        }
    }

    /// Checks and records a request that `node` has read.
    fn request(&mut self, now: Micros, connection: Connection, request: Pending, node: &Node) {
        self.losses.requested(request);
        self.expiries.requested(now, request);
        if request.deferred && node.serving_state() != ServingState::Redirecting {
            self.service.interrupted(now, request.node);
        }

        if request.is_eviction {
            self.evictions
                .insert(now, request.token.expect("an eviction"));
        } else if request.opcode == Opcode::Release {
            self.release_read(now, request, node);
        }

        if let Some(acquire) = request.acquire {
            self.tokens.requested(now, acquire.id);
            if request.opcode == Opcode::Acquire {
                self.fifo.requested(connection, request, acquire);
            }
        }
    }

    /// Checks and records a release that `node` has read.
    fn release_read(&mut self, now: Micros, request: Pending, node: &Node) {
        let token = request.token.expect("a release");
        self.targets.mark_delivered(token);
        self.unsent_releases.retain(|hold| hold.token != token);

        let hold = self.holders.working(now).find(|hold| hold.token == token);
        if let Some(hold) = hold
            && !self.tokens.may_repeat(token)
        {
            let message = format!("{hold:?} was released although its holder did not ask");
            self.fail(now, Property::Releases, message);
        }

        // A client cannot tell which of two active nodes will remain.
        let is_sole_active = self.model.is_raft() || !self.model.allowed().split_brain;
        if !request.deferred && is_sole_active && !self.targets.contains(token) {
            let result = self.calls.check_release(request, node.engine().table());
            self.check(now, Property::KeepsGrant, result);
        }
    }

    /// Checks and records the replies that `node` has written.
    fn written(&mut self, now: Micros, connection: Connection, data: &[u8], node: &Node) {
        let lines = data.split(|byte| *byte == b'\n');
        for line in lines.filter(|line| !line.is_empty()) {
            tracing::debug!("{:?} < {}", connection.socket, line.escape_ascii());
            let reply = Reply::parse(line).expect("a valid reply");
            if let Reply::Hello(hello) = &reply {
                self.clusters.hello(connection.node, hello);
            }
            if let Reply::HolderRow { holder, tag } = reply
                && self.replies.is_forced_release(connection, tag)
            {
                self.listed(now, holder.key, holder.token, node);
            }

            match self.replies.reply(now, connection, &reply) {
                Ok(Some(request)) => self.reply(now, request, reply, node),
                Ok(None) => {}
                Err(message) => self.fail(now, Property::Replies, message),
            }
        }
    }

    /// Records a holder that `node` has listed for a forced release.
    fn listed(&mut self, now: Micros, key: KeyRef<'_>, token: Token, node: &Node) {
        self.coverage.hit(Case::ForcedRelease);

        // The time affects only the grant's age and remaining times, which are not used here.
        match node.engine().table().grant(Time(0), key, token) {
            Some(grant) => self.force_out(now, grant),
            None => self.target(now, token),
        }
    }

    /// Checks and records the reply that completes `request`.
    fn reply(&mut self, now: Micros, request: Pending, reply: Reply<'_>, node: &Node) {
        let position = node.log().last();
        self.losses.scan(now, request.node, node.engine().table());
        if request.opcode == Opcode::Renew {
            self.losses.waited(now, request, &self.service);
        }

        if let Some(acquire) = request.acquire {
            let result = self.chains.check_reply(acquire, &reply, &mut self.coverage);
            self.check(now, Property::Chains, result);
        }

        match reply {
            Reply::Granted { key, token, .. } => self.granted(now, request, key, token, node),
            Reply::Attached {
                token: Some(token), ..
            } => self.attached(now, request, token, position),
            Reply::Attached { token: None, .. } => self.losses.attach_refused(request),
            Reply::Evicted { .. } => {
                self.coverage.hit(Case::Evicted);
                self.endings
                    .record(now, request.token.expect("an eviction"));
            }
            // The grant is gone, but unlike a stale release, this leaves no tombstone.
            Reply::Released { .. } if request.is_eviction => {
                self.endings
                    .record(now, request.token.expect("an eviction"));
            }
            Reply::Released { .. } => self.ended(now, request, position),
            Reply::Observed { key, leader, .. } => {
                self.check_outranked(now, request.node, node);
                self.observed(now, request, key, leader)
            }
            Reply::Free { key, .. } => self.denied(now, request, |hold| hold.key.as_ref() == key),
            Reply::Renewed { ok: false, key, .. } => self.stale(now, request, key, node),
            Reply::Renewed { .. } => self.renewed(now, request, position),
            Reply::TimedOut {
                key,
                position,
                holder,
                ..
            } => {
                let reports_contention = position.is_some() || holder.is_some();
                self.timed_out(request, key, reports_contention, node);
            }
            Reply::Skipped { .. } => self.fifo.forget(request.acquire.expect("an acquire").id),
            Reply::Cancelled { found, .. } => self.coverage.add(Case::Cancel, found),
            Reply::Redirect {
                opcode, address, ..
            } => {
                self.losses.redirected(now, request, address);
                self.coverage.hit(Case::Redirect);
                let was_observing = opcode == Opcode::Observe && !request.deferred;
                self.coverage.add(Case::ObserverRedirected, was_observing);
            }
            Reply::Members { .. } => self.coverage.hit(Case::HandoffConfirmed),
            Reply::Error { .. } => self.error(now, request, reply, node),
            _ => {}
        }

        if let Some(acquire) = request.acquire {
            // After any reply but a grant, a waiter keeps its position only if it retries in time.
            self.fifo.disconnect(now, acquire.id, FAILOVER_GRACE);
        }
    }

    /// Records the end of a wait, and whether the use of the key explains it.
    fn timed_out(
        &mut self,
        request: Pending,
        key: KeyRef<'_>,
        reports_contention: bool,
        node: &Node,
    ) {
        self.coverage.hit(Case::WaitTimeout);

        // The reply names no holder while the key is reserved for a waiter (Locks 8), which may
        // have claimed it before the reply was written.
        let table = node.engine().table();
        let is_in_use = table.queue_length(key) + table.holder_count(key) > 0;
        if let Some(acquire) = request.acquire
            && (reports_contention || is_in_use)
        {
            self.calls.found_busy(acquire.lease);
        }
    }

    /// Records an error reply that the run can cause. Any other is a violation.
    fn error(&mut self, now: Micros, request: Pending, reply: Reply<'_>, node: &Node) {
        // Only a new holder, waiter or observer counts towards a quota (Limits 8).
        let uses_quota = request.opcode == Opcode::Acquire || request.known.is_some();

        match reply {
            Reply::Error {
                code: "unavailable",
                ..
            } => {
                self.coverage.hit(Case::Unavailable);
                if node.engine().table().grant_pause_end().is_some() {
                    self.paused(now, request.node);
                }
                if node.serving_state() != ServingState::Serving {
                    self.service.interrupted(now, request.node);
                }
            }
            Reply::Error { code: "busy", .. } if self.has_quota && uses_quota => {
                self.coverage.hit(Case::QuotaReached)
            }
            _ if request.opcode == Opcode::Members => self.coverage.hit(Case::HandoffRefused),
            _ => self.fail(now, Property::Replies, format!("unexpected {reply:?}")),
        }
    }

    /// Checks that a recent restart explains why `node` has paused its grants.
    fn paused(&mut self, now: Micros, node: usize) {
        self.coverage.hit(Case::GrantsPaused);
        if self.model.is_settled() && now > self.model.grant_pause_end() {
            let message = format!("node {node} pauses grants without a cause");
            self.fail(now, Property::Availability, message);
        }
    }

    /// Checks and records a refused renewal.
    fn stale(&mut self, now: Micros, request: Pending, key: KeyRef<'_>, node: &Node) {
        self.coverage.hit(Case::StaleReply);
        let token = request.token.expect("a renewal");
        self.endings.record(now, token);
        self.calls.found_stale(token);

        self.check_outranked(now, request.node, node);
        self.losses.denied(request.node, token);
        if !self.evictions.contains(token) {
            self.denied(now, request, |hold| {
                hold.key.as_ref() == key && hold.token == token
            });
        }
    }

    /// Checks and records a successful renewal.
    fn renewed(&mut self, now: Micros, request: Pending, position: Position) {
        self.coverage.hit(Case::Renewal);
        let token = request.token.expect("a renewal");
        self.check_not_ended(now, token, request.read_at);

        let duration = request.renewal.expect("a renewal");
        self.losses.confirmed(now, request, token, duration);
        self.expiries.renewed(now, token, duration);
        self.grants.end_protection(token);

        // Every copy of a long lease outlasts the run, whether or not it has this renewal.
        if duration > SHORTEST_RENEWAL && duration < LONG_RENEWAL {
            let until = request.read_at + duration.0 * MS;
            self.survivors.extended(token, until, position);
            self.grants
                .renewed(now, request.node, token, duration, &self.model);
        }
    }

    /// Checks and records a grant.
    fn granted(
        &mut self,
        now: Micros,
        request: Pending,
        key: KeyRef<'_>,
        token: Token,
        node: &Node,
    ) {
        let Some(acquire) = request.acquire else {
            return;
        };
        self.calls.granted(now, acquire, token);

        self.check_blocker_gone(now, request, key, token, node);
        self.issued(now, request, token, node.log().last());

        let key = key.to_key();
        let result = self.fifo.check_grant(
            &key,
            token,
            acquire.id,
            request,
            &self.model,
            &mut self.coverage,
        );
        self.check(now, Property::Fifo, result);
        self.fifo.granted(key, token, acquire.id);
    }

    /// Checks that `node` has not granted `token` while it still has the conflicting holder that it
    /// had when it read `request`.
    fn check_blocker_gone(
        &mut self,
        now: Micros,
        request: Pending,
        key: KeyRef<'_>,
        token: Token,
        node: &Node,
    ) {
        let Some(blocker) = request.acquire.and_then(|acquire| acquire.blocker) else {
            return;
        };

        // The blocker may have expired here, and returned in a merge while the reply was delayed.
        let was_granted_here = usize::from(node_of(token)) == request.node;
        let may_have_expired = node.engine().stats().expired != blocker.expirations;
        if was_granted_here && may_have_expired {
            return;
        }

        let holder = |token| {
            self.holders
                .working(now)
                .find(|hold| hold.token == token && hold.key.as_ref() == key)
        };
        let is_already_held = holder(token).is_some();
        if let Some(other) = holder(blocker.token)
            && has(node, other)
            && !is_already_held
        {
            let message = format!("node {} sent {token} despite {other:?}", request.node);
            self.fail(now, Property::GrantsOnlyFreeKeys, message);
        }
    }

    /// Checks and records an attach, which has replaced the token of `request` with `token`.
    fn attached(&mut self, now: Micros, request: Pending, token: Token, position: Position) {
        let acquire = request.acquire.expect("an attach");
        let old = request.token.expect("an attach");
        self.targets.mark_delivered(old);
        self.issued(now, request, token, position);

        // The client counts the new lease from its request, so the commit has used up part of it.
        let for_new_token = Pending {
            token: Some(token),
            ..request
        };
        self.losses.waited(now, for_new_token, &self.service);

        self.ended(now, request, position);
        self.attaches.succeeded(acquire.id, old, token);
        let result = self
            .attaches
            .check_success(acquire.id, old, token, &self.model);
        self.check(now, Property::Attach, result);
    }

    /// Checks and records the token in the reply to an acquire or an attach.
    fn issued(&mut self, now: Micros, request: Pending, token: Token, position: Position) {
        let acquire = request.acquire.expect("an acquire or attach");

        let unique = self
            .tokens
            .check_unique(acquire.id, token, &mut self.coverage);
        let ordered = self
            .tokens
            .check_order(acquire.id, token, &self.model, &mut self.coverage);
        self.tokens.issued(now, acquire.id, token, &self.model);
        self.check(now, Property::TokenUniqueness, unique);
        self.check(now, Property::TokenOrder, ordered);
        self.check_not_ended(now, token, request.read_at);

        self.survivors.extended(token, request.read_at, position);
        self.losses.confirmed(now, request, token, acquire.lease);

        let is_new = self.grants.is_new(acquire.id, token);
        self.grants
            .granted(now, request.node, token, acquire, &self.model);
        if is_new {
            self.expiries
                .granted(now, token, acquire.lease, &self.model);
        } else {
            self.expiries.renewed(now, token, acquire.lease);
        }

        let case = match (request.opcode, is_new) {
            (Opcode::Attach, true) => Case::Attached,
            (Opcode::Attach, false) => Case::AttachRetried,
            (_, true) => Case::Grant,
            (_, false) => Case::RepeatedGrant,
        };
        self.coverage.hit(case);
    }

    /// Records a reply that confirms the end of the grant that `request` names.
    fn ended(&mut self, now: Micros, request: Pending, position: Position) {
        let token = request.token.expect("a release or attach");
        self.losses.released(now, request.node, token);
        self.survivors.released(token, position);
        self.endings.record(now, token);
    }

    /// Checks the leader that an observer receives.
    fn observed(
        &mut self,
        now: Micros,
        request: Pending,
        key: KeyRef<'_>,
        leader: Option<LeaderRef<'_>>,
    ) {
        let token = leader.map(|leader| leader.token);
        if request.known == Some(token) {
            self.fail(now, Property::Observers, format!("{token:?} is no change"));
        }

        // The reply denies every hold that is newer than its leader, or all if it names no leader.
        // An evicted holder is no leader.
        let holds = self.holders.valid(now).map(|hold| hold.token);
        let evicted: Vec<_> = holds
            .filter(|&token| self.evictions.contains(token))
            .collect();
        self.denied(now, request, |hold| {
            hold.key.as_ref() == key && Some(hold.token) > token && !evicted.contains(&hold.token)
        });

        // In Raft mode, the change also shows that the previous leader's grant has ended.
        if let Some(known) = request.known.flatten()
            && self.model.is_raft()
        {
            self.endings.record(now, known);
        }

        let Some(leader) = leader else {
            self.coverage.hit(Case::VacancyObserved);
            return;
        };
        self.coverage.hit(Case::LeaderObserved);
        self.check_not_ended(now, leader.token, request.read_at);
        if leader.value.map(ValueRef::decode).as_deref() != Some(CANDIDATE) {
            let message = format!("wrong value in {leader:?}");
            self.fail(now, Property::Observers, message);
        }
    }

    /// Checks a reply that shows that the node lacks the `denied` holds.
    fn denied(&mut self, now: Micros, request: Pending, denied: impl Fn(&Hold) -> bool) {
        let result = self.holders.check_denial(
            now,
            request.read_at,
            |hold| denied(hold) && !self.outranked.contains_key(&hold.token),
            &self.grants,
            &mut self.coverage,
        );
        self.check(now, Property::Durability, result);
    }
}
