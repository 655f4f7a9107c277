//! Steps that wait for an event or assert its absence.

use super::StepError::Failed;
use super::{Executor, Item, StepError};
use crate::pattern::{Captures, Pattern};
use crate::scenario::Selector;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// A queued request that matches a pattern.
struct MatchingRequest {
    /// The index in its connection's queue.
    position: usize,
    captures: Captures,
}

impl Executor<'_> {
    /// Waits for a matching request, and returns when it arrived. Unless `unordered` is set, it
    /// must be the next event on its connection.
    pub(super) fn expect_request(
        &mut self,
        selector: &Selector,
        unordered: bool,
        pattern: &Pattern,
        deadline: Instant,
    ) -> Result<Instant, StepError> {
        loop {
            for connection in self.candidates(selector)? {
                if let Some(request) = self.find_request(connection, unordered, pattern) {
                    self.bindings.bind(request.captures);
                    return Ok(self.consume(selector, connection, request.position));
                }
                if !unordered {
                    self.reject_unexpected(selector, connection)?;
                }
            }

            let Some(event) = self.recv_event(deadline)? else {
                return Err(self.failure_with_pending("no matching request"));
            };
            self.record_event(event)?;
        }
    }

    /// Searches the head of a connection's queue, or all of it if `unordered` is set.
    fn find_request(
        &self,
        connection: usize,
        unordered: bool,
        pattern: &Pattern,
    ) -> Option<MatchingRequest> {
        let queue = &self.connections[connection].queue;
        let depth = if unordered { queue.len() } else { 1 };
        for (position, item) in queue.iter().enumerate().take(depth) {
            if let Item::Line(line) = &item.value
                && let Some(captures) = pattern.captures(line, &self.bindings)
            {
                return Some(MatchingRequest { position, captures });
            }
        }
        None
    }

    /// Waits for the client to disconnect, and returns when it did. If `reset` is set, a graceful
    /// close is a failure. Otherwise, either kind is accepted.
    pub(super) fn expect_disconnect(
        &mut self,
        selector: &Selector,
        reset: bool,
        deadline: Instant,
    ) -> Result<Instant, StepError> {
        loop {
            for connection in self.candidates(selector)? {
                let head = self.connections[connection].queue.front();
                match head.map(|item| &item.value) {
                    Some(Item::Disconnected { reset: false }) if reset => {
                        return Err(Failed(
                            "expected a reset, but the client closed gracefully".to_owned(),
                        ));
                    }
                    Some(Item::Disconnected { .. }) => {
                        return Ok(self.consume(selector, connection, 0));
                    }
                    _ => self.reject_unexpected(selector, connection)?,
                }
            }

            let Some(event) = self.recv_event(deadline)? else {
                return Err(self.failure_with_pending("connection is still open"));
            };
            self.record_event(event)?;
        }
    }

    /// Removes a queued event, binds the names in `selector`, and returns when the event arrived.
    fn consume(&mut self, selector: &Selector, connection: usize, position: usize) -> Instant {
        self.bind(selector, connection);
        let queue = &mut self.connections[connection].queue;
        let item = queue.remove(position).expect("index is in range");
        item.at
    }

    /// Fails if a named connection has a queued event. Called after that event failed to match.
    ///
    /// A wildcard or an unbound label may still match on another connection, so it does not fail.
    fn reject_unexpected(&self, selector: &Selector, connection: usize) -> Result<(), StepError> {
        let state = &self.connections[connection];
        match state.queue.front() {
            Some(item) if state.label.is_some() && !selector.is_wildcard() => {
                let description = self.describe(&item.value);
                Err(Failed(format!("unexpected event: {description}")))
            }
            _ => Ok(()),
        }
    }

    /// Waits for the next result of `op`, which must match, and returns when it arrived.
    pub(super) fn expect_result(
        &mut self,
        op: &str,
        pattern: &Pattern,
        deadline: Instant,
    ) -> Result<Instant, StepError> {
        while self.results.get(op).is_none_or(VecDeque::is_empty) {
            let Some(event) = self.recv_event(deadline)? else {
                return Err(self.failure_with_pending("timed out waiting for a result"));
            };
            self.record_event(event)?;
        }

        let queue = self.results.get_mut(op).expect("a result is queued");
        let result = queue.pop_front().expect("a result is queued");
        let Some(captures) = pattern.captures(&result.value, &self.bindings) else {
            return Err(Failed(format!("unexpected result: {}", result.value)));
        };
        self.bindings.bind(captures);
        Ok(result.at)
    }

    /// Waits for a connection to `node` that no step has consumed, and returns when it arrived.
    pub(super) fn expect_connect(
        &mut self,
        node: &str,
        deadline: Instant,
    ) -> Result<Instant, StepError> {
        let node = self.node(node)?;
        while self.nodes[node].connects.is_empty() {
            let Some(event) = self.recv_event(deadline)? else {
                return Err(Failed("timed out waiting for a connection".to_owned()));
            };
            self.record_event(event)?;
        }

        let at = self.nodes[node].connects.pop_front();
        Ok(at.expect("a connection is queued"))
    }

    /// Fails if `node` has an unconsumed connection, or gets one within `time` of the previous
    /// step. A later connection stays queued.
    pub(super) fn expect_no_connect(
        &mut self,
        node: &str,
        time: Duration,
    ) -> Result<(), StepError> {
        let node = self.node(node)?;
        let deadline = self.last_step_at + time;
        while let Some(event) = self.recv_event(deadline)? {
            self.record_event(event)?;
            self.reject_connect_before(node, deadline)?;
        }

        // An earlier step may have left a connection in the queue.
        self.reject_connect_before(node, deadline)?;
        self.last_step_at = Instant::now();
        Ok(())
    }

    fn reject_connect_before(&self, node: usize, deadline: Instant) -> Result<(), StepError> {
        match self.nodes[node].connects.front() {
            Some(&at) if at < deadline => {
                let after = at.saturating_duration_since(self.last_step_at).as_millis();
                Err(Failed(format!("unexpected connection after {after} ms")))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn expect_accepted(&mut self, node: &str, count: usize) -> Result<(), StepError> {
        self.record_ready_events()?;

        let node = &self.nodes[self.node(node)?];
        if node.accepted != count {
            return Err(Failed(format!("accepted {} connections", node.accepted)));
        }

        self.trace.push(format!("{} accepted {count}", node.name));
        Ok(())
    }

    /// Fails if a request, result or disconnect is unconsumed, or arrives within `time`.
    pub(super) fn expect_quiet(&mut self, time: Duration) -> Result<(), StepError> {
        let deadline = Instant::now() + time;
        while let Some(event) = self.recv_event(deadline)? {
            self.record_event(event)?;
            self.reject_pending()?;
        }

        // An earlier step may have left an event in a queue.
        self.reject_pending()?;
        self.last_step_at = Instant::now();
        Ok(())
    }

    fn reject_pending(&self) -> Result<(), StepError> {
        if self.has_pending() {
            return Err(self.failure_with_pending("expected no events"));
        }
        Ok(())
    }

    /// Returns a failure that also lists the unconsumed events.
    fn failure_with_pending(&self, reason: &str) -> StepError {
        Failed(format!("{reason}; {}", self.describe_pending()))
    }
}
