//! Servers and clients configured for TLS.

use fairlock::__internal::Block;
use fairlock::{Client, ClientBuilder, Error, Server, ServerBuilder, ServerError};
use fairlock_test_support::{RawClient, TIMEOUT, TempDir, certificates};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

type TlsStream = rustls::StreamOwned<rustls::ClientConnection, TcpStream>;

pub(crate) struct Fixture {
    pub(crate) dir: TempDir,
}

impl Fixture {
    pub(crate) fn new() -> Fixture {
        let dir = TempDir::new("tls");
        certificates::write_all(dir.path());
        Fixture { dir }
    }

    pub(crate) fn builder(&self, identity: &str) -> ServerBuilder {
        let [certificate, key] = self.identity(identity);
        Server::builder()
            .listen("127.0.0.1:0")
            .ephemeral()
            .tls(certificate, key)
    }

    pub(crate) fn identity(&self, name: &str) -> [std::path::PathBuf; 2] {
        [
            self.dir.join(&format!("{name}.pem")),
            self.dir.join(&format!("{name}.key")),
        ]
    }

    pub(crate) fn server(&self) -> Server {
        start(self.builder("server")).unwrap()
    }

    pub(crate) fn options(&self, server: &Server) -> ClientBuilder {
        Client::builder()
            .servers(server.address().to_string())
            .ca_file(self.dir.join("ca.pem"))
    }

    pub(crate) fn client(&self, server: &Server) -> Client {
        self.options(server).build().unwrap()
    }

    pub(crate) fn peer(&self, server: &Server, ca: &str) -> std::io::Result<RawClient<TlsStream>> {
        let mut stream = self.dial(server, ca)?;
        while stream.conn.is_handshaking() {
            stream.conn.complete_io(&mut stream.sock)?;
        }
        Ok(RawClient::over(stream))
    }

    /// Sends a ClientHello, and waits for the answer without reading it.
    pub(crate) fn answered(&self, server: &Server) -> TlsStream {
        let mut stream = self.dial(server, "ca.pem").unwrap();
        stream.conn.write_tls(&mut stream.sock).unwrap();
        assert_eq!(stream.sock.peek(&mut [0]).unwrap(), 1);
        stream
    }

    fn dial(&self, server: &Server, ca: &str) -> std::io::Result<TlsStream> {
        use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject};
        let mut roots = rustls::RootCertStore::empty();
        let ca = CertificateDer::from_pem_file(self.dir.join(ca)).unwrap();
        roots.add(ca).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let name = ServerName::try_from("localhost").unwrap();
        let connection = rustls::ClientConnection::new(Arc::new(config), name).unwrap();
        let socket = TcpStream::connect(server.address())?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        Ok(rustls::StreamOwned::new(connection, socket))
    }
}

pub(crate) fn start(builder: ServerBuilder) -> Result<Server, ServerError> {
    builder.start_blocking()
}

pub(crate) fn refused(client: ClientBuilder) -> Error {
    let begin = Instant::now();
    let client = client.retry_for(Duration::ZERO).build().unwrap();
    let error = client.connected().block().unwrap_err();
    assert!(
        begin.elapsed() < Duration::from_secs(8),
        "{:?}",
        begin.elapsed()
    );
    error
}
