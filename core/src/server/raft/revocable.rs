//! Ends the log's peer connections when a cluster secret is removed (Authorization 10).

use crate::server::connection::ServerStream;
use fairlock_engine::secret::Secret;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;

/// The secret that this node presents to its peers.
///
/// The channel also signals revocations: `RaftThread::set_secret` always stores the new value, but
/// marks it as changed only if a cluster secret was removed.
pub(super) type PeerSecret = watch::Sender<Option<Secret>>;

/// A connection whose reads and writes fail after a revocation. The log then dials a new one.
pub(super) struct Revocable {
    stream: Pin<Box<dyn ServerStream>>,
    revocations: watch::Receiver<Option<Secret>>,
}

impl Revocable {
    pub(super) fn wrap(
        stream: Pin<Box<dyn ServerStream>>,
        revocations: watch::Receiver<Option<Secret>>,
    ) -> fairlock_raft::Stream {
        Box::pin(Self {
            stream,
            revocations,
        })
    }

    /// Fails if there has been a revocation since `revocations` was subscribed.
    fn check(&self) -> io::Result<()> {
        match self.revocations.has_changed() {
            Ok(true) => Err(io::Error::other("a cluster secret was removed")),
            _ => Ok(()),
        }
    }
}

impl AsyncRead for Revocable {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check()?;
        self.stream.as_mut().poll_read(cx, buffer)
    }
}

impl AsyncWrite for Revocable {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check()?;
        self.stream.as_mut().poll_write(cx, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_shutdown(cx)
    }
}
