//! Servers and clients configured for TLS.

use crate::certificates::{TempDir, write_all};
use fairlock::__internal::Block;
use fairlock::{Client, ClientBuilder, Error, Server, ServerBuilder, ServerError};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) struct Fixture {
    pub(crate) dir: TempDir,
}

impl Fixture {
    pub(crate) fn new() -> Fixture {
        let dir = TempDir::new();
        write_all(|name| dir.file(name));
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
            self.dir.file(&format!("{name}.pem")),
            self.dir.file(&format!("{name}.key")),
        ]
    }

    pub(crate) fn server(&self) -> Server {
        start(self.builder("server")).unwrap()
    }

    pub(crate) fn options(&self, server: &Server) -> ClientBuilder {
        Client::builder()
            .servers(server.address().to_string())
            .ca_file(self.dir.file("ca.pem"))
    }

    pub(crate) fn client(&self, server: &Server) -> Client {
        self.options(server).build().unwrap()
    }

    pub(crate) fn peer(&self, server: &Server, ca: &str) -> Result<RawClient, std::io::Error> {
        use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject};
        let mut roots = rustls::RootCertStore::empty();
        let ca = CertificateDer::from_pem_file(self.dir.file(ca)).unwrap();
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
        let mut stream = rustls::StreamOwned::new(connection, socket);
        while stream.conn.is_handshaking() {
            stream.conn.complete_io(&mut stream.sock)?;
        }
        Ok(RawClient {
            lines: BufReader::new(stream),
        })
    }
}

pub(crate) fn start(builder: ServerBuilder) -> Result<Server, ServerError> {
    builder.start_blocking()
}

pub(crate) fn refused(client: ClientBuilder) -> Error {
    let begin = Instant::now();
    let client = client.build().unwrap();
    let error = client.connected().block().unwrap_err();
    assert!(
        begin.elapsed() < Duration::from_secs(8),
        "{:?}",
        begin.elapsed()
    );
    error
}

pub(crate) struct RawClient {
    pub(crate) lines: BufReader<rustls::StreamOwned<rustls::ClientConnection, TcpStream>>,
}

impl RawClient {
    pub(crate) fn send(&mut self, bytes: &[u8]) {
        let stream = self.lines.get_mut();
        stream.write_all(bytes).unwrap();
        stream.flush().unwrap();
    }

    pub(crate) fn read_line(&mut self) -> String {
        let mut line = String::new();
        self.lines.read_line(&mut line).unwrap();
        line.trim_end_matches('\n').to_owned()
    }

    pub(crate) fn request(&mut self, line: &str) -> String {
        self.send(format!("{line}\n").as_bytes());
        self.read_line()
    }
}

pub(crate) fn eventually(what: &str, mut done: impl FnMut() -> bool) {
    let begin = Instant::now();
    while !done() {
        assert!(begin.elapsed() < TIMEOUT, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}
