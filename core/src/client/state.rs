//! The state that callers and the driver share: the session, its sockets and pending completions.
//!
//! It is behind a mutex rather than a channel, because `Lock::is_held` and `Drop` need synchronous
//! access. Only the driver reads from sockets, but callers may write.

use super::callback::{self, LostCallback};
use super::config::{LoadedConfig, read_secret};
use super::log::{self, OnLog};
use crate::net::{Address, ConnectionError, Dialer, Transport, connection_error};
use crate::reload::Reloader;
use crate::secret_file::Source;
use crate::sys::{clock, fork};
use crate::worker::{self, Action};
use bytes::{Buf, BytesMut};
use fairlock_session::{
    CallId, CallOutcome, ClientEvent, Command, Error, LockId, LogLevel, LogRecord, Micros,
    PoolConnectionId, Session, Timestamp, maps,
};
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
use std::{io, mem};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The driver's longest sleep while locks are held. Tokio's timers stop during system suspend, so
/// this bounds how late an expired lease is reported after resuming.
const MAX_SLEEP_WITH_LOCKS: Micros = 250_000;

/// Receives the result of a call.
pub(super) type Completion = Box<dyn FnOnce(Result<CallOutcome, Error>) + Send>;
type DialResult = Result<Box<dyn Transport>, ConnectionError>;
type PendingDial = Pin<Box<dyn Future<Output = DialResult> + Send>>;

/// Code that may call the client, and so runs once the mutex is unlocked.
#[expect(clippy::large_enum_variant, reason = "saves an allocation per call")]
enum Deferred {
    Completion(Completion, Result<CallOutcome, Error>),
    Other(Action),
}

impl Deferred {
    fn run(self) {
        match self {
            Self::Completion(complete, result) => worker::run(|| complete(result)),
            Self::Other(action) => worker::run(action),
        }
    }
}

/// Completes a close once it is dropped and the queued losses and log records are delivered.
///
/// The application may exit or shut its logger down as soon as the client is closed.
#[derive(Default)]
struct CloseBarrier(Mutex<Option<Action>>);

impl CloseBarrier {
    fn set(&self, complete: impl FnOnce() + Send + 'static) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(Box::new(complete));
    }
}

impl Drop for CloseBarrier {
    fn drop(&mut self) {
        if let Ok(Some(complete)) = self.0.get_mut().map(Option::take) {
            worker::after_flush(complete);
        }
    }
}

/// [`ClientState`] behind its mutex.
pub(super) struct SharedClient {
    state: Mutex<ClientState>,
    fork_generation: u32,
}

impl SharedClient {
    pub(super) fn new(session: Session, config: &LoadedConfig) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::new(ClientState::new(session, config)),
            fork_generation: fork::generation(),
        })
    }

    /// Returns whether the state belongs to a parent process.
    pub(super) fn is_inherited(&self) -> bool {
        self.fork_generation != fork::generation()
    }

    /// Calls `f` with the locked state and the current time, then runs deferred actions.
    ///
    /// Returns `None` without calling `f` if the state is inherited.
    pub(super) fn with<T>(&self, f: impl FnOnce(&mut ClientState, Timestamp) -> T) -> Option<T> {
        if self.is_inherited() {
            return None;
        }

        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Timestamp(clock::now());
        let result = f(&mut state, now);

        if state.next_deadline(now) < state.driver_deadline {
            state.wake_driver();
        }

        let logs = mem::take(&mut state.logs);
        let actions = mem::take(&mut state.deferred);
        let on_log = (!logs.is_empty()).then(|| state.on_log.clone());
        drop(state);

        // Records are queued first, because a caller may exit as soon as its call completes.
        let log_holds =
            on_log.map(|on_log| Vec::from_iter(logs.iter().map(|record| on_log(record))));
        actions.into_iter().for_each(Deferred::run);
        drop(log_holds);

        Some(result)
    }
}

/// A session, with the sockets and the callbacks that it refers to by ID.
pub(super) struct ClientState {
    pub(super) session: Session,
    dialer: Arc<Dialer>,
    secret_file: Option<(Source, Arc<Reloader<Vec<u8>>>)>,
    /// After this time, a new connection uses the previous contents of a file.
    reload_timeout: Duration,
    on_log: OnLog,
    dials: BTreeMap<PoolConnectionId, PendingDial>,
    transports: BTreeMap<PoolConnectionId, Box<dyn Transport>>,
    completions: FxHashMap<CallId, Completion>,
    /// The loss listeners of each held lock.
    loss_listeners: FxHashMap<LockId, Vec<LostCallback>>,
    /// Completions, listeners and their destructors.
    deferred: Vec<Deferred>,
    /// Like `deferred`, for log records.
    logs: Vec<LogRecord>,
    driver_waker: Waker,
    /// The latest time at which the driver will run without being woken.
    driver_deadline: Timestamp,
    /// The driver does not write before this time. See the `cork` module.
    corked_until: Option<Timestamp>,
    /// Whether the session is over, so that the driver stops.
    pub(super) finished: bool,
}

