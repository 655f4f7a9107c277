//! A client session that checks its invariants after every input.

use bytes::BytesMut;
use fairlock_session::{ClientEvent, PoolConnectionId, Session};
use std::ops::Deref;

pub(crate) struct CheckedSession(Session);

impl CheckedSession {
    pub(crate) fn new(session: Session) -> Self {
        session.check_invariants();
        Self(session)
    }

    /// Changes the session with `input`, and then checks its invariants.
    pub(crate) fn input<T>(&mut self, input: impl FnOnce(&mut Session) -> T) -> T {
        let result = input(&mut self.0);
        self.0.check_invariants();
        result
    }

    pub(crate) fn poll_event(&mut self) -> Option<ClientEvent> {
        self.0.poll_event()
    }

    pub(crate) fn send_buffer(&mut self, connection: PoolConnectionId) -> Option<&mut BytesMut> {
        self.0.send_buffer(connection)
    }
}

impl Deref for CheckedSession {
    type Target = Session;

    fn deref(&self) -> &Session {
        &self.0
    }
}
