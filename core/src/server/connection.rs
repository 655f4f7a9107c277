//! Non-blocking reads and writes on a client or peer connection.

use super::handshakes::Turn;
use super::ready::ReadyHandle;
use crate::net::Transport;
use crate::sys::socket::Socket;
use bytes::{Buf, Bytes};
use fairlock_engine::cluster::DialError;
use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Poll, ready};
use std::{io, mem};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::server::TlsStream;

/// A TCP or TLS stream.
pub(super) trait ServerStream: AsyncRead + AsyncWrite + Send {
    /// The most bytes to pass to one `poll_write`.
    fn max_write(&self) -> usize {
        usize::MAX
    }

    /// See [`Socket::limit_reads`]. Only incoming TLS connections need it.
    fn limit_reads(self: Pin<&mut Self>, _limit: Option<usize>) {}

    /// Returns whether the limit from [`Self::limit_reads`] has run out.
    fn is_at_read_limit(&self) -> bool {
        false
    }
}

impl ServerStream for Socket {}

impl ServerStream for Box<dyn Transport> {}

impl ServerStream for TlsStream<Socket> {
    /// The payload of one TLS record. A longer write could deliver some records and then fail
    /// without reporting any progress. The node would then revoke grants that the client has
    /// received.
    fn max_write(&self) -> usize {
        16 << 10
    }

    fn limit_reads(self: Pin<&mut Self>, limit: Option<usize>) {
        let (socket, _) = Pin::into_inner(self).get_mut();
        socket.limit_reads(limit);
    }

    fn is_at_read_limit(&self) -> bool {
        self.get_ref().0.is_at_read_limit()
    }
}

/// A dial, an incoming TLS handshake or a relay. Dropping it closes its sockets.
pub(super) type PendingConnection = Pin<Box<dyn Future<Output = ConnectOutcome> + Send>>;

/// The result of [`PendingConnection`].
pub(super) enum ConnectOutcome {
    Connected(Pin<Box<dyn ServerStream>>),
    /// An incoming ClientHello has arrived. `rest` answers it once `turn` is dropped.
    ClientHello {
        is_peer: bool,
        turn: Turn,
        rest: PendingConnection,
    },
    DialFailed(DialError),
    /// An incoming handshake failed. The future delivers the error to the client.
    TlsFailed(PendingConnection),
    Closed,
}

/// The reason that [`OpenConnection::read`] returned.
pub(super) enum ReadStatus {
    /// No input is available, or its end has already been reported.
    WouldBlock,
    /// The buffer is full, or the TLS layer has read a buffer's worth of bytes from the socket.
    /// More input may be waiting, so the connection has been woken again.
    LimitReached,
    Eof,
    Failed(io::Error),
}

/// An established connection. It has no read buffer, so an idle one takes little memory.
pub(super) struct OpenConnection {
    stream: Pin<Box<dyn ServerStream>>,
    registration: ReadyHandle,
    /// Whether this node opened the connection.
    dialed: bool,
    /// Whether the end of the input has been reported.
    eof: bool,
    output: VecDeque<Bytes>,
    /// The number of bytes that the stream has accepted, and that rustls may still be buffering.
    unflushed: usize,
    /// The number of flushed bytes that [`Self::write`] has not returned yet.
    sent: usize,
    /// Whether to shut down the write half once `output` is empty.
    shutdown_pending: bool,
}

impl OpenConnection {
    /// Wraps a stream, and wakes `registration` so that the driver reads from it in the next round.
    pub(super) fn new(
        stream: Pin<Box<dyn ServerStream>>,
        registration: ReadyHandle,
        dialed: bool,
    ) -> Self {
        registration.wake();
        Self {
            stream,
            registration,
            dialed,
            eof: false,
            output: VecDeque::new(),
            unflushed: 0,
            sent: 0,
            shutdown_pending: false,
        }
    }

    pub(super) fn registration(&self) -> &ReadyHandle {
        &self.registration
    }

    pub(super) fn is_dialed(&self) -> bool {
        self.dialed
    }