impl ClientState {
    fn new(session: Session, config: &LoadedConfig) -> Self {
        let on_log = config.on_log.clone();
        Self {
            session,
            dialer: Arc::new(config.dialer()),
            secret_file: config
                .secret_file
                .clone()
                .map(|(source, loaded)| (source, Arc::new(Reloader::new(loaded)))),
            reload_timeout: (config.client.connect_timeout / 4).min(Duration::from_secs(1)),
            on_log: on_log.unwrap_or_else(|| callback::on_log(log::trace)),
            dials: BTreeMap::new(),
            transports: BTreeMap::new(),
            completions: FxHashMap::default(),
            loss_listeners: FxHashMap::default(),
            deferred: Vec::new(),
            logs: Vec::new(),
            driver_waker: Waker::noop().clone(),
            driver_deadline: Timestamp::ZERO,
            corked_until: None,
            finished: false,
        }
    }

    /// Starts a call. Its request stays buffered until the next flush.
    pub(super) fn submit(
        &mut self,
        command: Command,
        completion: Completion,
        now: Timestamp,
    ) -> CallId {
        let released = match command {
            Command::ReleaseLock { lock } | Command::FinishLock { lock } => Some(lock),
            _ => None,
        };

        // A close completes through a barrier, which delays it until both references are dropped.
        let barrier = matches!(command, Command::Close).then(Arc::<CloseBarrier>::default);
        let completion: Completion = match barrier.clone() {
            Some(barrier) => Box::new(move |result| barrier.set(|| completion(result))),
            None => completion,
        };

        // The process may have been restored from a snapshot since its last call (Clients 13).
        if self.completions.is_empty()
            && command.lock().is_none()
            && let Ok(entropy) = getrandom::u64()
        {
            self.session.reseed_tags(entropy);
        }

        let call = self.session.submit(command, now);
        self.completions.insert(call, completion);
        self.drain_events();

        if let Some(lock) = released {
            self.forget_listeners(lock);
        }
        if let Some(barrier) = barrier {
            // The driver may finish the close before this thread has queued the losses.
            self.defer(move || drop(barrier));
        }

        call
    }

    /// Returns a lock's listeners, or `None` if it is no longer held.
    pub(super) fn loss_listeners(&mut self, lock: LockId) -> Option<&mut Vec<LostCallback>> {
        self.loss_listeners.get_mut(&lock)
    }

    /// Removes a lock's listeners without reporting a loss.
    pub(super) fn forget_listeners(&mut self, lock: LockId) {
        if let Some(loss_listeners) = maps::remove(&mut self.loss_listeners, &lock)
            && !loss_listeners.is_empty()
        {
            self.defer(move || drop(loss_listeners));
        }
    }

    /// Runs `action` once the mutex is unlocked.
    pub(super) fn defer(&mut self, action: impl FnOnce() + Send + 'static) {
        self.deferred.push(Deferred::Other(Box::new(action)));
    }

    /// Postpones the driver's writes until `deadline` or the next flush.
    pub(super) fn cork(&mut self, deadline: Timestamp) {
        self.corked_until.get_or_insert(deadline);
    }

    pub(super) fn wake_driver(&mut self) {
        self.driver_deadline = Timestamp::ZERO;
        self.driver_waker.wake_by_ref();
    }

    /// Writes buffered requests without blocking. If a socket is full, the driver writes the rest.
    pub(super) fn flush(&mut self, now: Timestamp) {
        self.corked_until = None;
        self.drain_events();

        // After a failure, the session resends the requests on other connections.
        while let Err((connection, error)) = self.write() {
            self.transports.remove(&connection);
            self.session
                .handle_disconnected(connection, connection_error(error), now);
            self.drain_events();
        }
    }

