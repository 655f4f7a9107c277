//! The clients that end with a process, or with a worker thread of Node.js.

use super::runtime;
use super::state::{ClientState, SharedClient};
use crate::sys::fork::PerProcess;
use fairlock_session::Command;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak, mpsc};
use std::time::Duration;

const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// A set of sessions that a binding ends together. It does not keep them alive.
///
/// A forked child starts with an empty group.
#[derive(Clone, Default)]
pub struct ClientGroup(Arc<PerProcess<Mutex<Vec<Weak<SharedClient>>>>>);

impl ClientGroup {
    /// Ends the sessions without releasing their locks, and blocks for at most 1 s while releases
    /// and cancels are in flight. Unless that time runs out, the warnings about held locks are
    /// queued when it returns. See "Clients" in `docs/semantics.md`.
    pub fn exit(&self) {
        let sessions = std::mem::take(&mut *self.sessions());

        // Nothing is sent on this channel. Each busy session gets a sender and drops it when its
        // exit completes, so the channel closes after the last one.
        let (sender, receiver) = mpsc::channel::<()>();
        for shared in sessions.iter().filter_map(Weak::upgrade) {
            let sender = match shared.with(|state, _| Activity::of(state)) {
                Some(Activity::Busy) => Some(sender.clone()),
                Some(Activity::Idle) => None,
                Some(Activity::Finished) | None => continue,
            };

            // The driver may have just completed a cancelled acquire, and be about to discard the
            // grant. An exit makes the session forget its locks, so the discard could no longer
            // release that grant. Submitting the exit from the I/O thread orders it after the
            // discard.
            let _ = runtime::spawn(async move {
                shared.with(|state, now| {
                    state.submit(Command::Exit, Box::new(|_| drop(sender)), now);
                    state.flush(now);
                });
            });
        }

        drop(sender);
        let _ = receiver.recv_timeout(EXIT_TIMEOUT);
    }

    pub(super) fn add(&self, session: &Arc<SharedClient>) {
        let mut sessions = self.sessions();
        sessions.retain(|session| session.strong_count() > 0);
        sessions.push(Arc::downgrade(session));
    }

    fn sessions(&self) -> MutexGuard<'_, Vec<Weak<SharedClient>>> {
        let sessions = self.0.get_or_init(Mutex::default);
        sessions.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Determines whether a session needs an exit, and whether to wait for it.
enum Activity {
    /// The session has operations in flight, or locks.
    Busy,
    Idle,
    Finished,
}

impl Activity {
    fn of(state: &ClientState) -> Self {
        if state.finished {
            Self::Finished
        } else if state.session.in_flight() > 0 || state.session.lock_count() > 0 {
            Self::Busy
        } else {
            Self::Idle
        }
    }
}