    /// Reads as much as is available and fits. Reports the end of the stream only once.
    pub(super) fn read(&mut self, buffer: &mut ReadBuf<'_>) -> ReadStatus {
        let cx = &mut self.registration.context();
        // TLS records without data never fill the buffer, so also limit the bytes that the TLS
        // layer may read from the socket.
        self.stream.as_mut().limit_reads(Some(buffer.remaining()));

        // Read until `Pending`, which registers the waker. The last poll is cheap: after a short
        // read, tokio returns `Pending` without another system call.
        while !self.eof && buffer.remaining() > 0 {
            let before = buffer.remaining();
            match self.stream.as_mut().poll_read(cx, buffer) {
                Poll::Pending if self.stream.is_at_read_limit() => return ReadStatus::LimitReached,
                Poll::Pending => break,
                Poll::Ready(Ok(())) if buffer.remaining() == 0 => {
                    // The socket may have more input, and has not registered the waker. Wake the
                    // connection, so that the next round reads the rest.
                    self.registration.wake();
                    return ReadStatus::LimitReached;
                }
                Poll::Ready(Ok(())) if buffer.remaining() < before => {}
                Poll::Ready(Ok(())) => {
                    self.eof = true;
                    return ReadStatus::Eof;
                }
                // The TLS `close_notify` is missing. Treating that as a normal end is safe, because
                // a truncated request is not executed.
                Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    self.eof = true;
                    return ReadStatus::Eof;
                }
                Poll::Ready(Err(error)) => return ReadStatus::Failed(error),
            }
        }

        ReadStatus::WouldBlock
    }

    pub(super) fn queue(&mut self, data: Bytes) {
        if !data.is_empty() {
            self.output.push_back(data);
        }
    }

    /// Shuts down the write half after the queued data.
    pub(super) fn queue_shutdown(&mut self) {
        self.shutdown_pending = true;
    }

    /// Writes until the socket is full. Returns how many more bytes have reached the kernel.
    pub(super) fn write(&mut self) -> io::Result<usize> {
        match self.poll_write() {
            Poll::Ready(Err(error)) => Err(error),
            _ => Ok(mem::take(&mut self.sent)),
        }
    }

    /// Returns whether the last write stopped because the socket was full.
    pub(super) fn is_write_blocked(&self) -> bool {
        self.unflushed > 0 || !self.output.is_empty()
    }

    /// Writes the queued output, and then performs a queued shutdown. Each chunk is flushed before
    /// the next is written, so that `sent` counts only bytes that have reached the kernel.
    fn poll_write(&mut self) -> Poll<io::Result<()>> {
        let cx = &mut self.registration.context();
        loop {
            if self.unflushed > 0 {
                ready!(self.stream.as_mut().poll_flush(cx))?;
                self.sent += mem::take(&mut self.unflushed);
            }

            let Some(data) = self.output.front_mut() else {
                break;
            };
            let chunk = &data[..data.len().min(self.stream.max_write())];
            self.unflushed = ready!(self.stream.as_mut().poll_write(cx, chunk))?;
            if self.unflushed == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }

            data.advance(self.unflushed);
            if data.is_empty() {
                self.output.pop_front();
            }
        }

        if self.shutdown_pending {
            ready!(self.stream.as_mut().poll_shutdown(cx))?;
            self.shutdown_pending = false;
        }
        Poll::Ready(Ok(()))
    }

    /// Gives up the stream. There must be no queued output.
    pub(super) fn into_stream(mut self) -> Pin<Box<dyn ServerStream>> {
        self.stream.as_mut().limit_reads(None);
        self.stream
    }

    /// Closes the socket. Returns the number of unreported bytes that may have been delivered.
    pub(super) fn close(self) -> usize {
        self.sent + self.unflushed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::ready::{ReadyQueue, ReadySource};
    use tokio::io::{AsyncReadExt, BufWriter, DuplexStream, duplex};

    // Like TLS, this stream accepts more than the socket does.
    impl ServerStream for BufWriter<DuplexStream> {}

    /// Returns a connection and the client's end of it. The stream has accepted 7 bytes but cannot
    /// flush them, because the socket holds only 4.
    fn blocked_connection() -> (OpenConnection, DuplexStream) {
        let (server, client) = duplex(4);
        let registration = ReadyQueue::default().register(ReadySource::Control);
        let mut connection =
            OpenConnection::new(Box::pin(BufWriter::new(server)), registration, false);

        connection.queue("A k 17\n".into());
        assert_eq!(connection.write().unwrap(), 0);
        assert!(connection.is_write_blocked());

        (connection, client)
    }

    #[tokio::test]
    async fn buffered_bytes_are_sent_once_flushed() {
        let (mut connection, mut client) = blocked_connection();

        // Make room in the socket for the remaining 3 bytes.
        client.read_exact(&mut [0; 4]).await.unwrap();
        assert_eq!(connection.write().unwrap(), 7);
        assert!(!connection.is_write_blocked());
        assert_eq!(connection.close(), 0);
    }

    #[test]
    fn close_reports_buffered_but_not_queued_bytes() {
        let (mut connection, _client) = blocked_connection();

        // The second line stays in the queue, because the first has not been flushed.
        connection.queue("A j 18\n".into());
        assert_eq!(connection.write().unwrap(), 0);

        // Only the first line may have reached the client.
        assert_eq!(connection.close(), 7);
    }
}
