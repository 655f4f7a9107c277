//! The services that the server provides to the Raft log: connecting to peers, and turning the
//! log's opaque payloads into lock tables and snapshots.

use super::port::PortMonitor;
use super::revocable::{PeerSecret, Revocable};
use crate::net::{Address, Dialer};
use crate::server::connection::ConnectOutcome;
use crate::server::settings::Settings;
use crate::server::{clock, dial};
use bytes::Bytes;
use fairlock_engine::cluster::DialError;
use fairlock_engine::cluster::auth::{HandshakeStep, Nonce, OutboundHandshake};
use fairlock_engine::cluster::handshake::{HandshakeVerdict, PeerHandshake};
use fairlock_engine::locks::{LockTable, SnapshotCursor, SnapshotLoader};
use fairlock_engine::log_rate_limited;
use fairlock_engine::record::RecordError;
use fairlock_engine::time::Time;
use fairlock_raft::{Connecting, History, Host, PortState, Stream};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::Instant;

/// The size at which a snapshot is split into chunks.
const CHUNK_BYTES: usize = 200 << 10;

/// The [`Host`] of a log whose payloads are changes to a lock table.
#[derive(Clone)]
pub(super) struct LockHost {
    dialer: Arc<Dialer>,
    /// The dialer of [`Host::test_dial`], which has no TLS.
    tcp_dialer: Arc<Dialer>,
    node: String,
    secret: PeerSecret,
    port: PortMonitor,
}

impl LockHost {
    pub(super) fn new(
        dialer: Arc<Dialer>,
        settings: &Settings,
        secret: PeerSecret,
        port: PortMonitor,
    ) -> Self {
        let redial_interval = settings.timing().heartbeat_interval.duration();
        let tcp_dialer = Dialer::new(settings.failure_timeout).with_redial(redial_interval);

        Self {
            dialer,
            tcp_dialer: Arc::new(tcp_dialer),
            node: settings.node.clone().unwrap_or_default(),
            secret,
            port,
        }
    }

    /// Connects to a peer and authenticates. Fails with `InvalidData` if the peer rejects this
    /// node.
    async fn dial(self, address: &str) -> io::Result<Stream> {
        let (verdict, stream) = self.handshake(address).await?;
        match verdict.outcome {
            Err(reason) => Err(io_error(DialError::Rejected(reason))),
            // There is only one message format so far, so the version is unused.
            Ok(_) => Ok(stream),
        }
    }

    /// Connects to a peer and authenticates. Returns the stream even if the peer rejects this node.
    async fn handshake(self, address: &str) -> io::Result<(HandshakeVerdict, Stream)> {
        let mut stream = match dial::dial(self.dialer, address.to_owned(), 0).await {
            ConnectOutcome::Connected(stream) => stream,
            ConnectOutcome::DialFailed(error) => return Err(io_error(error)),
            _ => return Err(io_error(DialError::Aborted)),
        };

        let mut nonce = Nonce::default();
        getrandom::fill(&mut nonce)?;
        let request = PeerHandshake::raft(&self.node, address);
        // Subscribe before reading the secret, so that a revocation during the handshake also ends
        // this connection.
        let revocations = self.secret.subscribe();
        let secret = revocations.borrow().clone();
        let (mut handshake, greeting) = OutboundHandshake::start(secret, nonce, &request);

        let mut step = HandshakeStep::Send(greeting);
        let mut buffer = [0; 256];
        loop {
            match step {
                HandshakeStep::Receive => {}
                HandshakeStep::Send(line) => {
                    stream.write_all(&line).await?;
                    stream.flush().await?;
                }
                HandshakeStep::Done(verdict) => {
                    return Ok((verdict, Revocable::wrap(stream, revocations)));
                }
            }

            step = match stream.read(&mut buffer).await? {
                0 => return Err(io_error(DialError::Aborted)),
                len => handshake.receive(&buffer[..len]).map_err(io_error)?,
            };
        }
    }
}

