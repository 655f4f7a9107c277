//! The socket pair that wakes the consumer of a completion queue.
//!
//! This is the equivalent of Python's `socket.socketpair()`. The pair is created here because
//! giving a socket away is safe in Rust, while adopting one is not.

use std::io;

#[cfg(unix)]
pub(crate) use std::os::{fd::RawFd as RawSocket, unix::net::UnixStream as Socket};
#[cfg(windows)]
pub(crate) use std::{net::TcpStream as Socket, os::windows::io::RawSocket};

/// Returns a non-blocking writer, and the raw socket of the reader. The caller must close the
/// reader.
#[cfg(unix)]
pub(crate) fn socket_pair() -> io::Result<(Socket, RawSocket)> {
    use std::os::fd::IntoRawFd;

    let (writer, reader) = Socket::pair()?;
    writer.set_nonblocking(true)?;
    Ok((writer, reader.into_raw_fd()))
}

/// Returns a non-blocking writer, and the raw socket of the reader. The caller must close the
/// reader.
#[cfg(windows)]
pub(crate) fn socket_pair() -> io::Result<(Socket, RawSocket)> {
    use std::net::{Ipv4Addr, TcpListener};
    use std::os::windows::io::IntoRawSocket;

    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let writer = Socket::connect(listener.local_addr()?)?;
    writer.set_nodelay(true)?;
    writer.set_nonblocking(true)?;

    loop {
        // Another process may have connected first, so drop connections until the writer's arrives.
        let (reader, peer) = listener.accept()?;
        if peer == writer.local_addr()? {
            return Ok((writer, reader.into_raw_socket()));
        }
    }
}
