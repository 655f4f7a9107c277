//! A TCP connection that is safe to use inside any host process.

use super::fork::CloseOnFork;
use socket2::{Domain, SockRef, Type};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// How many more bytes a reader may read each time that it has yielded at its read limit. See
/// [`Socket::limit_reads`].
pub(crate) const READ_TURN: usize = 16 << 10;
/// How many reads in a row must return `Pending` before a handshake in tokio-rustls yields. That is
/// undocumented, so the test `handshake_yields_while_records_arrive` fails if it changes.
const PENDING_READS_TO_YIELD: u8 = 2;

/// A `TcpStream` that forked children do not inherit and that never raises `SIGPIPE`.
///
/// Vectored writes are deliberately not implemented: `writev` cannot suppress `SIGPIPE`.
#[derive(Debug)]
pub struct Socket {
    // Declared first, so that it is dropped before the stream.
    _close_on_fork: CloseOnFork,
    stream: TcpStream,
    /// The bytes that remain before the reader has to yield. See `limit_reads`.
    read_limit: Option<usize>,
    /// The number of reads that have returned `Pending` since `read_limit` reached zero.
    pending_reads: u8,
}

impl Socket {
    fn new(stream: TcpStream, close_on_fork: CloseOnFork) -> Self {
        Self {
            _close_on_fork: close_on_fork,
            stream,
            read_limit: None,
            pending_reads: 0,
        }
    }

    pub(crate) async fn connect(address: SocketAddr) -> io::Result<Self> {
        // `TcpStream::connect` exposes the descriptor only once it is connected, so a fork in the
        // meantime would inherit it. Create the socket here instead, and register it at once.
        let (stream, close_on_fork) = CloseOnFork::open(|| start_connect(address))?;
        let socket = Self::new(stream, close_on_fork);

        socket.stream.writable().await?;
        if let Some(error) = socket.stream.take_error()? {
            return Err(error);
        }

        // A socket can connect to itself if nothing listens on a local ephemeral port. Report that
        // as the refusal that it should have been.
        let local = socket.stream.local_addr();
        if local.is_ok_and(|local| local == address) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        Ok(socket)
    }

    #[cfg(feature = "server")]
    pub(crate) fn poll_accept(
        listener: &tokio::net::TcpListener,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<(Self, SocketAddr)>> {
        // The accept must run inside `CloseOnFork::open`, whose closure can return only a stream or
        // an error. So `Pending` is passed out as `WouldBlock`, and the address through `remote`.
        let mut remote = None;
        let accepted = CloseOnFork::open(|| match listener.poll_accept(cx) {
            Poll::Ready(Ok((stream, address))) => {
                remote = Some(address);
                Ok(stream)
            }
            Poll::Ready(Err(error)) => Err(error),
            Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
        });

        let (stream, close_on_fork) = match accepted {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Poll::Pending,
            result => result?,
        };

        let socket = Self::new(stream, close_on_fork);
        Poll::Ready(Ok((socket, remote.expect("set with the stream"))))
    }

    #[cfg(feature = "server")]
    pub(crate) fn stream(&self) -> &TcpStream {
        &self.stream
    }

    /// Forces the reader to yield once `limit` more bytes have been read, and again after each
    /// further [`READ_TURN`]. The last read may exceed the limit. `None` removes the limit.
    ///
    /// A TLS stream keeps reading for as long as records arrive, even if they contain no data, so
    /// one client could occupy the event loop. At the limit, the socket therefore returns `Pending`
    /// although it may have input, and wakes the reader at once.
    pub(crate) fn limit_reads(&mut self, limit: Option<usize>) {
        self.read_limit = limit;
        self.pending_reads = 0;
    }

    /// Returns whether the read limit is used up, so that `Pending` does not imply a lack of input.
    pub(crate) fn is_at_read_limit(&self) -> bool {
        self.read_limit == Some(0)
    }

    /// Makes `drop` reset the connection and discard unsent data.
    pub(crate) fn reset_on_drop(&self) {
        // This fails only if the connection is already closed.
        let _ = SockRef::from(&self.stream).set_linger(Some(Duration::ZERO));
    }
}

/// Starts a non-blocking connect. The stream becomes writable when that has succeeded or failed.
fn start_connect(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = socket2::Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    socket.set_tcp_nodelay(true)?;
    socket.set_keepalive(true)?;

    match socket.connect(&address.into()) {
        #[cfg(unix)]
        Err(error) if error.raw_os_error() == Some(libc::EINPROGRESS) => {}
        #[cfg(windows)]
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
        result => result?,
    }
    TcpStream::from_std(socket.into())
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_at_read_limit() {
            // Make the reader yield, and then start its next turn.
            if self.pending_reads < PENDING_READS_TO_YIELD {
                self.pending_reads += 1;
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            self.limit_reads(Some(READ_TURN));
        }

        let before = buffer.remaining();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        if let Some(limit) = &mut self.read_limit {
            *limit = limit.saturating_sub(before - buffer.remaining());
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        // Application tasks write too, and a dropped lock's release must be sent even if the task
        // has exhausted tokio's cooperative budget. So this uses `try_write`, which ignores the
        // budget, instead of the stream's `poll_write`.
        loop {
            match self.stream.try_write(bytes) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    ready!(self.stream.poll_write_ready(cx))?;
                }
                result => return Poll::Ready(result),
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
