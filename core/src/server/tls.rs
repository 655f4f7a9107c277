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
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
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
    };
    Ok(Some(Connector::new(ClientTls::load(files, None)?)))
}

/// Performs the handshake on an accepted socket.
pub(super) fn accept(
    acceptor: Arc<Acceptor>,
    socket: Socket,
    address: SocketAddr,
) -> PendingConnection {
    Box::pin(async move {
        let result = timeout(HANDSHAKE_TIMEOUT, handshake(&acceptor, socket, address)).await;
        result.unwrap_or_else(|_| {
            let reason = format!("timed out after {}s", HANDSHAKE_TIMEOUT.as_secs());
            failed(address, &reason, Box::pin(async { ConnectOutcome::Closed }))
        })
    })
}

async fn handshake(acceptor: &Acceptor, socket: Socket, address: SocketAddr) -> ConnectOutcome {
    let mut first = [0];
    let Ok(1) = socket.stream().peek(&mut first).await else {
        // Health checks connect and close, which is not an error.
        return ConnectOutcome::Closed;
    };
    if first != [HANDSHAKE_RECORD] {
        let reason = "plaintext connection to a TLS port";
        return failed(address, reason, linger(socket, PLAINTEXT_REPLY));
    }
    let acceptor = TlsAcceptor::from(acceptor.config());
    match acceptor.accept(socket).into_fallible().await {
        Ok(stream) => ConnectOutcome::Connected(Box::pin(stream)),
        Err((error, socket)) => {
            let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
            let reason = cause.map_or_else(|| error.to_string(), describe_server_error);
            failed(address, &reason, linger(socket, b""))
        }
    }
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
