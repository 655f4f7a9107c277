//! Sorts incoming events into queues.

use super::StepError::Failed;
use super::{ConnectionState, Executor, Item, StepError};
use crate::pattern::Pattern;
use crate::server::EventKind;
use std::collections::VecDeque;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Instant;

impl Executor<'_> {
    /// Receives and queues one event. Returns false on timeout.
    pub(super) fn recv_event(&mut self, deadline: Instant) -> Result<bool, StepError> {
        if let Some(reason) = &self.driver_exit {
            return Err(Failed(format!("driver exited: {reason}")));
        }

        let event = match self
            .events
            .recv_timeout(deadline.saturating_duration_since(Instant::now()))
        {
            Ok(event) => event,
            Err(RecvTimeoutError::Timeout) => return Ok(false),
            Err(RecvTimeoutError::Disconnected) => {
                return Err(Failed("event channel closed".to_owned()));
            }
        };
        self.first_event.get_or_insert_with(Instant::now);

        match event.kind {
            EventKind::Connected { node, connection } => {
                self.nodes[node].accepted += 1;
                self.nodes[node].connects.push_back(event.at);
                if let Some(connection) = connection {
                    self.connection_mut(connection).node = node;
                }
            }
            EventKind::Hello { connection, line } => {
                let expected = Pattern::parse("H 1 id=<id> ...").expect("valid pattern");
                if !expected.matches(&line, &mut self.bindings) {
                    return Err(Failed(format!("malformed handshake: {line}")));
                }

                let node = self.connection_mut(connection).node;
                self.nodes[node].handshakes += 1;
            }
            EventKind::Line { connection, line } => {
                self.connection_mut(connection)
                    .queue
                    .push_back((event.at, Item::Line(line)));
            }
            EventKind::Disconnected { connection, reset } => {
                let state = self.connection_mut(connection);
                if !state.closed_by_server {
                    state
                        .queue
                        .push_back((event.at, Item::Disconnected { reset }));
                }
            }
            EventKind::Result { op, text } => {
                self.server.log_line(&format!("result {op} {text}"));
                self.results
                    .entry(op)
                    .or_default()
                    .push_back((event.at, text));
            }
            EventKind::DriverExited { .. } if self.expects_exit => {}
            EventKind::DriverExited { reason } => self.driver_exit = Some(reason),
        }

        Ok(true)
    }

    /// Queues the events that have already arrived.
    pub(super) fn recv_ready_events(&mut self) -> Result<(), StepError> {
        while self.recv_event(Instant::now())? {}
        Ok(())
    }

    /// Returns a connection's state. Events can mention connections out of order, so this also
    /// creates the state of all those with a lower index. Their `node` is a placeholder until their
    /// `Connected` event arrives.
    pub(super) fn connection_mut(&mut self, connection: usize) -> &mut ConnectionState {
        while self.connections.len() <= connection {
            self.connections.push(ConnectionState {
                node: 0,
                label: None,
                queue: VecDeque::new(),
                closed_by_server: false,
            });
        }
        &mut self.connections[connection]
    }

    pub(super) fn has_pending(&self) -> bool {
        self.connections.iter().any(|state| !state.queue.is_empty())
            || self.results.values().any(|queue| !queue.is_empty())
    }

    /// Describes the events that no step has consumed.
    pub(super) fn describe_pending(&self) -> String {
        let mut unconsumed = Vec::new();
        for state in &self.connections {
            let node = self
                .nodes
                .get(state.node)
                .map_or("?", |node| node.name.as_str());
            let label = state.label.as_deref().unwrap_or("?");
            for (_, item) in &state.queue {
                unconsumed.push(format!("{node}.{label} {}", self.describe(item)));
            }
        }

        for (op, queue) in &self.results {
            for (_, text) in queue {
                unconsumed.push(format!("result {op} {text}"));
            }
        }

        if unconsumed.is_empty() {
            "no unconsumed events".to_owned()
        } else {
            format!("unconsumed events: {}", unconsumed.join(" · "))
        }
    }

    pub(super) fn describe(&self, item: &Item) -> String {
        match item {
            Item::Line(line) => format!("< {}", self.bindings.normalize(line)),
            Item::Disconnected { reset: true } => "reset by client".to_owned(),
            Item::Disconnected { reset: false } => "closed by client".to_owned(),
        }
    }
}
