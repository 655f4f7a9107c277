//! The server's TLS configuration and incoming handshakes.

use super::clock;
use super::connection::{ConnectOutcome, PendingConnection};
use super::settings::Settings;
use crate::net::Address;
use crate::net::tls::{
    Acceptor, Alpn, ClientFiles, ClientTls, ClientVerification, ConfigError, Connector,
    IdentityFiles, ServerFiles, describe_server_error, resolve_file, run_handshake,
};
use crate::reload::Reloader;
use crate::secret_file::Source;
use crate::sys::socket::{READ_TURN, Socket};
use fairlock_engine::cluster::auth::alpn_name;
use fairlock_engine::log_rate_limited;
use fairlock_engine::secret::Secret;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{self, AsyncReadExt, AsyncWriteExt};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake};

/// The time that a client has to send its ClientHello, and again to finish the handshake after the
/// server's answer. The wait for that answer does not count.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// The limits on how long and how much a rejected connection is read before it is closed.
const LINGER: Duration = Duration::from_secs(1);
const LINGER_BYTES: u64 = 1 << 20;

/// The first byte of every TLS connection.
const HANDSHAKE_RECORD: u8 = 0x16;
const PLAINTEXT_REPLY: &[u8] = b"E ? - syntax this port requires TLS\n";

/// The ALPN names that keep the dials of peers from queueing behind those of clients and strangers.
///
/// A name is derived from a peer secret and the dialed address. As with the secrets themselves
/// (Authorization 11), a node offers the name of its first secret and accepts the names of all.
///
/// The server never selects a name in its answer, so a wrong name does not fail the handshake. It
/// only puts the handshake in the clients' queue.
#[derive(Debug)]
pub(super) struct PeerAlpn {
    node: Option<Address>,
    secrets: Arc<Reloader<Vec<Secret>>>,
}

impl PeerAlpn {
    pub(super) fn new(settings: &Settings, secrets: Arc<Reloader<Vec<Secret>>>) -> Self {
        let node = settings
            .node
            .as_deref()
            .and_then(|node| Address::parse(node).ok());
        Self { node, secrets }
    }

    /// Returns whether a peer could have offered `name` when dialing this node.
    fn accepts(&self, name: &[u8]) -> bool {
        let Some(node) = &self.node else {
            return false;
        };

        let matches = |secret| Secret::new(alpn_name(secret, node.as_str())).matches(name);
        let secrets = self.secrets.get();
        // Without secrets, `first` is `None`, for which `alpn_name` also derives a name.
        matches(secrets.first()) || secrets.iter().skip(1).map(Some).any(matches)
    }
}

impl Alpn for PeerAlpn {
    fn name_for(&self, address: &str) -> Vec<u8> {
        alpn_name(self.secrets.get().first(), address)
    }
}

/// The PEM files of a node.
#[derive(Debug)]
pub(super) struct TlsFiles {
    incoming: ServerFiles,
    /// The files for dialing peers, to which this node presents its own certificate.
    ///
    /// `None` on a single node, so that it does not need the system's roots. If `tls_ca` is set,
    /// even a single node loads these files, in order to report an invalid one.
    outgoing: Option<ClientFiles>,
    /// The address that peers dial, if there are any.
    node: Option<String>,
}

impl TlsFiles {
    /// Returns `None` if TLS is disabled.
    pub(super) fn resolve(settings: &Settings) -> Result<Option<Self>, ConfigError> {
        let (Some(certificate), Some(key)) = (&settings.tls_cert, &settings.tls_key) else {
            return Ok(None);
        };

        let clients = match &settings.tls_client_ca {
            Some(path) if settings.verifies_client_certificates() => Some(ClientVerification {
                root_certs: resolve_file(path)?,
                required: settings.requires_client_certificates(),
            }),
            _ => None,
        };
        let identity = IdentityFiles {
            certificate: resolve_file(certificate)?,
            key: resolve_file(key)?,
        };

        let has_peers = settings.peers.is_some();
        let outgoing = if has_peers || settings.tls_ca.is_some() {
            Some(ClientFiles {
                root_certs: peer_roots(settings, clients.as_ref())?,
                identity: Some(identity.clone()),
            })
        } else {
            None
        };

        Ok(Some(Self {
            incoming: ServerFiles { identity, clients },
            outgoing,
            node: if has_peers {
                settings.node.clone()
            } else {
                None
            },
        }))
    }

    /// Loads the configuration for incoming connections.
    pub(super) fn acceptor(&self) -> Result<Arc<Acceptor>, ConfigError> {
        Acceptor::new(self.incoming.clone()).map(Arc::new)
    }

