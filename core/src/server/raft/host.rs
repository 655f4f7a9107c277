//! What the log needs from the server: peer connections, and the meaning of its payloads.

use crate::net::Dialer;
use crate::server::connection::{Outcome, Stream};
use crate::server::{clock, dial};
use bytes::Bytes;
use fairlock_protocol::Reply;
use fairlock_protocol::limits::LINE_BYTES;
use fairlock_raft::{Connecting, History, Host};
use fairlock_state::cluster::DialError;
use fairlock_state::engine::{LockTable, SnapshotCursor, SnapshotLoader};
use fairlock_state::log_rate_limited;
use fairlock_state::raft::handshake::ACK;
use fairlock_state::record::RecordError;
use fairlock_state::time::Time;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::Instant;

const CHUNK_BYTES: usize = 200 << 10;

#[derive(Clone)]
pub(super) struct LockHost {
    dialer: Arc<Dialer>,
    handshake: Bytes,
}

impl LockHost {
    pub(super) fn new(dialer: Arc<Dialer>, handshake: Vec<u8>) -> Self {
        Self {
            dialer,
            handshake: handshake.into(),
        }
    }

    async fn dial(self, address: String) -> io::Result<fairlock_raft::Stream> {
        let rejected = |text: &str| io::Error::new(io::ErrorKind::InvalidData, text);
        let mut stream = match dial::dial(self.dialer, address, 0).await {
            Outcome::Connected(stream) => stream,
            Outcome::DialFailed(DialError::Refused) => {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            Outcome::DialFailed(DialError::TimedOut) => return Err(io::ErrorKind::TimedOut.into()),
            Outcome::DialFailed(DialError::Rejected(text)) => return Err(rejected(&text)),
            Outcome::DialFailed(DialError::Unresolved(text) | DialError::Other(text)) => {
                return Err(io::Error::other(text));
            }
            _ => return Err(io::ErrorKind::ConnectionAborted.into()),
        };
        stream.write_all(&self.handshake).await?;
        stream.flush().await?;
        let mut line = Vec::new();
        let mut reader = BufReader::new(&mut stream).take(LINE_BYTES as u64 / 2);
        reader.read_until(b'\n', &mut line).await?;
        match Reply::parse(line.trim_ascii_end()) {
            _ if line == ACK => Ok(Box::pin(stream)),
            _ if line.is_empty() => Err(io::ErrorKind::ConnectionAborted.into()),
            Some(Reply::Error { text, .. }) => Err(rejected(text)),
            _ => Err(rejected("not a fairlock server")),
        }
    }
}

impl Host for LockHost {
    fn connect(&self, address: &str) -> Connecting {
        let (host, peer) = (self.clone(), address.to_owned());
        Box::pin(async move {
            host.dial(peer.clone()).await.inspect_err(|error| {
                // Each message has its own rate limit, so an outage cannot hide a misconfiguration.
                let now = clock::time();
                if error.kind() == io::ErrorKind::InvalidData {
                    log_rate_limited!(now, error, peer, reason = %error, "peer rejected this node");
                } else {
                    log_rate_limited!(now, warn, peer, %error, "cannot connect to peer");
                }
            })
        })
    }

    fn compact(&self, history: &History) -> io::Result<Vec<Bytes>> {
        Ok(snapshot(&restore(history).map_err(io::Error::other)?))
    }
}

/// Acknowledges a handshake that the node has accepted.
pub(super) fn accept(mut stream: Pin<Box<dyn Stream>>) -> Connecting {
    Box::pin(async {
        stream.write_all(ACK).await?;
        stream.flush().await?;
        Ok(Box::pin(stream) as fairlock_raft::Stream)
    })
}

fn snapshot(table: &LockTable) -> Vec<Bytes> {
    let (now, mut cursor) = (clock::time(), SnapshotCursor::default());
    std::iter::from_fn(|| cursor.next_chunk(table, now, CHUNK_BYTES)).collect()
}

/// Builds the committed table. Takes time linear in the size of `history`.
pub(super) fn restore(history: &History) -> Result<LockTable, RecordError> {
    let chunks = match history.snapshot.as_slice() {
        [] => &snapshot(&LockTable::default()),
        chunks => chunks,
    };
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

pub(super) fn local_time(instant: Instant) -> Time {
    let age = instant.elapsed().as_micros() as u64;
    Time(clock::time().0.saturating_sub(age))
}
