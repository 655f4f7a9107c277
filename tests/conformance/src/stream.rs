//! A server's socket, with or without TLS, and the certificates for it.

use fairlock_test_support::{TempDir, certificates};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{HandshakeKind, NamedGroup, ServerConfig, ServerConnection};
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::{Arc, Mutex};

/// The files of [`certificates::write_all`].
pub(crate) struct Certificates(TempDir);

impl Certificates {
    pub(crate) fn new() -> Self {
        let directory = TempDir::new("conformance");
        certificates::write_all(directory.path());
        Self(directory)
    }

    pub(crate) fn directory(&self) -> &Path {
        self.0.path()
    }

    /// Returns a configuration that presents `NAME.pem`, and requests no client certificate.
    pub(crate) fn server_config(&self, name: &str) -> Arc<ServerConfig> {
        let file = |extension| self.directory().join(name).with_extension(extension);
        let certificate = CertificateDer::from_pem_file(file("pem")).expect("a known certificate");
        let key = PrivateKeyDer::from_pem_file(file("key")).expect("a key");

        let provider = rustls::crypto::aws_lc_rs::default_provider();
        let builder = ServerConfig::builder_with_provider(provider.into())
            .with_safe_default_protocol_versions()
            .expect("the provider supports them")
            .with_no_client_auth();
        let config = builder.with_single_cert(vec![certificate], key);
        Arc::new(config.expect("the key matches"))
    }
}

/// An accepted connection. Unlike with `rustls::StreamOwned`, one thread can block in a read while
/// others write.
#[derive(Debug)]
pub(crate) struct Stream {
    pub(crate) tcp: TcpStream,
    tls: Option<Mutex<ServerConnection>>,
}

impl Stream {
    pub(crate) fn new(tcp: TcpStream, tls: Option<Arc<ServerConfig>>) -> Self {
        let tls = tls.map(|config| {
            let connection = ServerConnection::new(config).expect("a valid config");
            Mutex::new(connection)
        });
        Self { tcp, tls }
    }

    /// Completes the TLS handshake, if the stream uses TLS. Fails unless the client's first hello
    /// leads to a post-quantum key exchange.
    pub(crate) fn handshake(&self) -> io::Result<()> {
        if let Some(tls) = &self.tls {
            let mut tls = tls.lock().expect("mutex poisoned");
            while tls.is_handshaking() {
                tls.complete_io(&mut &self.tcp)?;
            }

            let group = tls
                .negotiated_key_exchange_group()
                .map(|group| group.name());
            let kind = tls.handshake_kind();
            if group != Some(NamedGroup::X25519MLKEM768) || kind != Some(HandshakeKind::Full) {
                return Err(io::Error::other(format!("got {group:?} in {kind:?}")));
            }
        }
        Ok(())
    }

    pub(crate) fn write_all(&self, bytes: &[u8]) -> io::Result<()> {
        let Some(tls) = &self.tls else {
            return (&self.tcp).write_all(bytes);
        };

        let mut tls = tls.lock().expect("mutex poisoned");
        tls.writer().write_all(bytes)?;
        while tls.wants_write() {
            tls.write_tls(&mut &self.tcp)?;
        }
        Ok(())
    }
}

impl Read for &Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(tls) = &self.tls else {
            return (&self.tcp).read(buffer);
        };

        loop {
            // `WouldBlock` means that rustls has no decrypted data, and needs more from the socket.
            let result = tls.lock().expect("mutex poisoned").reader().read(buffer);
            match result {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return result,
            }

            // Wait for data without the mutex, which writers need.
            self.tcp.peek(&mut [0])?;
            let mut tls = tls.lock().expect("mutex poisoned");
            tls.read_tls(&mut &self.tcp)?;
            tls.process_new_packets().map_err(io::Error::other)?;
        }
    }
}