    /// Loads the configuration for dialing peers, if this node needs one.
    pub(super) fn connector(&self, alpn: Arc<PeerAlpn>) -> Result<Option<Connector>, ConfigError> {
        let Some(files) = &self.outgoing else {
            return Ok(None);
        };

        let connector = Connector::new(ClientTls::load(files.clone(), None)?);
        Ok(Some(connector.with_alpn(alpn)))
    }

    /// Fails if this node has peers, and they would reject its certificate.
    ///
    /// A reload calls this before it accepts new files. Open connections are not verified again, so
    /// a bad certificate would otherwise go unnoticed until the peers have to reconnect.
    pub(super) fn check_own_certificate(&self) -> Result<(), ConfigError> {
        let (Some(outgoing), Some(node)) = (&self.outgoing, &self.node) else {
            return Ok(());
        };

        self.incoming
            .verify_as_peer(outgoing.root_certs.as_ref(), node)
    }
}

/// Returns the CAs that verify peers, or `None` for those of the system.
fn peer_roots(
    settings: &Settings,
    clients: Option<&ClientVerification>,
) -> Result<Option<Source>, ConfigError> {
    if let Some(path) = &settings.tls_ca {
        return resolve_file(path).map(Some);
    }

    // The fallback is `tls_client_ca`, which is already resolved if it verifies clients.
    match clients {
        Some(clients) => Ok(Some(clients.root_certs.clone())),
        None => settings
            .tls_client_ca
            .as_deref()
            .map(resolve_file)
            .transpose(),
    }
}

/// Starts the handshake on an accepted socket, which leads to [`ConnectOutcome::ClientHello`].
pub(super) fn accept(
    acceptor: Arc<Acceptor>,
    alpn: Arc<PeerAlpn>,
    socket: Socket,
    address: SocketAddr,
) -> PendingConnection {
    let hello = read_hello(acceptor, alpn, socket, address);
    Box::pin(with_timeout(address, hello))
}

/// Fails the handshake if `step` takes longer than [`STEP_TIMEOUT`].
async fn with_timeout(
    address: SocketAddr,
    step: impl Future<Output = ConnectOutcome>,
) -> ConnectOutcome {
    timeout(STEP_TIMEOUT, step).await.unwrap_or_else(|_| {
        let reason = format!("timed out after {}s", STEP_TIMEOUT.as_secs());
        failed(address, &reason, close())
    })
}

/// Reads the ClientHello, and returns the rest of the handshake for the driver to schedule.
async fn read_hello(
    acceptor: Arc<Acceptor>,
    alpn: Arc<PeerAlpn>,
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

    // Check only the first ALPN name. A peer offers just one, whereas a stranger could offer
    // thousands, each of which would cost a hash.
    let name = hello
        .client_hello()
        .alpn()
        .and_then(|mut names| names.next());
    let is_peer = name.is_some_and(|name| alpn.accepts(name));

    // The rest of the handshake waits until the scheduler drops `turn`. The close is checked first,
    // so that no signature is spent on a client that has given up.
    let (turn, turn_dropped) = oneshot::channel();
    let rest = Box::pin(async move {
        tokio::select! {
            biased;
            () = wait_for_close(&hello.io) => {
                let reason = "the client closed the connection before the server could answer";
                return failed(address, reason, close());
            }
            _ = turn_dropped => {}
        }
        with_timeout(address, answer(&acceptor, hello, address)).await
    });

    ConnectOutcome::ClientHello {
        is_peer,
        turn,
        rest,
    }
}

/// Completes when the other side closes the socket. If more data arrives first, this never
/// completes, because a close cannot be seen behind unread data.
async fn wait_for_close(socket: &Socket) {
    if let Ok(1) = socket.stream().peek(&mut [0]).await {
        std::future::pending().await
    }
}

/// Answers a ClientHello and completes the handshake.
async fn answer(
    acceptor: &Acceptor,
    mut hello: StartHandshake<Socket>,
    address: SocketAddr,
) -> ConnectOutcome {
    // A client could otherwise keep one poll busy with a long stream of records.
    hello.io.limit_reads(Some(READ_TURN));
    let config = acceptor.config();
    let start = || hello.into_stream(config.clone()).into_fallible();
    match run_handshake(config.crypto_provider(), start).await {
        Ok(stream) => ConnectOutcome::Connected(Box::pin(stream)),
        Err((error, socket)) => rejected(address, &error, Some(socket)),
    }
}

