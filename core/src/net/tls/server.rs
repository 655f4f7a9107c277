//! TLS for incoming connections.

use super::pem::{self, CertUsage, ConfigError};
use crate::sys::fs::FileFingerprints;
use rustls::ServerConfig;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::version::TLS13;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The PEM files of a TLS server.
#[derive(Debug)]
pub(crate) struct ServerFiles {
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
    pub(crate) clients: Option<ClientVerification>,
}

impl ServerFiles {
    fn load(&self) -> Result<Loaded, ConfigError> {
        // Taken before reading, so that the next reload notices a concurrent change.
        let fingerprints = self.fingerprints();
        let verifier = match &self.clients {
            Some(clients) => clients.verifier()?,
            None => WebPkiClientVerifier::no_client_auth(),
        };
        let identity = pem::identity(&self.certificate, &self.key, CertUsage::Server)?;
        let not_after = identity.cert.first().and_then(pem::not_after);
        let mut config = ServerConfig::builder_with_provider(pem::provider())
            .with_protocol_versions(&[&TLS13])
            .expect("ring supports TLS 1.3")
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Loaded {
            config: Arc::new(config),
            not_after,
            fingerprints,
        })
    }

    fn fingerprints(&self) -> FileFingerprints {
        let root_certs = self.clients.iter().map(|clients| &clients.root_certs);
        FileFingerprints::of(root_certs.chain([&self.certificate, &self.key]))
    }
}

/// How client certificates are verified.
#[derive(Debug)]
pub(crate) struct ClientVerification {
    pub(crate) root_certs: PathBuf,
    /// Whether clients without a certificate are rejected.
    pub(crate) required: bool,
}

impl ClientVerification {
    fn verifier(&self) -> Result<Arc<dyn ClientCertVerifier>, ConfigError> {
        let roots = Arc::new(pem::root_certs(&self.root_certs)?);
        let mut builder = WebPkiClientVerifier::builder_with_provider(roots, pem::provider());
        if !self.required {
            builder = builder.allow_unauthenticated();
        }
        builder
            .build()
            .map_err(|error| ConfigError::file(&self.root_certs, error))
    }
}

#[derive(Debug)]
struct Loaded {
    config: Arc<ServerConfig>,
    not_after: Option<u64>,
    fingerprints: FileFingerprints,
}

/// Provides the most recent valid server configuration.
#[derive(Debug)]
pub(crate) struct Acceptor {
    files: ServerFiles,
    /// Never locked during file I/O, because the node's thread locks it too.
    loaded: Mutex<Loaded>,
}

impl Acceptor {
    pub(crate) fn new(files: ServerFiles) -> Result<Self, ConfigError> {
        let loaded = Mutex::new(files.load()?);
        Ok(Self { files, loaded })
    }

    pub(crate) fn config(&self) -> Arc<ServerConfig> {
        self.loaded().config.clone()
    }

    /// Reads the files again if they changed or `force` is set, and returns whether it did.
    ///
    /// Invalid files are reported once, and the previous configuration stays in use.
    pub(crate) fn reload(&self, force: bool) -> Result<bool, ConfigError> {
        let fingerprints = self.files.fingerprints();
        if !force && fingerprints == self.loaded().fingerprints {
            return Ok(false);
        }
        self.loaded().fingerprints = fingerprints;
        let loaded = self.files.load()?;
        *self.loaded() = loaded;
        Ok(true)
    }

    /// Returns the certificate's expiry time in seconds since the Unix epoch.
    pub(crate) fn not_after(&self) -> Option<u64> {
        self.loaded().not_after
    }

    fn loaded(&self) -> MutexGuard<'_, Loaded> {
        self.loaded.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
