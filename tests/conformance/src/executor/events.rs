//! Sorts incoming events into queues.

use super::StepError::{Disturbed, Failed};
use super::{ConnectionState, Executor, Item, StepError, Timed};
use crate::pattern::Pattern;
use crate::server::{Event, EventKind};
use std::sync::mpsc::RecvTimeoutError;
use std::time::Instant;

impl Executor<'_> {
    /// Returns the next event, or `None` if none arrives before `deadline`.
    pub(super) fn recv_event(&self, deadline: Instant) -> Result<Option<Event>, StepError> {
        if let Some(reason) = &self.driver_exit {
            return Err(Failed(format!("driver exited: {reason}")));
        }

        let timeout = deadline.saturating_duration_since(Instant::now());
        match self.events.recv_timeout(timeout) {
            Ok(event) => Ok(Some(event)),
            Err(RecvTimeoutError::Timeout) => Ok(None),
            Err(RecvTimeoutError::Disconnected) => Err(Failed("event channel closed".to_owned())),
        }
    }

    /// Queues an event for later steps, or counts it. Fails on a malformed handshake.
    pub(super) fn record_event(&mut self, Event { at, kind }: Event) -> Result<(), StepError> {
        self.first_event.get_or_insert_with(Instant::now);

        match kind {
            EventKind::Connected { node, connection } => {
                self.nodes[node].accepted += 1;
                self.nodes[node].connects.push_back(at);
                if let Some(connection) = connection {
                    self.connection_mut(connection).node = node;
                }
            }
            EventKind::Hello { connection, line } => {
                let expected = Pattern::parse("H 1 id=<id> ...").expect("valid pattern");
                let Some(captures) = expected.captures(&line, &self.bindings) else {
                    let is_stranger = line.starts_with("H 1 ")
                        && !line.split(' ').any(|field| field == "name=conformance");
                    return Err(if is_stranger {
                        Disturbed(format!("another client connected: {line}"))
                    } else {
                        Failed(format!("malformed handshake: {line}"))
                    });
                };
                self.bindings.bind(captures);

                let node = self.connection_mut(connection).node;
                self.nodes[node].handshakes += 1;
            }
            EventKind::Line { connection, line } => {
                let state = self.connection_mut(connection);
                let value = Item::Line(line);
                state.queue.push_back(Timed { at, value });
            }
            EventKind::Disconnected { connection, reset } => {
                // The reader thread also reports the end of a connection that the scenario closed.
                let state = self.connection_mut(connection);
                if !state.closed_by_server {
                    let value = Item::Disconnected { reset };
                    state.queue.push_back(Timed { at, value });
                }
            }
            EventKind::Result { op, text } => {
                self.server.log_line(&format!("result {op} {text}"));
                let queue = self.results.entry(op).or_default();
                queue.push_back(Timed { at, value: text });
            }
            EventKind::DriverExited { .. } if self.expects_exit => {}
            EventKind::DriverExited { reason } => self.driver_exit = Some(reason),
        }

        Ok(())
    }

    /// Records the events that have already arrived.
    pub(super) fn record_ready_events(&mut self) -> Result<(), StepError> {
        while let Some(event) = self.recv_event(Instant::now())? {
            self.record_event(event)?;
        }
        Ok(())
    }

    /// Returns a connection's state. Events can mention connections out of order, so this also
    /// creates the state of all those with a lower index. Their `node` is a placeholder until their
    /// `Connected` event arrives.
    fn connection_mut(&mut self, connection: usize) -> &mut ConnectionState {
        while self.connections.len() <= connection {
            self.connections.push(ConnectionState::default());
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
            for item in &state.queue {
                unconsumed.push(format!("{node}.{label} {}", self.describe(&item.value)));
            }
        }

        for (op, queue) in &self.results {
            for result in queue {
                unconsumed.push(format!("result {op} {}", result.value));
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
