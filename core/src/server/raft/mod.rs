//! Runs the replicated log of Raft mode on its own thread, so that a busy node still sends
//! heartbeats.
//!
//! In this module, *the log* is the replica of `fairlock_raft`. The driver sends it the node's
//! requests and the connections of authenticated peers through a [`RaftThread`]. In the other
//! direction, the thread converts the log's updates to events, and the driver polls for those.

mod host;
mod port;
pub(crate) mod recover;
mod revocable;

use super::accepts::AcceptHistory;
use super::connection::ServerStream;
use super::disk::{DataDir, RAFT_DIRECTORY, create_directory, directory_error};
use super::error::ServerError;
use super::settings::Settings;
use crate::net::Dialer;
use crate::net::tls::Acceptor;
use crate::sys;
use bytes::Bytes;
use fairlock_engine::cluster::DialFailure;
use fairlock_engine::raft::{RaftEvent, RaftRequest, RaftStatus};
use fairlock_engine::secret::Secret;
use fairlock_engine::time::Time;
use fairlock_raft::{
    Barrier, Connecting, Host, Payload, ReplicaChannels, ReplicaConfig, Storage, Update,
};
use host::{LockHost, local_time, restore};
use port::PortMonitor;
use revocable::{PeerSecret, Revocable};
use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tracing::Dispatch;
use tracing::subscriber::NoSubscriber;

const MAX_PENDING_EVENTS: usize = 16;
const MAX_PENDING_CONNECTIONS: usize = 64;
/// The node applies payloads until they reach this size, and then reads its sockets.
const APPLY_BYTES: usize = 128 << 10;
/// See [`ReplicaConfig::compaction_bytes`].
const COMPACTION_BYTES: usize = 8 << 20;
/// See [`ReplicaConfig::retained_bytes`].
const RETAINED_BYTES: usize = 4 << 20;
/// How long a stopping server waits for running writes and compactions.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The fault that [`await_peer`] reports when a peer rejects this node.
const REJECTED: &str = "a peer has rejected this node";

/// A message from the log's thread to the driver.
enum Message {
    Event(RaftEvent),
    /// The driver drops this once the node has received all earlier events. That shows the log that
    /// the event loop is not blocked.
    Barrier(Barrier),
}

/// The driver's handle to the log. Dropping it stops the thread and unlocks the data directory.
pub(super) struct RaftThread {
    requests: mpsc::UnboundedSender<RaftRequest>,
    inbound: mpsc::Sender<Connecting>,
    failed_dials: mpsc::Sender<String>,
    secret: PeerSecret,
    messages: mpsc::Receiver<Message>,
    /// Committed payloads that the node has yet to apply. They precede the events in the channel.
    unapplied: VecDeque<(Time, Bytes)>,
    thread: Option<JoinHandle<io::Result<()>>>,
    directory: PathBuf,
    _lock: DataDir,
}

impl RaftThread {
    /// Locks the data directory, recovers the log if there is one, and starts the thread. Blocks.
    pub(super) fn spawn(
        settings: &Settings,
        dialer: Arc<Dialer>,
        secret: Option<Secret>,
        accepts: Arc<AcceptHistory>,
        acceptor: Option<Arc<Acceptor>>,
    ) -> Result<Self, ServerError> {
        let root = settings.data_dir.clone().unwrap_or_default();
        let lock = DataDir::lock(&root)?;
        let directory = root.join(RAFT_DIRECTORY);
        let config = replica_config(settings);

        // Existing storage is opened here, so that damage fails the server's start. New storage is
        // created on the thread, after `await_peer`.
        let storage = if directory.exists() {
            Some(open_storage(&directory, &config.address).map_err(directory_error(&directory))?)
        } else {
            None
        };

        let secret = PeerSecret::new(secret);
        let port = PortMonitor::new(accepts, acceptor);
        let host = Arc::new(LockHost::new(dialer, settings, secret.clone(), port));

        let (request_sender, requests) = mpsc::unbounded_channel();
        let (inbound_sender, inbound) = mpsc::channel(MAX_PENDING_CONNECTIONS);
        let (failed_dial_sender, failed_dials) = mpsc::channel(1);
        let (to_node, messages) = mpsc::channel(MAX_PENDING_EVENTS);
        // Dropping the `RaftThread` closes `messages`. The thread watches this clone of the
        // sender, and stops when that happens.
        let stop_signal = to_node.clone();

        let path = directory.clone();
        let main_task = async move {
            let storage = match storage {
                Some(storage) => storage,
                None => {
                    await_peer(&config, &host, &inbound, &to_node).await;
                    open_storage(&path, &config.address)?
                }
            };

            let (events, updates) = mpsc::channel(MAX_PENDING_EVENTS);
            let channels = ReplicaChannels {
                requests,
                events,
                inbound,
                failed_dials,
            };
            let replica = fairlock_raft::spawn(config, storage, host, channels);
            forward_updates(updates, &to_node).await?;
            replica.await?
        };

        let dispatcher = tracing::dispatcher::get_default(Dispatch::clone);
        let thread = sys::thread::spawn("fairlock-raft", move || {
            run_thread(main_task, &stop_signal, &dispatcher)
        })?;

        Ok(Self {
            requests: request_sender,
            inbound: inbound_sender,
            failed_dials: failed_dial_sender,
            secret,
            messages,
            unapplied: VecDeque::new(),
            thread: Some(thread),
            directory,
            _lock: lock,
        })
    }

