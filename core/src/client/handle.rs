//! The callers' side of a running session.
//!
//! A `Client` owns a [`ClientInner`], which has one [`Handle`] in each process. A `Lock` owns a
//! [`LockHandle`], which refers to the `Handle` of the session that acquired it.

use super::callback::LostCallback;
use super::config::LoadedConfig;
use super::delivery::Delivery;
use super::group::ClientGroup;
use super::state::{Completion, SharedClient};
use super::{cork, driver, log, runtime};
use crate::sys::clock;
use crate::sys::fork::PerProcess;
use fairlock_protocol::{ClientId, Key, Token};
use fairlock_session::{
    CallId, Command, Error, ErrorExt, ErrorKind, FenceSql, LockId, LockStatus, Session, SqlDialect,
    Timestamp,
};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::{fmt, io};

/// With at most this many operations in flight, a caller writes its own request, which saves a
/// thread switch. With more, the driver writes, which batches the requests.
const MAX_IN_FLIGHT_FOR_DIRECT_WRITE: usize = 4;

/// A client's configuration, and its session in each process that uses it.
pub(super) struct ClientInner {
    pub(super) config: LoadedConfig,
    group: Option<ClientGroup>,
    handle: PerProcess<Arc<Handle>>,
}

// The trait objects in rustls's configuration prevent the automatic implementation. The
// configuration is immutable, so a panic cannot leave it inconsistent.
impl std::panic::RefUnwindSafe for ClientInner {}

impl ClientInner {
    pub(super) fn new(config: LoadedConfig, group: Option<ClientGroup>) -> Self {
        let handle = PerProcess::new();
        Self {
            config,
            group,
            handle,
        }
    }

    /// Returns this process's session, starting one if necessary.
    pub(super) fn handle(&self) -> Result<Arc<Handle>, Error> {
        let start = || Handle::start(&self.config, self.group.as_ref());
        self.handle.get_or_try_init(start).cloned()
    }
}

impl fmt::Debug for ClientInner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.config.client.servers.fmt(f)
    }
}

/// Keeps a session open. A client, its locks and its calls share one handle.
///
/// After the handle is dropped, the session ends once its background operations and its remaining
/// locks have ended. A lock can still be held without the handle if a garbage collector has freed
/// its object.
///
/// In a forked child, the methods of an inherited handle have no effect.
pub(super) struct Handle {
    shared: Arc<SharedClient>,
    /// Whether acquires and releases are logged. With `None`, they are while `tracing` accepts
    /// debug events.
    log_locks: Option<bool>,
    namespace_len: usize,
}

impl Handle {
    /// Starts a session with a new client ID.
    fn start(config: &LoadedConfig, group: Option<&ClientGroup>) -> Result<Arc<Self>, Error> {
        let shared = spawn_session(config).map_err(|error| {
            let message = format!("cannot start the client: {error}");
            Error::new(ErrorKind::ConnectionFailed, message).with_source(error)
        })?;

        if let Some(group) = group {
            group.add(&shared);
        }

        Ok(Arc::new(Self {
            shared,
            log_locks: config.log_locks,
            namespace_len: config.client.namespace.as_bytes().len(),
        }))
    }

    /// Returns whether to log an acquire that starts now, and later the release of its lock.
    pub(super) fn logs_locks(&self) -> bool {
        self.log_locks.unwrap_or_else(log::traces_debug)
    }

    pub(super) fn namespace_len(&self) -> usize {
        self.namespace_len
    }

    pub(super) fn is_inherited(&self) -> bool {
        self.shared.is_inherited()
    }

    /// Starts a call, and returns its ID. `completion` may run before this returns.
    ///
    /// If the handle is inherited, this returns `None` and drops `completion` without running it.
    pub(super) fn submit(
        &self,
        command: Command,
        completion: Completion,
        delivery: Option<Arc<Delivery>>,
    ) -> Option<CallId> {
        self.shared.with(|state, now| {
            let call = state.submit(command, completion, delivery, now);

            // The request is written when this thread is uncorked, right now, or by the driver.
            if let Some(deadline) = cork::register(&self.shared, now) {
                state.cork(deadline);
            } else if state.session.in_flight() <= MAX_IN_FLIGHT_FOR_DIRECT_WRITE {
                state.flush(now);
            } else {
                state.wake_driver();
            }

            call
        })
    }

    pub(super) fn cancel(&self, call: CallId) {
        self.shared.with(|state, now| {
            state.session.cancel(call, now);
            state.flush(now);
        });
    }

    /// Returns the state of a lock. This never runs callbacks, so the caller may hold a mutex that
    /// they need.
    pub(super) fn lock_status(&self, lock: LockId) -> LockStatus {
        // If the session finds the lease expired, it emits a loss event, which is deliberately left
        // pending. The driver's timer is due in that case, so the driver will deliver the loss.
        let status = self
            .shared
            .with(|state, now| state.session.lock_status(lock, now));
        status.unwrap_or_default()
    }

