//! Servers and clients configured for TLS.

use fairlock::__internal::Block;
use fairlock::{Client, ClientBuilder, Error, Server, ServerBuilder, ServerError};
use fairlock_test_support::{RawClient, TIMEOUT, TempDir, certificates};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use std::io::Read;
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

type TlsStream = rustls::StreamOwned<rustls::ClientConnection, TcpStream>;

/// A temporary directory with the files of [`certificates::write_all`].
pub(crate) struct Fixture {
    pub(crate) dir: TempDir,
}

impl Fixture {
    pub(crate) fn new() -> Fixture {
        // Without the `aws-lc-rs` feature, fairlock needs a default provider. Installing one fails
        // if another test has already done so, which is harmless.
        let _ = CryptoProvider::clone(&provider()).install_default();

        let dir = TempDir::new("tls");
        certificates::write_all(dir.path());
        Fixture { dir }
    }

    /// Configures a server on a free port, with the certificate and key named `identity`.
    pub(crate) fn server_builder(&self, identity: &str) -> ServerBuilder {
        let [certificate, key] = self.identity(identity);
        Server::builder()
            .listen("127.0.0.1:0")
            .ephemeral()
            .tls(certificate, key)
    }

    /// Returns the paths of a certificate and its key.
    pub(crate) fn identity(&self, name: &str) -> [std::path::PathBuf; 2] {
        [
            self.dir.join(&format!("{name}.pem")),
            self.dir.join(&format!("{name}.key")),
        ]
    }

    /// Starts a server with a valid certificate, which does not verify its clients.
    pub(crate) fn server(&self) -> Server {
        start(self.server_builder("server")).unwrap()
    }

    /// Configures a client of `server` that trusts `ca.pem`, and has no certificate.
    pub(crate) fn client_builder(&self, server: &Server) -> ClientBuilder {
        Client::builder()
            .servers(server.address().to_string())
            .ca_file(self.dir.join("ca.pem"))
            .connect_timeout(TIMEOUT)
    }

    pub(crate) fn client(&self, server: &Server) -> Client {
        self.client_builder(server).build().unwrap()
    }

    /// Completes a TLS handshake, trusting the authority in the file `ca`.
    pub(crate) fn raw_client(
        &self,
        server: &Server,
        ca: &str,
    ) -> std::io::Result<RawClient<TlsStream>> {
        let mut stream = self.dial(server, ca, None)?;
        while stream.conn.is_handshaking() {
            stream.conn.complete_io(&mut stream.sock)?;
        }
        Ok(RawClient::over(stream))
    }

    /// Sends a ClientHello, and waits for the answer without reading it.
    pub(crate) fn begin_handshake(&self, server: &Server) -> TlsStream {
        let mut stream = self.dial(server, "ca.pem", None).unwrap();
        stream.conn.write_tls(&mut stream.sock).unwrap();
        assert_eq!(stream.sock.peek(&mut [0]).unwrap(), 1);
        stream
    }

    fn read_identity(&self, name: &str) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
        let [certificate, key] = self.identity(name);
        let chain = CertificateDer::pem_file_iter(certificate).unwrap();
        let key = PrivateKeyDer::from_pem_file(key).unwrap();
        (chain.map(Result::unwrap).collect(), key)
    }

    /// Starts a plain rustls server that only performs handshakes, and returns its address. Unlike
    /// a fairlock server, it starts even if its certificate is invalid.
    pub(crate) fn foreign_server(&self, identity: &str) -> String {
        let (chain, key) = self.read_identity(identity);
        let config = rustls::ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .unwrap();
        let config = Arc::new(config);

        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || {
            for socket in listener.incoming().map_while(Result::ok) {
                let connection = rustls::ServerConnection::new(config.clone()).unwrap();
                let mut stream = rustls::StreamOwned::new(connection, socket);
                // The read drives the handshake, which the client is expected to abort.
                let _ = stream.read(&mut [0; 100]);
            }
        });
        address
    }

    /// Connects a plain rustls client, without starting the handshake. Unlike a fairlock client, it
    /// presents `identity` even if that is invalid.
    pub(crate) fn dial(
        &self,
        server: &Server,
        ca: &str,
        identity: Option<&str>,
    ) -> std::io::Result<TlsStream> {
        let mut roots = rustls::RootCertStore::empty();
        let ca = CertificateDer::from_pem_file(self.dir.join(ca)).unwrap();
        roots.add(ca).unwrap();

        let config = rustls::ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
        let config = match identity.map(|name| self.read_identity(name)) {
            Some((chain, key)) => config.with_client_auth_cert(chain, key).unwrap(),
            None => config.with_no_client_auth(),
        };

        let name = ServerName::try_from("localhost").unwrap();
        let connection = rustls::ClientConnection::new(Arc::new(config), name).unwrap();
        let socket = TcpStream::connect(server.address())?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        Ok(rustls::StreamOwned::new(connection, socket))
    }
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

pub(crate) fn start(builder: ServerBuilder) -> Result<Server, ServerError> {
    builder.start_blocking()
}

/// Returns the error with which a client fails to connect.
pub(crate) fn refused(client: ClientBuilder) -> Error {
    let client = client.retry_for(Duration::ZERO).build().unwrap();
    client.connected().block().unwrap_err()
}