    pub(super) fn submit(&self, request: RaftRequest) {
        // If the thread has stopped, `poll_event` reports it.
        let _ = self.requests.send(request);
    }

    /// Takes over the connection of an authenticated peer.
    pub(super) fn accept(&self, stream: Pin<Box<dyn ServerStream>>) {
        let stream = Revocable::wrap(stream, self.secret.subscribe());
        // If the queue is full, the connection is closed and the peer dials again.
        let _ = self.inbound.try_send(Box::pin(async { Ok(stream) }));
    }

    /// Reports that a client or a relay has failed to dial the peer whose `node` setting is
    /// `address`. The log then tests its own dials (Raft mode 16). It limits their rate, so any
    /// number of calls is harmless.
    pub(super) fn check_dial(&self, address: &str) {
        // If the queue is full, a check is already pending.
        let _ = self.failed_dials.try_send(address.to_owned());
    }

    /// Sets the secret that later dials present. With `revoke`, the open connections fail.
    pub(super) fn set_secret(&self, secret: Option<Secret>, revoke: bool) {
        // The value is replaced whatever the closure returns, so later dials always see it. The
        // result only decides whether receivers are notified, which `Revocable` takes as a
        // revocation.
        self.secret.send_if_modified(|current| {
            *current = secret;
            revoke
        });
    }