/// Converts a dial error. Only a rejection has the kind `InvalidData`.
fn io_error(error: DialError) -> io::Error {
    match error {
        DialError::Refused => io::ErrorKind::ConnectionRefused.into(),
        DialError::Aborted => io::ErrorKind::ConnectionAborted.into(),
        DialError::TimedOut => io::ErrorKind::TimedOut.into(),
        DialError::Rejected(text) => io::Error::new(io::ErrorKind::InvalidData, text),
        DialError::Unresolved(text) | DialError::Other(text) => io::Error::other(text),
    }
}

impl Host for LockHost {
    fn connect(&self, address: &str) -> Connecting {
        let host = self.clone();
        let peer = address.to_owned();
        Box::pin(async move {
            host.dial(&peer).await.inspect_err(|error| {
                let now = clock::time();
                let reason = error.to_string();

                // Every TLS error counts as a rejection, even if this node has rejected the peer.
                let is_rejected = error.kind() == io::ErrorKind::InvalidData
                    && !reason.contains("invalid server certificate");

                // Each message has its own rate limit, so an outage cannot hide a rejection.
                if is_rejected {
                    log_rate_limited!(now, error, peer, reason, "peer rejected this node");
                } else {
                    log_rate_limited!(now, warn, peer, reason, "cannot connect to peer");
                }
            })
        })
    }

    fn test_dial(&self, address: &str) -> Pin<Box<dyn Future<Output = io::Result<()>> + Send>> {
        let dialer = self.tcp_dialer.clone();
        let address = Address::parse(address).map_err(|error| io::Error::other(error.to_string()));
        Box::pin(async move {
            let Err(error) = dialer.dial(&address?, 0).await else {
                return Ok(());
            };

            // A lookup can time out too, which shows nothing about the peer.
            let kind = if error.is_unresolved() {
                io::ErrorKind::Other
            } else {
                error.io_error().kind()
            };
            Err(io::Error::new(kind, error.io_error().to_string()))
        })
    }

    fn port_state(&self) -> PortState {
        self.port.state()
    }

    fn is_serving(&self, address: &str) -> Pin<Box<dyn Future<Output = bool> + Send>> {
        let host = self.clone();
        let peer = address.to_owned();
        Box::pin(async move {
            let answer = host.handshake(&peer).await;
            answer.is_ok_and(|(verdict, _)| verdict.is_serving())
        })
    }

    fn compact(&self, history: &History) -> io::Result<Vec<Bytes>> {
        let table = restore(history).map_err(io::Error::other)?;
        Ok(snapshot(&table))
    }
}

/// Encodes the whole table.
pub(super) fn snapshot(table: &LockTable) -> Vec<Bytes> {
    let now = clock::time();
    let mut cursor = SnapshotCursor::default();
    std::iter::from_fn(|| cursor.next_chunk(table, now, CHUNK_BYTES)).collect()
}

/// Builds the committed table. Takes time linear in the size of `history`.
pub(super) fn restore(history: &History) -> Result<LockTable, RecordError> {
    // Before the first compaction there is no snapshot, but the loader needs one to start from.
    let chunks = match history.snapshot.as_slice() {
        [] => &snapshot(&LockTable::default()),
        chunks => chunks,
    };

    // The loader needs only consecutive indexes, so the snapshot counts as entry 0.
    let mut loader = SnapshotLoader::default();
    let taken = local_time(history.snapshot_time);
    for chunk in chunks {
        loader.load_chunk(taken, 0, chunk)?;
    }

    for (index, payload) in (1..).zip(&history.payloads) {
        loader.apply(local_time(payload.time), index, &payload.data)?;
    }
    loader.finish()
}

/// Converts an instant in the past to the node's clock.
pub(super) fn local_time(instant: Instant) -> Time {
    let age = instant.elapsed().as_micros() as u64;
    Time(clock::time().0.saturating_sub(age))
}
