//! Establishes connections: name resolution, TCP, then TLS.

use super::address::Address;
use super::error::ConnectionError;
use super::resolver::Resolver;
#[cfg(feature = "tls")]
use super::tls::Connector;
use crate::sys::socket::Socket;
use std::io;
use std::net::SocketAddr;
#[cfg(feature = "tls")]
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

/// An established connection, with or without TLS.
pub trait Transport: AsyncRead + AsyncWrite + Send + Unpin {
    /// Returns the underlying socket.
    fn socket(&self) -> &Socket;
}

impl Transport for Socket {
    fn socket(&self) -> &Socket {
        self
    }
}

#[cfg(feature = "tls")]
impl Transport for tokio_rustls::client::TlsStream<Socket> {
    fn socket(&self) -> &Socket {
        self.get_ref().0
    }
}

/// Opens connections to servers. It must be used on a tokio runtime.
#[derive(Debug)]
pub struct Dialer {
    timeout: Duration,
    redial: Option<Duration>,
    resolver: Resolver,
    #[cfg(feature = "tls")]
    tls: Option<Arc<Connector>>,
}

impl Dialer {
    /// Creates a plain TCP dialer. `timeout` limits each call to [`dial`](Self::dial).
    pub(crate) fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            redial: None,
            resolver: Resolver::new(),
            #[cfg(feature = "tls")]
            tls: None,
        }
    }

    #[cfg(feature = "tls")]
    pub(crate) fn with_tls(mut self, connector: Connector) -> Self {
        self.tls = Some(Arc::new(connector));
        self
    }

    /// Starts another TCP attempt every `interval` until one completes. This detects the end of a
    /// partition sooner than the kernel's SYN retransmissions.
    #[cfg(feature = "server")]
    pub(crate) fn with_redial(mut self, interval: Duration) -> Self {
        self.redial = Some(interval);
        self
    }

    /// Adds the last TLS reload error, if any, as a likely cause of `error`.
    #[cfg(feature = "tls")]
    pub(crate) fn annotate(&self, error: ConnectionError) -> ConnectionError {
        match &self.tls {
            Some(tls) => error.map_message(|text| tls.annotate(text)),
            None => error,
        }
    }

    /// Connects to the first IP address of `address` that accepts the connection.
    ///
    /// `rotation` selects the IP address to try first. Callers vary it between attempts, because
    /// a paused server still accepts connections and would otherwise be chosen every time.
    pub async fn dial(
        &self,
        address: &Address,
        rotation: usize,
    ) -> Result<Box<dyn Transport>, ConnectionError> {
        let deadline = Instant::now() + self.timeout;
        if let Ok(ip) = address.as_str().parse() {
            return self.connect(address, ip, deadline).await;
        }
        let mut ips = until(deadline, self.resolver.resolve(address, self.timeout / 2))
            .await
            .map_err(ConnectionError::unresolved)?;
        rotate(&mut ips, rotation);

        let mut errors = Vec::new();
        for (index, &ip) in ips.iter().enumerate() {
            // Share the remaining time, so that an unresponsive address cannot use all of it.
            let now = Instant::now();
            let share = (deadline - now) / (ips.len() - index) as u32;
            match self.connect(address, ip, now + share).await {
                Ok(transport) => return Ok(transport),
                Err(error) => errors.push(error.map_message(|text| format!("{ip}: {text}"))),
            }
        }
        let error = errors.into_iter().reduce(ConnectionError::merge);
        Err(error.unwrap_or_else(|| io::Error::other("host has no IP addresses").into()))
    }

    async fn connect(
        &self,
        address: &Address,
        ip: SocketAddr,
        deadline: Instant,
    ) -> Result<Box<dyn Transport>, ConnectionError> {
        tracing::trace!(%address, %ip, "connecting");
        let socket = until(deadline, self.connect_tcp(ip)).await?;
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            tls.reload_in_background((deadline - Instant::now()) / 2)
                .await;
            return match until(deadline, tls.connect(address.as_str(), socket)).await {
                Ok(stream) => Ok(Box::new(stream)),
                Err(error) => Err(self.annotate(handshake_error(error))),
            };
        }
        Ok(Box::new(socket))
    }

    async fn connect_tcp(&self, ip: SocketAddr) -> io::Result<Socket> {
        let Some(interval) = self.redial else {
            return Socket::connect(ip).await;
        };
        let mut attempts = JoinSet::new();
        loop {
            attempts.spawn(Socket::connect(ip));
            if let Ok(Some(result)) = timeout(interval, attempts.join_next()).await {
                return result?;
            }
        }
    }
}

async fn until<T>(deadline: Instant, future: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout_at(deadline, future).await?
}

/// Rotates the leading addresses of one family, which keeps the system's IPv4/IPv6 preference.
fn rotate(ips: &mut [SocketAddr], rotation: usize) {
    if let Some(preferred) = ips.chunk_by_mut(|a, b| a.is_ipv4() == b.is_ipv4()).next() {
        preferred.rotate_left(rotation % preferred.len());
    }
}

#[cfg(feature = "tls")]
fn handshake_error(error: io::Error) -> ConnectionError {
    match error.kind() {
        io::ErrorKind::TimedOut => ConnectionError::tls("TLS handshake timed out", error),
        io::ErrorKind::UnexpectedEof => ConnectionError::tls(
            "connection closed during the TLS handshake; is TLS enabled on the server?",
            error,
        ),
        _ => error.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_keeps_preferred_family_first() {
        let [a, b, c] = ["[::1]:1", "[::2]:1", "10.0.0.1:1"].map(|ip| ip.parse().unwrap());
        let mut ips = [a, b, c];
        rotate(&mut ips, 5);
        assert_eq!(ips, [b, a, c]);
    }
}