    /// Polls for the next event. An error is fatal.
    ///
    /// A large `Apply` is split into events of about [`APPLY_BYTES`], so that the driver can read
    /// its sockets between them.
    pub(super) fn poll_event(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<RaftEvent, ServerError>> {
        if self.unapplied.is_empty() {
            match ready!(self.poll_channel(cx))? {
                RaftEvent::Apply(payloads) => self.unapplied = payloads.into(),
                event => return Poll::Ready(Ok(event)),
            }
        }

        let mut payloads = Vec::new();
        let mut bytes = 0;
        while bytes < APPLY_BYTES
            && let Some((time, payload)) = self.unapplied.pop_front()
        {
            bytes += payload.len();
            payloads.push((time, payload));
        }
        Poll::Ready(Ok(RaftEvent::Apply(payloads)))
    }

    /// Receives the next event from the thread, and acknowledges the barriers before it by dropping
    /// them. Must be called only when `unapplied` is empty.
    fn poll_channel(&mut self, cx: &mut Context<'_>) -> Poll<Result<RaftEvent, ServerError>> {
        loop {
            match ready!(self.messages.poll_recv(cx)) {
                Some(Message::Event(event)) => return Poll::Ready(Ok(event)),
                Some(Message::Barrier(barrier)) => drop(barrier),
                None => return Poll::Ready(Err(self.exit_error())),
            }
        }
    }

    /// Joins the thread, which is stopping, and returns the reason.
    fn exit_error(&mut self) -> ServerError {
        match self.thread.take().map(JoinHandle::join) {
            Some(Ok(Err(source))) => ServerError::DataDir {
                path: self.directory.clone(),
                source,
            },
            _ => ServerError::Internal("the Raft thread has stopped".to_owned()),
        }
    }
}

impl Drop for RaftThread {
    fn drop(&mut self) {
        self.messages.close();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// The body of the log's thread. Runs `main_task` until it ends or `stop_signal` is closed.
fn run_thread(
    main_task: impl Future<Output = io::Result<()>> + Send + 'static,
    stop_signal: &mpsc::Sender<Message>,
    dispatcher: &Dispatch,
) -> io::Result<()> {
    // An embedded server has a thread-local `tracing` dispatcher, which a new thread does
    // not inherit. Install it here too.
    let _guard = if dispatcher.is::<NoSubscriber>() {
        None
    } else {
        Some(tracing::dispatcher::set_default(dispatcher))
    };

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let task = runtime.spawn(main_task);
    let result = runtime.block_on(async {
        tokio::select! {
            result = task => result?,
            () = stop_signal.closed() => Ok(()),
        }
    });
    runtime.shutdown_timeout(STOP_TIMEOUT);
    result
}

/// Forwards the log's updates until it stops.
async fn forward_updates(
    mut updates: mpsc::Receiver<Update>,
    to_node: &mpsc::Sender<Message>,
) -> io::Result<()> {
    while let Some(update) = updates.recv().await {
        let message = to_message(update).await?;
        let _ = to_node.send(message).await;
    }
    Ok(())
}

/// Converts an update for the node. The table of a reset is built on another thread, because that
/// takes time linear in its size.
async fn to_message(update: Update) -> io::Result<Message> {
    let event = match update {
        Update::Reset(history) => {
            let table = tokio::task::spawn_blocking(move || restore(&history)).await?;
            RaftEvent::Reset(Box::new(table.map_err(io::Error::other)?))
        }
        Update::Apply(payloads) => {
            let timed = |payload: Payload| (local_time(payload.time), payload.data);
            RaftEvent::Apply(payloads.into_iter().map(timed).collect())
        }
        Update::Event(event) => event,
        Update::Barrier(barrier) => return Ok(Message::Barrier(barrier)),
    };
    Ok(Message::Event(event))
}

fn replica_config(settings: &Settings) -> ReplicaConfig {
    let address = settings.node.clone().unwrap_or_default();
    let timing = settings.timing();
    // A `-` is the placeholder for a removed node.
    let peers = settings
        .peers
        .iter()
        .flat_map(|list| list.split(','))
        .map(str::trim)
        .filter(|peer| *peer != "-")
        .map(str::to_owned)
        .collect();

    ReplicaConfig {
        advertise: settings.advertise.clone().unwrap_or(address.clone()),
        address,
        peers,
        heartbeat_interval: timing.heartbeat_interval.duration(),
        failure_timeout: settings.failure_timeout,
        preempt_delay: timing.preempt.then_some(timing.preempt_delay.duration()),
        compaction_bytes: COMPACTION_BYTES,
        retained_bytes: RETAINED_BYTES,
    }
}

/// Opens the log's storage, creating it if necessary.
fn open_storage(directory: &Path, address: &str) -> io::Result<Storage> {
    create_directory(directory)?;

    // The ID is used only if the storage is new. It has 53 bits, so that JSON parsers that use
    // floating point read it exactly.
    let new_id = getrandom::u64()? >> 11;
    Storage::open(directory, sys::server::sync_directory, address, new_id)
}

/// Waits until this node has completed a handshake with a peer, in either direction. Meanwhile, it
/// reports to the node that it is not a member yet.
///
/// Once the Raft storage exists, priority mode refuses the data directory. The caller creates the
/// storage only after this wait, so a node that was started in Raft mode by mistake, and that its
/// peers therefore reject, can still be restarted in priority mode.
async fn await_peer(
    config: &ReplicaConfig,
    host: &LockHost,
    inbound: &mpsc::Receiver<Connecting>,
    to_node: &mpsc::Sender<Message>,
) {
    let report = |rejection: Option<DialFailure>| {
        to_node.send(Message::Event(RaftEvent::Status(RaftStatus {
            needs_membership: true,
            fault: rejection.is_some().then_some(REJECTED),
            dial_failures: Vec::from_iter(rejection),
            ..RaftStatus::default()
        })))
    };
    let _ = report(None).await;

    let dial = async {
        let peers = config.peers.iter().filter(|peer| **peer != config.address);
        for peer in peers.cycle() {
            match timeout(config.failure_timeout * 2, host.connect(peer)).await {
                Ok(Ok(_)) => return,
                // The peer has rejected this node. No other error clears the fault, so it remains
                // until a handshake succeeds, even if the rejecting peer stops.
                Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                    let rejection = DialFailure {
                        peer: peer.clone(),
                        reason: error.to_string(),
                    };
                    let _ = report(Some(rejection)).await;
                }
                _ => {}
            }
            sleep(config.heartbeat_interval).await;
        }
    };
    // The connection must stay in the channel for the log. A channel cannot be awaited without
    // receiving from it, so check it periodically.
    let accept = async {
        while inbound.is_empty() {
            sleep(config.heartbeat_interval).await;
        }
    };

    tokio::select! {
        () = dial => {}
        () = accept => {}
    }
}