    /// Writes to each connection until its socket is full. Stops at the first failure.
    fn write(&mut self) -> Result<(), (PoolConnectionId, io::Error)> {
        let mut cx = Context::from_waker(&self.driver_waker);
        for (&connection, transport) in &mut self.transports {
            if let Some(buffer) = self.session.send_buffer(connection)
                && let Poll::Ready(Err(error)) = poll_write_all(transport, buffer, &mut cx)
            {
                return Err((connection, error));
            }
        }
        Ok(())
    }

    /// Passes completed dials and received bytes to the session. Called by the driver.
    pub(super) fn poll_input(&mut self, cx: &mut Context<'_>, buffer: &mut [u8], now: Timestamp) {
        self.driver_waker.clone_from(cx.waker());
        self.drain_events();

        self.poll_dials(cx, now);
        self.poll_transports(cx, buffer, now);
    }

    fn poll_dials(&mut self, cx: &mut Context<'_>, now: Timestamp) {
        let connected_before = self.transports.len();
        self.dials.retain(|&connection, dial| {
            let Poll::Ready(result) = poll_dial(dial, cx) else {
                return true;
            };

            match result {
                Ok(transport) => {
                    self.transports.insert(connection, transport);
                    if let Some((_, secret)) = &self.secret_file {
                        self.session.set_secret(&secret.get());
                    }
                    self.session.handle_connected(connection, now);
                }
                Err(error) => self.session.handle_disconnected(connection, error, now),
            }
            false
        });

        let has_new_connection = self.transports.len() > connected_before;
        if has_new_connection {
            self.log_reload_errors();
        }
    }

    fn poll_transports(&mut self, cx: &mut Context<'_>, buffer: &mut [u8], now: Timestamp) {
        for (&connection, transport) in &mut self.transports {
            // Tokio's cooperative budget bounds this loop.
            while let Poll::Ready(result) = poll_read(transport, buffer, cx) {
                match result {
                    Ok(len) => self.session.handle_bytes(connection, &buffer[..len], now),
                    Err(error) => {
                        self.session.handle_disconnected(connection, error, now);
                        break;
                    }
                }
            }
        }
    }

    fn log_reload_errors(&mut self) {
        let secret_error = self
            .secret_file
            .as_ref()
            .and_then(|(_, secret)| secret.status()?.error);
        for error in secret_error.into_iter().chain(self.dialer.reload_error()) {
            let message = format!("{error}; using the previous contents");
            let record = LogRecord::new(LogLevel::Warn, "reload_failed", &message);
            self.handle_event(ClientEvent::Log(record));
        }
    }

    /// Ends a driver iteration. Returns the time of the next one, or `None` if the session is over.
    ///
    /// `armed` is the current deadline of the driver's timer. An armed timer is never postponed, so
    /// that callers rarely have to wake the driver to shorten it.
    pub(super) fn finish_iteration(
        &mut self,
        armed: Timestamp,
        now: Timestamp,
    ) -> Option<Timestamp> {
        match self.corked_until {
            Some(deadline) if now < deadline => self.drain_events(),
            _ => self.flush(now),
        }

        if self.finished {
            // The waker would keep the runtime's descriptors open.
            self.driver_waker = Waker::noop().clone();
            return None;
        }

        self.driver_deadline = self.next_deadline(now).min(armed);
        Some(self.driver_deadline)
    }

    /// Returns when the driver must run next, even without input.
    fn next_deadline(&self, now: Timestamp) -> Timestamp {
        let holds_locks = !self.loss_listeners.is_empty();
        let suspend_check = holds_locks.then_some(now + MAX_SLEEP_WITH_LOCKS);
        let deadlines = [
            self.session.poll_timeout(),
            self.corked_until,
            suspend_check,
        ];
        deadlines
            .into_iter()
            .flatten()
            .min()
            .unwrap_or(Timestamp::NEVER)
    }

    /// Executes the session's pending events.
    pub(super) fn drain_events(&mut self) {
        while let Some(event) = self.session.poll_event() {
            self.handle_event(event);
        }
    }

    fn handle_event(&mut self, event: ClientEvent) {
        match event {
            ClientEvent::Connect {
                connection,
                address,
                rotation,
            } => {
                let dial = self.dial(address, rotation);
                self.dials.insert(connection, dial);
                self.wake_driver();
            }
            ClientEvent::Close { connection, reset } => {
                self.dials.remove(&connection);
                if let Some(transport) = self.transports.remove(&connection) {
                    close(transport, reset);
                }
            }
            ClientEvent::Completed { call, result } => {
                if let Ok(CallOutcome::Acquired { lock, .. }) = result {
                    self.loss_listeners.insert(lock, Vec::new());
                }
                if let Some(complete) = maps::remove(&mut self.completions, &call) {
                    self.deferred.push(Deferred::Completion(complete, result));
                }
            }
            ClientEvent::Lost { lock, reason } => {
                for on_lost in maps::remove(&mut self.loss_listeners, &lock).unwrap_or_default() {
                    self.defer(move || on_lost(reason));
                }
            }
            ClientEvent::Log(record) => self.logs.push(record),
            ClientEvent::Finished => {
                self.finished = true;
                let loss_listeners = mem::take(&mut self.loss_listeners);
                self.defer(move || drop(loss_listeners));
                self.wake_driver();
            }
        }
    }

