//! Write batching for event loops, similar to `TCP_CORK`.
//!
//! When a binding resolves a batch of results, each resumed task typically submits another request.
//! Corking sends those requests with one system call instead of one each.
//!
//! The binding calls [`cork`] before it resumes the tasks, and [`uncork`] after they have run. In
//! between, each request of that thread stays buffered and [`register`]s its client, which `uncork`
//! then flushes. If `uncork` is late, the client's driver writes after [`MAX_DELAY`].

use super::state::{ClientState, SharedClient};
use crate::sys::clock;
use fairlock_session::{Micros, Timestamp};
use std::cell::{Cell, RefCell};
use std::sync::{Arc, Weak};

/// How long a cork lasts if the event loop is blocked and does not remove it.
const MAX_DELAY: Micros = 2_000;

thread_local! {
    /// When this thread's cork expires. It is in the past if the thread is not corked.
    static CORKED_UNTIL: Cell<Timestamp> = const { Cell::new(Timestamp::ZERO) };
    /// The clients to flush when this thread is uncorked.
    static CLIENTS: RefCell<Vec<Weak<SharedClient>>> = const { RefCell::new(Vec::new()) };
}

/// Buffers the requests that this thread submits, until [`uncork`] or for about 2 ms.
pub fn cork() {
    CORKED_UNTIL.set(Timestamp(clock::now()) + MAX_DELAY);
}

/// Writes the requests that were buffered since [`cork`].
pub fn uncork() {
    CORKED_UNTIL.set(Timestamp::ZERO);

    // In an `atexit` handler, `CLIENTS` may have been destroyed. Nothing is flushed here in that
    // case, and each driver writes once the cork expires.
    let clients = CLIENTS.try_with(RefCell::take).unwrap_or_default();
    for shared in clients.iter().filter_map(Weak::upgrade) {
        shared.with(ClientState::flush);
    }
}

/// If this thread is corked, registers a client to be flushed and returns when the cork expires.
pub(super) fn register(shared: &Arc<SharedClient>, now: Timestamp) -> Option<Timestamp> {
    let deadline = CORKED_UNTIL.get();
    if now >= deadline {
        return None;
    }

    let shared = Arc::downgrade(shared);
    let registered = CLIENTS.try_with(|clients| {
        let mut clients = clients.borrow_mut();
        if !clients.iter().any(|client| client.ptr_eq(&shared)) {
            clients.push(shared);
        }
    });

    registered.is_ok().then_some(deadline)
}