/// Fails the handshake after an error from rustls. If the socket is still available, it lingers, so
/// that the client receives the TLS alert.
fn rejected(address: SocketAddr, error: &io::Error, socket: Option<Socket>) -> ConnectOutcome {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    let reason = cause.map_or_else(|| error.to_string(), describe_server_error);
    let closing = match socket {
        Some(socket) => linger(socket, b""),
        None => close(),
    };
    failed(address, &reason, closing)
}

/// Returns a future that makes the driver close the connection without lingering.
fn close() -> PendingConnection {
    Box::pin(async { ConnectOutcome::Closed })
}

/// Logs a failed handshake. The driver then runs `closing`, which is [`linger`] or [`close`].
fn failed(address: SocketAddr, reason: &str, closing: PendingConnection) -> ConnectOutcome {
    log_rate_limited!(clock::time(), warn, %address, reason, "TLS handshake failed");
    ConnectOutcome::TlsFailed(closing)
}

/// Sends `reply` and discards input for a while. Closing with unread input would reset the
/// connection, and the client could lose the reply or the TLS alert.
fn linger(mut socket: Socket, reply: &'static [u8]) -> PendingConnection {
    Box::pin(async move {
        let reply_and_drain = async {
            socket.write_all(reply).await?;
            socket.shutdown().await?;
            io::copy(&mut socket.take(LINGER_BYTES), &mut io::sink()).await
        };
        let _ = timeout(LINGER, reply_and_drain).await;
        ConnectOutcome::Closed
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::{ConnectionError, Dialer, Transport};
    use crate::reload::Loaded;
    use crate::server::connection::{OpenConnection, ReadStatus};
    use crate::server::ready::{ReadyQueue, ReadySource};
    use fairlock_test_support::{TempDir, certificates};
    use std::convert::Infallible;
    use tokio::net::TcpListener;
    use tokio::task::JoinHandle;

    type Dial = JoinHandle<Result<Box<dyn Transport>, ConnectionError>>;

    fn alpn(node: Option<&str>, secrets: &[&str]) -> Arc<PeerAlpn> {
        let settings = Settings {
            node: node.map(str::to_owned),
            ..Settings::default()
        };
        let secrets = secrets.iter().copied().map(Secret::new).collect();
        let Ok(secrets) = Loaded::read([], || Ok::<_, Infallible>(secrets));
        Arc::new(PeerAlpn::new(&settings, Arc::new(Reloader::new(secrets))))
    }

    /// Dials from one node to another, which have these secrets, and reads the ClientHello.
    async fn dial(from: &[&str], to: &[&str]) -> (Dial, ConnectOutcome) {
        // The `aws-lc-rs` feature may be off. This fails if another test has set the provider.
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();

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
        let dialer_alpn = alpn(None, from);
        let acceptor_alpn = alpn(Some(address.as_str()), to);

        let dialer = Dialer::new(Duration::from_secs(60));
        let files = TlsFiles::resolve(&settings).unwrap().unwrap();
        let dialer = dialer.with_tls(files.connector(dialer_alpn).unwrap().unwrap());
        let dial = tokio::spawn(async move { dialer.dial(&address, 0).await });

        let accepted = std::future::poll_fn(|cx| Socket::poll_accept(&listener, cx));
        let (socket, remote) = accepted.await.unwrap();
        let acceptor = files.acceptor().unwrap();
        (dial, accept(acceptor, acceptor_alpn, socket, remote).await)
    }

    #[tokio::test]
    async fn secret_selects_only_the_queue() {
        // The dialer's secrets, the acceptor's secrets, and whether the dial counts as a peer's.
        let cases: [(&[&str], &[&str], bool); 8] = [
            (&[], &[], true),
            (&["old"], &["old", "new"], true),
            (&["old", "new"], &["old"], true),
            (&["old", "new"], &["new", "old"], true),
            (&["new", "old"], &["new"], true),
            (&["old"], &["new"], false),
            (&[], &["old"], false),
            (&["old"], &[], false),
        ];

        for (from, to, expected) in cases {
            let (dial, outcome) = dial(from, to).await;
            let ConnectOutcome::ClientHello {
                is_peer,
                turn,
                rest,
            } = outcome
            else {
                panic!("no ClientHello");
            };
            assert_eq!(is_peer, expected, "{from:?} to {to:?}");

            // The handshake succeeds in either queue.
            drop(turn);
            assert!(matches!(rest.await, ConnectOutcome::Connected(_)));
            assert!(dial.await.unwrap().is_ok());
        }
    }

    /// The limit of a read counts the bytes of the TLS records, not those of their payload. So a
    /// client cannot prolong a read by sending tiny records.
    #[tokio::test]
    async fn read_is_bounded_by_the_size_of_the_records() {
        let (dial, outcome) = dial(&[], &[]).await;
        let ConnectOutcome::ClientHello { turn, rest, .. } = outcome else {
            panic!("no ClientHello");
        };
        drop(turn);
        let ConnectOutcome::Connected(stream) = rest.await else {
            panic!("no connection");
        };
        let mut client = dial.await.unwrap().unwrap();

        // Each record takes 23 bytes.
        for _ in 0..1000 {
            client.write_all(b"x").await.unwrap();
        }
        client.flush().await.unwrap();

        let queue = ReadyQueue::default();
        let mut connection =
            OpenConnection::new(stream, queue.register(ReadySource::Control), false);

        let mut received = 0;
        while received < 1000 {
            timeout(fairlock_test_support::TIMEOUT, queue.wait())
                .await
                .unwrap();
            queue.drain_into(&mut Vec::new());
            connection.registration().rearm();

            // The whole payload would fit in the buffer, but the read must stop well before that.
            let mut buffer = [0; 4096];
            let mut buffer = io::ReadBuf::new(&mut buffer);
            let status = connection.read(&mut buffer);

            assert!(matches!(
                status,
                ReadStatus::WouldBlock | ReadStatus::LimitReached
            ));
            assert!(buffer.filled().len() < 500, "{}", buffer.filled().len());
            received += buffer.filled().len();
        }
    }

    /// rustls skips many records of early data while it waits for a second ClientHello.
    #[tokio::test]
    async fn handshake_yields_while_records_arrive() {
        let dir = TempDir::new("early");
        certificates::write_all(dir.path());
        let settings = Settings {
            tls_cert: Some(dir.join("server.pem")),
            tls_key: Some(dir.join("server.key")),
            ..Settings::default()
        };
        let files = TlsFiles::resolve(&settings).unwrap().unwrap();
        let acceptor = files.acceptor().unwrap();

        // A minimal ClientHello, which ends with an empty `key_share` and with `early_data`.
        let input = [
            &b"\x16\x03\x01\x00\x50\x01\x00\x00\x4c\x03\x03"[..],
            &[0; 32],
            b"\x00\x00\x02\x13\x01\x01\x00\x00\x21\x00\x2b\x00\x03\x02\x03\x04",
            b"\x00\x0a\x00\x04\x00\x02\x00\x1d\x00\x0d\x00\x04\x00\x02\x04\x03",
            b"\x00\x33\x00\x02\x00\x00\x00\x2a\x00\x00",
            // 30,000 bytes of early data, which is more than `READ_TURN`.
            &b"\x17\x03\x03\x00\x01x".repeat(5000),
            // Fails the handshake as soon as it is read.
            b"not a record",
        ];

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut stranger = Socket::connect(address).await.unwrap();
        stranger.write_all(&input.concat()).await.unwrap();

        let accepted = std::future::poll_fn(|cx| Socket::poll_accept(&listener, cx));
        let (socket, remote) = accepted.await.unwrap();
        let outcome = accept(acceptor, alpn(None, &[]), socket, remote).await;
        let ConnectOutcome::ClientHello { turn, mut rest, .. } = outcome else {
            panic!("no ClientHello");
        };
        drop(turn);

        // The first poll must yield before it reaches the invalid record, and arrange a wake-up.
        let queue = ReadyQueue::default();
        let registration = queue.register(ReadySource::Control);
        queue.drain_into(&mut Vec::new());
        registration.rearm();
        assert!(rest.as_mut().poll(&mut registration.context()).is_pending());
        timeout(STEP_TIMEOUT / 2, queue.wait()).await.unwrap();

        assert!(matches!(rest.await, ConnectOutcome::TlsFailed(_)));
    }

    #[test]
    fn name_is_valid_at_only_one_node() {
        let name = alpn(None, &["secret"]).name_for("a:1");
        assert!(alpn(Some("a:1"), &["secret"]).accepts(&name));
        assert!(!alpn(Some("b:1"), &["secret"]).accepts(&name));
        assert!(!alpn(None, &["secret"]).accepts(&name));
    }

    #[tokio::test]
    async fn aborted_dial_ends_without_a_turn() {
        let (dial, outcome) = dial(&[], &[]).await;
        let ConnectOutcome::ClientHello {
            turn: _turn, rest, ..
        } = outcome
        else {
            panic!("no ClientHello");
        };

        // `_turn` is still held, so only the closed socket can end the handshake.
        dial.abort();
        let outcome = timeout(fairlock_test_support::TIMEOUT, rest).await;
        assert!(matches!(outcome, Ok(ConnectOutcome::TlsFailed(_))));
    }
}