    /// Registers a loss listener. It runs at once if the lock is already lost, and is dropped if
    /// the lock has ended otherwise.
    pub(super) fn on_lost(&self, lock: LockId, on_lost: LostCallback) {
        self.shared.with(|state, now| {
            if let Some(reason) = state.session.lock_status(lock, now).lost {
                state.defer(move || on_lost(reason));
            } else if let Some(loss_listeners) = state.loss_listeners(lock) {
                loss_listeners.push(on_lost);
            } else {
                state.defer(move || drop(on_lost));
            }
        });
    }

    /// Returns the error that describes the lock's loss, if it was lost.
    pub(super) fn loss(&self, lock: LockId) -> Option<Error> {
        self.shared.with(|state, _| state.session.loss(lock))?
    }

    pub(super) fn fence_sql(&self, lock: LockId, dialect: SqlDialect) -> Result<FenceSql, Error> {
        self.shared
            .with(|state, _| state.session.fence_sql(lock, dialect))
            .unwrap_or_else(|| Err(Error::forked()))
    }

    /// Interprets a database error. If it shows a stale token, this also marks the lock as lost.
    pub(super) fn explain_fence_error(
        &self,
        lock: LockId,
        dialect: SqlDialect,
        message: &str,
    ) -> Result<Option<String>, Error> {
        self.shared
            .with(|state, now| {
                let result = state
                    .session
                    .explain_fence_error(lock, dialect, message, now);
                // Deliver the loss, if any, from this thread. Unlike after an expired lease, no
                // timer is due that would make the driver deliver it.
                state.flush(now);
                result
            })
            .unwrap_or_else(|| Err(Error::forked()))
    }

    /// Reports that a garbage collector has freed the application's lock object, which usually
    /// stops the renewal. Returns whether the lock is still being renewed, or `None` if it is not
    /// held.
    pub(super) fn mark_collected(&self, lock: LockId) -> Option<bool> {
        self.shared.with(|state, now| {
            let held = state.session.lock_status(lock, now).held;
            let renews = state.session.handle_collected(lock, now);
            state.drain_events();
            held.then_some(renews)
        })?
    }

    /// Forgets a lock and its listeners, and releases it in the background if necessary.
    pub(super) fn drop_lock(&self, lock: LockId) {
        self.shared.with(|state, now| {
            let status = state.session.lock_status(lock, now);
            let in_flight_before = state.session.in_flight();

            state.forget_listeners(lock);
            state.session.drop_lock(lock, now);
            state.drain_events();

            // A held lock is now being released. A lost lock may be too, which shows in the number
            // of operations. Write the release immediately, because the process may be about to
            // exit.
            let may_have_released = status.held || state.session.in_flight() != in_flight_before;
            if may_have_released {
                state.flush(now);
            }
        });
    }

    /// Undoes a grant under which no work started.
    pub(super) fn discard_lock(&self, lock: LockId) {
        self.shared.with(|state, now| {
            state.discard_lock(lock, now);
            state.flush(now);
        });
    }

    /// Forgets a lock and its listeners without releasing it.
    pub(super) fn detach_lock(&self, lock: LockId) {
        self.shared.with(|state, now| {
            let was_held = state.session.is_held(lock, now);
            state.session.detach_lock(lock, now);

            // If the lease had already expired, report that loss before removing the listeners.
            state.drain_events();
            state.forget_listeners(lock);

            // Detaching may have queued a request that turns `release_after_disconnect` off. Write
            // it immediately, because the process may be about to exit.
            if was_held {
                state.flush(now);
            }
        });
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.with(|state, now| {
            state.session.drain(now);
            state.flush(now);
        });
    }
}

/// Keeps a lock in its session. A `Lock` shares it with its calls, which may outlive the `Lock`.
pub(super) struct LockHandle {
    pub(super) handle: Arc<Handle>,
    pub(super) id: LockId,
    pub(super) key: Key,
    pub(super) token: Token,
    /// The remaining keys of a set.
    pub(super) others: Vec<(Key, Token)>,
    /// Cleared once a garbage collector has freed the application's lock object. The work that the
    /// lock protects may still be running, so the lock must not be released (Clients 11 in
    /// `docs/semantics.md`).
    pub(super) release_on_drop: AtomicBool,
}

impl Drop for LockHandle {
    fn drop(&mut self) {
        if *self.release_on_drop.get_mut() {
            self.handle.drop_lock(self.id);
        }
    }
}

/// Creates a session with a random client ID, and starts its driver.
fn spawn_session(config: &LoadedConfig) -> io::Result<Arc<SharedClient>> {
    let mut id = [0; 16];
    getrandom::fill(&mut id)?;
    let seed = getrandom::u64()?;

    let session_config = config
        .client
        .session(ClientId(id), seed, config.name(), config.secret());
    let session = Session::new(session_config, Timestamp(clock::now()));
    let shared = SharedClient::new(session, config);

    runtime::spawn(driver::run(shared.clone()))?;
    Ok(shared)
}
