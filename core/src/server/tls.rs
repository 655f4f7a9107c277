//! The server's TLS configuration and incoming handshakes.

use super::clock;
use super::connection::{ConnectOutcome, PendingConnection};
use super::settings::Settings;
use crate::net::tls::{
    Acceptor, ClientFiles, ClientTls, ClientVerification, ConfigError, Connector, ServerFiles,
    describe_server_error,
};
use crate::sys::socket::Socket;
use fairlock_engine::log_rate_limited;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{self, AsyncReadExt, AsyncWriteExt};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake};

/// The time for each of the client's two steps. The wait for the server's answer does not count.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Peers offer this with ALPN, so that their dials do not queue behind those of clients. The server
/// never selects it, and it proves nothing.
const PEER_PROTOCOL: &[u8] = b"fairlock-peer";
const LINGER: Duration = Duration::from_secs(1);
const LINGER_BYTES: u64 = 1 << 20;
/// The first byte of every TLS connection.
const HANDSHAKE_RECORD: u8 = 0x16;
const PLAINTEXT_REPLY: &[u8] = b"E ? - syntax this port requires TLS\n";

/// Loads the configuration for incoming connections, if TLS is enabled.
pub(super) fn acceptor(settings: &Settings) -> Result<Option<Arc<Acceptor>>, ConfigError> {
    let acceptor = server_files(settings).map(Acceptor::new).transpose()?;
    Ok(acceptor.map(Arc::new))
}

fn server_files(settings: &Settings) -> Option<ServerFiles> {
    let (certificate, key) = settings.tls_cert.clone().zip(settings.tls_key.clone())?;
    let clients = settings
        .tls_client_ca
        .clone()
        .filter(|_| settings.verifies_client_certificates())
        .map(|root_certs| ClientVerification {
            root_certs,
            required: settings.requires_client_certificates(),
        });
    Some(ServerFiles {
        certificate,
        key,
        clients,
    })
}

fn peer_roots(settings: &Settings) -> Option<&Path> {
    settings
        .tls_ca
        .as_deref()
        .or(settings.tls_client_ca.as_deref())
}

/// Fails if this node has peers, and they would reject its certificate. Open connections would
/// hide that mistake until the next failure.
pub(super) fn check_own_certificate(settings: &Settings) -> Result<(), ConfigError> {
    match (server_files(settings), &settings.peers, &settings.node) {
        (Some(files), Some(_), Some(node)) => files.verify_as_peer(peer_roots(settings), node),
        _ => Ok(()),
    }
}

/// Loads the configuration for dialing peers, which presents this node's own certificate.
pub(super) fn connector(settings: &Settings) -> Result<Option<Connector>, ConfigError> {
    let identity = settings.tls_cert.clone().zip(settings.tls_key.clone());
    // A single node must not need the system's roots, but an explicit `tls_ca` is validated.
    if identity.is_none() || (settings.peers.is_none() && settings.tls_ca.is_none()) {
        return Ok(None);
    }
    let files = ClientFiles {
        root_certs: peer_roots(settings).map(Path::to_owned),
        identity,
        protocol: Some(PEER_PROTOCOL),
    };
    Ok(Some(Connector::new(ClientTls::load(files, None)?)))
}

/// Starts the handshake on an accepted socket, which leads to [`ConnectOutcome::ClientHello`].
pub(super) fn accept(
    acceptor: Arc<Acceptor>,
    socket: Socket,
    address: SocketAddr,
) -> PendingConnection {
    Box::pin(with_timeout(address, read_hello(acceptor, socket, address)))
}

async fn with_timeout(
    address: SocketAddr,
    step: impl Future<Output = ConnectOutcome>,
) -> ConnectOutcome {
    timeout(STEP_TIMEOUT, step).await.unwrap_or_else(|_| {
        let reason = format!("timed out after {}s", STEP_TIMEOUT.as_secs());
        failed(address, &reason, close())
    })
}

