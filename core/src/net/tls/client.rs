//! TLS for outgoing connections.

use super::pem::{self, CertUsage, ConfigError};
use crate::sys::fs::FileFingerprints;
use crate::sys::socket::Socket;
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::sign::SingleCertAndKey;
use rustls::version::TLS13;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// The PEM files of a TLS client.
#[derive(Clone, Debug)]
pub(crate) struct ClientFiles {
    /// The trusted CAs. `None` selects the system's trust store.
    pub(crate) root_certs: Option<PathBuf>,
    /// The client certificate and its private key.
    pub(crate) identity: Option<(PathBuf, PathBuf)>,
}

impl ClientFiles {
    fn load(&self) -> Result<Arc<ClientConfig>, ConfigError> {
        let roots = match &self.root_certs {
            Some(path) => pem::root_certs(path)?,
            None => pem::system_root_certs()?,
        };
        let builder = ClientConfig::builder_with_provider(pem::provider())
            .with_protocol_versions(&[&TLS13])
            .expect("ring supports TLS 1.3")
            .with_root_certificates(roots);
        let mut config = match &self.identity {
            Some((certificate, key)) => {
                let identity = pem::identity(certificate, key, CertUsage::Client)?;
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))
            }
            None => builder.with_no_client_auth(),
        };
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }

    fn fingerprints(&self) -> FileFingerprints {
        let identity = self.identity.iter().flat_map(|(cert, key)| [cert, key]);
        FileFingerprints::of(self.root_certs.iter().chain(identity))
    }
}

/// A loaded client configuration. It contains no mutex, so a forked child can clone it.
#[derive(Clone, Debug)]
pub(crate) struct ClientTls {
    files: ClientFiles,
    server_name: Option<ServerName<'static>>,
    fingerprints: FileFingerprints,
    config: Arc<ClientConfig>,
    /// Why `config` is older than the files, if it is.
    reload_error: Option<ConfigError>,
}

impl ClientTls {
    /// Reads the files. `server_name` overrides the host name that certificates must match.
    pub(crate) fn load(
        files: ClientFiles,
        server_name: Option<ServerName<'static>>,
    ) -> Result<Self, ConfigError> {
        Ok(Self {
            // Taken before reading, so that the next reload notices a concurrent change.
            fingerprints: files.fingerprints(),
            config: files.load()?,
            files,
            server_name,
            reload_error: None,
        })
    }

    /// Reads the files again if they changed. If they are invalid, the configuration is kept.
    fn reloaded(mut self) -> Self {
        let fingerprints = self.files.fingerprints();
        if fingerprints != self.fingerprints {
            self.fingerprints = fingerprints;
            self.reload_error = None;
            match self.files.load() {
                Ok(config) => self.config = config,
                Err(error) => {
                    self.reload_error = Some(error.clone());
                    crate::worker::log(move || {
                        tracing::warn!(%error, "cannot reload TLS files, keeping the previous ones");
                    });
                }
            }
        }
        self
    }
}

/// Performs client handshakes with the most recent valid configuration.
#[derive(Debug)]
pub(crate) struct Connector {
    current: Mutex<ClientTls>,
    /// Held during a reload, so that a hung file system blocks only one thread.
    reloading: Arc<tokio::sync::Mutex<()>>,
}

impl Connector {
    pub(crate) fn new(tls: ClientTls) -> Self {
        Self {
            current: Mutex::new(tls),
            reloading: Arc::default(),
        }
    }

    /// Reads the files again if they changed. Blocks on the file system.
    fn reload(&self) {
        let tls = self.current().clone();
        let tls = tls.reloaded();
        *self.current() = tls;
    }

    /// Runs [`reload`](Self::reload) on the blocking pool and waits for at most `timeout`.
    pub(crate) async fn reload_in_background(self: &Arc<Self>, timeout: Duration) {
        let this = self.clone();
        let reload = async move {
            let guard = this.reloading.clone().lock_owned().await;
            tokio::task::spawn_blocking(move || {
                this.reload();
                drop(guard);
            })
            .await
        };
        if tokio::time::timeout(timeout, reload).await.is_err() {
            crate::worker::log(|| {
                tracing::warn!("timed out reading TLS files, keeping the previous ones");
            });
        }
    }

    /// Performs the handshake with the server at `address` (`host:port`).
    pub(crate) async fn connect(
        &self,
        address: &str,
        socket: Socket,
    ) -> io::Result<TlsStream<Socket>> {
        let (config, name) = self.parameters(address)?;
        TlsConnector::from(config).connect(name, socket).await
    }

    /// Returns the configuration, and the name that the certificate of `address` must match.
    fn parameters(&self, address: &str) -> io::Result<(Arc<ClientConfig>, ServerName<'static>)> {
        let tls = self.current();
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let name = match &tls.server_name {
            Some(name) => name.clone(),
            None => {
                ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(|_| {
                    io::Error::other(format!("{host:?} is not a valid TLS name; set server_name"))
                })?
            }
        };
        Ok((tls.config.clone(), name))
    }

    /// Appends the last reload error to a handshake error message, as it is a likely cause.
    pub(crate) fn annotate(&self, message: String) -> String {
        match &self.current().reload_error {
            Some(error) => format!("{message} (reloading the TLS files failed: {error})"),
            None => message,
        }
    }

    fn current(&self) -> MutexGuard<'_, ClientTls> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
