//! What a user may ask for. Looked at for each request of a user that may not do everything, and for nobody else's.
//!
//! A probe, a status and a cancel are everybody's: a cancel ends only what the same client has begun.

use super::{Right, User};
use crate::engine::{ConnectionId, Time, UserId};
use crate::node::answer::{Flow, subject};
use crate::node::state::Node;
use crate::protocol::{ErrorCode, KeyRef, Reply, Request, Token};
use std::sync::Arc;

/// How a grant relates to the user that names it in a request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ownership {
    Own,
    Other,
    NotHeld,
}

impl User {
    /// Why it may not see which keys are held, if so.
    pub(crate) fn may_not_list(&self) -> Option<&'static str> {
        (!self.rights.has(Right::List)).then_some("no permission to list keys")
    }

    /// Why it may not see who holds a key and who waits for it, if so.
    pub(crate) fn may_not_inspect(&self, key: KeyRef<'_>) -> Option<&'static str> {
        (!self.may(Right::Inspect, key)).then_some("no permission to inspect this key")
    }
}

impl Node {
    /// Returns the user that the connection authenticated as.
    pub(crate) fn user_id(&mut self, id: ConnectionId) -> Option<UserId> {
        Some(self.connections.get_mut(id)?.user.as_ref()?.id)
    }

    /// Remembers the release of an unknown token, in case another node has the grant.
    ///
    /// The owner is not known yet, so the release carries the sender's restriction with it.
    pub(crate) fn remember_release(
        &mut self,
        now: Time,
        id: ConnectionId,
        key: KeyRef<'_>,
        token: Token,
    ) {
        let (Some(cluster), Some(connection)) = (&mut self.cluster, self.connections.get_mut(id))
        else {
            return;
        };
        let only_user = connection
            .user
            .as_ref()
            .filter(|user| !user.may(Right::ReleaseOthers, key))
            .map(|user| user.id);
        cluster.member.stale_release(now, key, token, only_user);
    }

    fn ownership(&self, user: &User, key: KeyRef<'_>, token: Token) -> Ownership {
        match self.engine.grant_owner(key, token) {
            Some(owner) if owner.user == Some(user.id) => Ownership::Own,
            Some(_) => Ownership::Other,
            None => Ownership::NotHeld,
        }
    }

    /// The user of a connection, if it may not do everything.
    pub(crate) fn limited_user(&mut self, id: ConnectionId) -> Option<Arc<User>> {
        let user = self.connections.get_mut(id)?.user.as_ref()?;
        (!user.may_everything()).then(|| user.clone())
    }

    /// As [`Node::handle_request`], for a connection of which it is not known whether it may do everything.
    pub(crate) fn handle_if_allowed(
        &mut self,
        now: Time,
        id: ConnectionId,
        request: &Request<'_>,
    ) -> Flow {
        if self.connections.get_mut(id).is_none() {
            // Nobody knows what it might do.
            return Flow::Close;
        }
        let user = self.limited_user(id);
        match user.and_then(|user| self.denial(&user, request)) {
            None => self.handle_request(now, id, request),
            Some(text) => {
                let (operation, key, tag) = subject(request);
                self.answer(&Reply::Error {
                    opcode: operation,
                    key,
                    code: ErrorCode::Denied.as_str(),
                    tag,
                    text,
                });
                Flow::On
            }
        }
    }

    /// Why a user may not have what it asks for, if so.
    fn denial(&self, user: &User, request: &Request<'_>) -> Option<&'static str> {
        let (allowed, text) = match *request {
            Request::Acquire { key, .. } => {
                (user.may(Right::Lock, key), "no permission to lock this key")
            }
            Request::Release { key, token, .. } => {
                // What it holds it may always give back, also if it may not lock the key any more.
                let ownership = self.ownership(user, key, token);
                let allowed = ownership == Ownership::Own || may_touch(user, ownership, key);
                (allowed, "no permission to release this lock")
            }
            Request::Renew { key, token, .. } => {
                let ownership = self.ownership(user, key, token);
                (
                    may_touch(user, ownership, key),
                    "no permission to renew this lock",
                )
            }
            Request::Inspect { key, .. } | Request::Waiters { key, .. } => {
                return user.may_not_inspect(key);
            }
            // Of the rows it gets those that it may see.
            Request::List { .. } => return user.may_not_list(),
            Request::Cancel { .. } | Request::Hello(_) | Request::Ping { .. } | Request::Status => {
                return None;
            }
        };
        (!allowed).then_some(text)
    }
}

/// Whether a user may change a grant of this key; one that is gone is only to be told so.
fn may_touch(user: &User, ownership: Ownership, key: KeyRef<'_>) -> bool {
    let own = ownership != Ownership::Other && user.may(Right::Lock, key);
    own || user.may(Right::ReleaseOthers, key)
}
