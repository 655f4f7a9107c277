//! TLS for incoming connections.

use super::client::server_name;
use super::diagnostics::describe_certificate_error;
use super::expiry;
use super::pem::{self, CertUsage, ConfigError, IdentityFiles};
use super::provider;
use super::verifier::Bounded;
use crate::reload::{Loaded, ReloadStatus, Reloader};
use crate::secret_file::Source;
use crate::sys::fork::delay_forks_for_crypto;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::UnixTime;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::version::TLS13;
use rustls::{Error, ServerConfig};
use std::sync::Arc;
use std::time::Duration;

/// The PEM files of a TLS server.
#[derive(Clone, Debug)]
pub(crate) struct ServerFiles {
    pub(crate) identity: IdentityFiles,
    pub(crate) clients: Option<ClientVerification>,
}

impl ServerFiles {
    fn load(&self) -> Result<ServerTls, ConfigError> {
        let verifier = match &self.clients {
            Some(clients) => clients.verifier()?,
            None => WebPkiClientVerifier::no_client_auth(),
        };
        let identity = pem::identity(&self.identity, CertUsage::Server)?;
        let not_after = identity.cert.iter().filter_map(expiry::not_after).min();
        let leaf_not_after = identity.cert.first().and_then(expiry::not_after);

        let identity = Arc::new(SingleCertAndKey::from(identity));
        Ok(ServerTls {
            config: server_config(identity.clone(), verifier)?,
            admin_config: server_config(identity, WebPkiClientVerifier::no_client_auth())?,
            not_after,
            leaf_not_after,
        })
    }

    /// Checks that a peer with the same TLS files would accept this node's certificate.
    ///
    /// A peer that dials this node verifies it as a server certificate for `address`, against
    /// `root_certs`. If client certificates are verified, a peer that this node dials also verifies
    /// it as a client certificate.
    pub(crate) fn verify_as_peer(
        &self,
        root_certs: Option<&Source>,
        address: &str,
    ) -> Result<(), ConfigError> {
        let rejected = |reason: String| {
            let problem = format!("peers would reject this certificate: {reason}");
            ConfigError::file(self.identity.certificate.path(), problem)
        };
        let describe = |error| match error {
            Error::InvalidCertificate(error) => rejected(describe_certificate_error(&error)),
            error => rejected(error.to_string()),
        };

        let chain = pem::certificates(&self.identity.certificate)?;
        let (leaf, intermediates) = (&chain[0], &chain[1..]);
        let now = UnixTime::now();

        // The checks of a peer that dials this node.
        let name = server_name(address).map_err(|error| rejected(error.to_string()))?;
        let roots = pem::trusted_roots(root_certs)?;
        let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider::get()?)
            .build()
            .map_err(|error| rejected(error.to_string()))?;
        delay_forks_for_crypto(|| {
            verifier.verify_server_cert(leaf, intermediates, &name, &[], now)
        })
        .map_err(describe)?;

        // The checks of a peer that this node dials.
        if let Some(clients) = &self.clients {
            let verifier = clients.verifier()?;
            delay_forks_for_crypto(|| verifier.verify_client_cert(leaf, intermediates, now))
                .map_err(describe)?;
        }
        Ok(())
    }
}

fn server_config(
    identity: Arc<SingleCertAndKey>,
    verifier: Arc<dyn ClientCertVerifier>,
) -> Result<Arc<ServerConfig>, ConfigError> {
    let mut config = ServerConfig::builder_with_provider(provider::get()?)
        .with_protocol_versions(&[&TLS13])
        .map_err(ConfigError::UnusableProvider)?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(identity);

    // Disable session resumption, which would bypass a replaced certificate or CA.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// How client certificates are verified.
#[derive(Clone, Debug)]
pub(crate) struct ClientVerification {
    pub(crate) root_certs: Source,
    /// Whether clients without a certificate are rejected.
    pub(crate) required: bool,
}

impl ClientVerification {
    fn verifier(&self) -> Result<Arc<dyn ClientCertVerifier>, ConfigError> {
        let roots = Arc::new(pem::root_certs(&self.root_certs)?);
        let mut builder = WebPkiClientVerifier::builder_with_provider(roots, provider::get()?);
        if !self.required {
            builder = builder.allow_unauthenticated();
        }

        match builder.build() {
            Ok(verifier) => Ok(Arc::new(Bounded(verifier))),
            Err(error) => Err(ConfigError::file(self.root_certs.path(), error)),
        }
    }
}

#[derive(Clone, Debug)]
struct ServerTls {
    config: Arc<ServerConfig>,
    /// Has the same certificate as `config`, but asks for no client certificate.
    admin_config: Arc<ServerConfig>,
    /// The earliest expiry time in the certificate chain, in seconds since the Unix epoch.
    not_after: Option<u64>,
    /// The expiry time of the first certificate, which is the server's own.
    leaf_not_after: Option<u64>,
}

/// Provides the most recent valid server configuration.
#[derive(Debug)]
pub(crate) struct Acceptor {
    files: Arc<ServerFiles>,
    tls: Arc<Reloader<ServerTls>>,
}

impl Acceptor {
    pub(crate) fn new(files: ServerFiles) -> Result<Self, ConfigError> {
        let root_certs = files.clients.iter().map(|clients| &clients.root_certs);
        let sources = root_certs.chain(files.identity.sources());
        let loaded = Loaded::read(sources, || files.load())?;

        Ok(Self {
            files: Arc::new(files),
            tls: Arc::new(Reloader::new(loaded)),
        })
    }

    pub(crate) fn config(&self) -> Arc<ServerConfig> {
        self.tls.get().config
    }

    pub(crate) fn admin_config(&self) -> Arc<ServerConfig> {
        self.tls.get().admin_config
    }

    /// Reloads the files as [`Reloader::reload_in_background`] does. The new configuration is used
    /// only if `check` also succeeds.
    pub(crate) async fn reload_in_background(
        &self,
        force: bool,
        timeout: Duration,
        check: impl Fn() -> Result<(), ConfigError> + Send + 'static,
    ) {
        let files = self.files.clone();
        let read = move || -> Result<_, ConfigError> {
            let loaded = files.load()?;
            check()?;
            Ok(loaded)
        };
        self.tls.reload_in_background(force, timeout, read).await;
    }

    pub(crate) fn status(&self) -> Option<ReloadStatus> {
        self.tls.status()
    }

    /// Returns the earliest expiry time in the certificate chain, in seconds since the Unix epoch.
    pub(crate) fn not_after(&self) -> Option<u64> {
        self.tls.get().not_after
    }

    /// Like [`Self::not_after`], but ignores the intermediates.
    #[cfg_attr(not(feature = "raft"), expect(dead_code))]
    pub(crate) fn leaf_not_after(&self) -> Option<u64> {
        self.tls.get().leaf_not_after
    }
}