    /// Returns a future that connects to `address`, and reloads the files that have changed.
    fn dial(&self, address: Address, rotation: usize) -> PendingDial {
        let dialer = self.dialer.clone();
        let secret_file = self.secret_file.clone();
        let timeout = self.reload_timeout;

        Box::pin(async move {
            dialer.reload(timeout).await;
            let transport = dialer.dial(&address, rotation).await?;

            if let Some((source, secret)) = secret_file {
                let force = false;
                let read = move || read_secret(&source);
                secret.reload_in_background(force, timeout, read).await;
            }
            Ok(transport)
        })
    }
}

/// Treats a panic as a failed dial. A restarted driver would poll the dial and panic again, and so
/// never reach its timeouts.
fn poll_dial(dial: &mut PendingDial, cx: &mut Context<'_>) -> Poll<DialResult> {
    catch_unwind(AssertUnwindSafe(|| dial.as_mut().poll(cx))).unwrap_or_else(|_| {
        let error = io::Error::other("panicked while connecting");
        Poll::Ready(Err(connection_error(error)))
    })
}

/// Reads into `buffer`. The end of the stream is an error.
fn poll_read(
    transport: &mut Box<dyn Transport>,
    buffer: &mut [u8],
    cx: &mut Context<'_>,
) -> Poll<Result<usize, ConnectionError>> {
    let mut buffer = ReadBuf::new(buffer);
    ready!(Pin::new(transport).poll_read(cx, &mut buffer)).map_err(connection_error)?;
    Poll::Ready(match buffer.filled().len() {
        0 => Err(ConnectionError::closed()),
        len => Ok(len),
    })
}

fn poll_write_all(
    transport: &mut Box<dyn Transport>,
    buffer: &mut BytesMut,
    cx: &mut Context<'_>,
) -> Poll<io::Result<()>> {
    while !buffer.is_empty() {
        match ready!(Pin::new(&mut *transport).poll_write(cx, buffer))? {
            0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            written => buffer.advance(written),
        }
    }
    Pin::new(transport).poll_flush(cx)
}

/// Closes a connection without blocking. With `reset`, unsent data is discarded.
fn close(mut transport: Box<dyn Transport>, reset: bool) {
    if reset {
        transport.socket().reset_on_drop();
    } else {
        // Sends TLS `close_notify` if the socket has room for it.
        let _ = Pin::new(&mut transport).poll_shutdown(&mut Context::from_waker(Waker::noop()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::driver;
    use fairlock_protocol::ClientId;
    use fairlock_session::config::{ClientOptions, Env};
    use fairlock_test_support::TIMEOUT;

    #[tokio::test]
    async fn reconnects_after_a_panic_in_a_dial() {
        let server = crate::Server::builder().start().await.unwrap();
        let address = server.address().to_string();
        let variable = |name: &str| (name == "FAIRLOCK_SERVERS").then(|| address.clone().into());
        let client = ClientOptions::default().resolve(Env(&variable), false);
        let config = LoadedConfig::new(client.unwrap(), None, None).unwrap();
        let session = config
            .client
            .session(ClientId([1; 16]), 1, config.name(), None);
        let shared = SharedClient::new(Session::new(session, Timestamp(clock::now())), &config);

        let (complete, connected) = tokio::sync::oneshot::channel();
        shared.with(|state, now| {
            let completion: Completion = Box::new(|result| _ = complete.send(result.is_ok()));
            state.submit(Command::Connect, completion, now);
            // Unlike `panic!`, this prints no backtrace, which can outlast the connect timeout.
            let dial = async { std::panic::resume_unwind(Box::new("broken dial")) };
            *state.dials.values_mut().next().unwrap() = Box::pin(dial);
        });
        tokio::spawn(driver::run(shared));
        assert_eq!(tokio::time::timeout(TIMEOUT, connected).await, Ok(Ok(true)));
    }
}