async fn read_hello(
    acceptor: Arc<Acceptor>,
    socket: Socket,
    address: SocketAddr,
) -> ConnectOutcome {
    let mut first = [0];
    let Ok(1) = socket.stream().peek(&mut first).await else {
        // Health checks connect and close, which is not an error.
        return ConnectOutcome::Closed;
    };
    if first != [HANDSHAKE_RECORD] {
        let reason = "plaintext connection to a TLS port";
        return failed(address, reason, linger(socket, PLAINTEXT_REPLY));
    }
    let mut reader = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), socket);
    let hello = match (&mut reader).await {
        Ok(hello) => hello,
        Err(error) => return rejected(address, &error, reader.take_io()),
    };
    let protocols = hello.client_hello().alpn();
    let is_peer = protocols.is_some_and(|mut names| names.any(|name| name == PEER_PROTOCOL));
    let (turn, started) = oneshot::channel();
    let rest = Box::pin(async move {
        tokio::select! {
            biased;
            () = closed(&hello.io) => {
                let reason = "the client closed the connection before the server could answer";
                return failed(address, reason, close());
            }
            _ = started => {}
        }
        with_timeout(address, answer(&acceptor, hello, address)).await
    });
    ConnectOutcome::ClientHello {
        is_peer,
        turn,
        rest,
    }
}

/// Completes if the other side closes the socket without sending any more.
async fn closed(socket: &Socket) {
    if let Ok(1) = socket.stream().peek(&mut [0]).await {
        std::future::pending().await
    }
}

async fn answer(
    acceptor: &Acceptor,
    hello: StartHandshake<Socket>,
    address: SocketAddr,
) -> ConnectOutcome {
    match hello.into_stream(acceptor.config()).into_fallible().await {
        Ok(stream) => ConnectOutcome::Connected(Box::pin(stream)),
        Err((error, socket)) => rejected(address, &error, Some(socket)),
    }
}

fn rejected(address: SocketAddr, error: &io::Error, socket: Option<Socket>) -> ConnectOutcome {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    let reason = cause.map_or_else(|| error.to_string(), describe_server_error);
    failed(
        address,
        &reason,
        socket.map_or_else(close, |socket| linger(socket, b"")),
    )
}

fn close() -> PendingConnection {
    Box::pin(async { ConnectOutcome::Closed })
}

fn failed(address: SocketAddr, reason: &str, close: PendingConnection) -> ConnectOutcome {
    log_rate_limited!(clock::time(), warn, %address, reason, "TLS handshake failed");
    ConnectOutcome::TlsFailed(close)
}

/// Sends `reply` and discards input for a while. Closing with unread input would reset the
/// connection, and the client could lose the reply or the TLS alert.
fn linger(mut socket: Socket, reply: &'static [u8]) -> PendingConnection {
    Box::pin(async move {
        let close = async {
            socket.write_all(reply).await?;
            socket.shutdown().await?;
            io::copy(&mut socket.take(LINGER_BYTES), &mut io::sink()).await
        };
        let _ = timeout(LINGER, close).await;
        ConnectOutcome::Closed
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::{Address, Dialer};
    use fairlock_test_support::{TempDir, certificates};
    use tokio::net::TcpListener;
    use tokio::task::JoinHandle;

    /// Dials with a peer's configuration, and reads the ClientHello on the other side.
    async fn dial() -> (JoinHandle<()>, ConnectOutcome) {
        let dir = TempDir::new("hello");
        certificates::write_all(dir.path());
        let settings = Settings {
            tls_cert: Some(dir.join("server.pem")),
            tls_key: Some(dir.join("server.key")),
            tls_ca: Some(dir.join("ca.pem")),
            ..Settings::default()
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = Address::parse(&listener.local_addr().unwrap().to_string()).unwrap();
        let dialer = Dialer::new(Duration::from_secs(60));
        let dialer = dialer.with_tls(connector(&settings).unwrap().unwrap());
        let dial = tokio::spawn(async move { drop(dialer.dial(&address, 0).await) });
        let accepted = std::future::poll_fn(|cx| Socket::poll_accept(&listener, cx));
        let (socket, remote) = accepted.await.unwrap();
        let acceptor = acceptor(&settings).unwrap().unwrap();
        (dial, accept(acceptor, socket, remote).await)
    }

    #[tokio::test]
    async fn recognizes_peers() {
        let (_, outcome) = dial().await;
        assert!(matches!(
            outcome,
            ConnectOutcome::ClientHello { is_peer: true, .. }
        ));
    }

    #[tokio::test]
    async fn abandoned_dial_ends_without_a_turn() {
        let (
            dial,
            ConnectOutcome::ClientHello {
                turn: _turn, rest, ..
            },
        ) = dial().await
        else {
            panic!("no ClientHello");
        };
        dial.abort();
        let outcome = timeout(fairlock_test_support::TIMEOUT, rest).await;
        assert!(matches!(outcome, Ok(ConnectOutcome::TlsFailed(_))));
    }
}
