//! A client session that checks its invariants after every input.

use bytes::BytesMut;
use fairlock_session::{ClientEvent, LockId, PoolConnectionId, Session, Timestamp};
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

    /// Returns whether a lock is still held. The session changes only if the lock has expired, so
    /// the invariants need no check otherwise.
    pub(crate) fn is_held(&mut self, lock: LockId, now: Timestamp) -> bool {
        let is_held = self.0.lock_status(lock, now).held;
        if !is_held {
            self.0.check_invariants();
        }
        is_held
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
