//! Steps that wait for an event or assert its absence.

use super::StepError::Failed;
use super::{Executor, Item, StepError};
use crate::pattern::Pattern;
use crate::scenario::Selector;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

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
        let depth = if unordered { usize::MAX } else { 1 };
        loop {
            for index in self.candidates(selector)? {
                let mut queue = self.connections[index].queue.iter().take(depth);
                let found = queue.position(|(_, item)| {
                    matches!(item, Item::Line(line) if pattern.matches(line, &mut self.bindings))
                });
                if let Some(position) = found {
                    return Ok(self.take(selector, index, position));
                }

                if !unordered {
                    self.reject_unexpected(selector, index)?;
                }
            }

            if !self.recv_event(deadline)? {
                return Err(Failed(format!(
                    "no matching request; {}",
                    self.describe_pending()
                )));
            }
        }
    }

    pub(super) fn expect_disconnect(
        &mut self,
        selector: &Selector,
        reset: bool,
        deadline: Instant,
    ) -> Result<Instant, StepError> {
        loop {
            for index in self.candidates(selector)? {
                match self.connections[index].queue.front() {
                    Some((_, Item::Disconnected { reset: false })) if reset => {
                        return Err(Failed(
                            "expected a reset, but the client closed gracefully".to_owned(),
                        ));
                    }
                    Some((_, Item::Disconnected { .. })) => {
                        return Ok(self.take(selector, index, 0));
                    }
                    _ => self.reject_unexpected(selector, index)?,
                }
            }

            if !self.recv_event(deadline)? {
                return Err(Failed(format!(
                    "connection is still open; {}",
                    self.describe_pending()
                )));
            }
        }
    }

    /// Consumes a queued event, binds the names in `selector`, and returns when the event arrived.
    pub(super) fn take(
        &mut self,
        selector: &Selector,
        connection: usize,
        position: usize,
    ) -> Instant {
        self.bind(selector, connection);
        let queue = &mut self.connections[connection].queue;
        let (at, _) = queue.remove(position).expect("index is in range");
        at
    }

    /// Fails if a named connection has a queued event. Called after that event failed to match.
    pub(super) fn reject_unexpected(
        &self,
        selector: &Selector,
        connection: usize,
    ) -> Result<(), StepError> {
        let state = &self.connections[connection];
        match state.queue.front() {
            Some((_, item)) if state.label.is_some() && !selector.is_wildcard() => {
                Err(Failed(format!("unexpected event: {}", self.describe(item))))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn expect_result(
        &mut self,
        op: &str,
        pattern: &Pattern,
        deadline: Instant,
    ) -> Result<Instant, StepError> {
        loop {
            if let Some((at, text)) = self.results.get_mut(op).and_then(VecDeque::pop_front) {
                if !pattern.matches(&text, &mut self.bindings) {
                    return Err(Failed(format!("unexpected result: {text}")));
                }
                return Ok(at);
            }

            if !self.recv_event(deadline)? {
                return Err(Failed(format!(
                    "timed out waiting for a result; {}",
                    self.describe_pending()
                )));
            }
        }
    }

    pub(super) fn expect_connect(
        &mut self,
        node: &str,
        deadline: Instant,
    ) -> Result<Instant, StepError> {
        let node = self.node(node)?;
        loop {
            if let Some(at) = self.nodes[node].connects.pop_front() {
                return Ok(at);
            }
            if !self.recv_event(deadline)? {
                return Err(Failed("timed out waiting for a connection".to_owned()));
            }
        }
    }

    pub(super) fn expect_no_connect(
        &mut self,
        node: &str,
        time: Duration,
    ) -> Result<(), StepError> {
        let node = self.node(node)?;
        let start = self.last;
        let deadline = start + time;
        loop {
            let more = self.recv_event(deadline)?;
            if let Some(at) = self.nodes[node].connects.pop_front()
                && at < deadline
            {
                let after = at.saturating_duration_since(start).as_millis();
                return Err(Failed(format!("unexpected connection after {after} ms")));
            }

            if !more {
                self.last = Instant::now();
                return Ok(());
            }
        }
    }

    pub(super) fn expect_accepted(&mut self, node: &str, count: usize) -> Result<(), StepError> {
        self.recv_ready_events()?;

        let node = &self.nodes[self.node(node)?];
        if node.accepted != count {
            return Err(Failed(format!("accepted {} connections", node.accepted)));
        }

        self.trace.push(format!("{} accepted {count}", node.name));
        Ok(())
    }

    pub(super) fn expect_quiet(&mut self, time: Duration) -> Result<(), StepError> {
        let deadline = Instant::now() + time;
        loop {
            let more = self.recv_event(deadline)?;

            if self.has_pending() {
                return Err(Failed(format!(
                    "expected no events; {}",
                    self.describe_pending()
                )));
            }

            if !more {
                self.last = Instant::now();
                return Ok(());
            }
        }
    }
}
