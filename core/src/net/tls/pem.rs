//! Loads and validates certificates and private keys.

use super::diagnostics::describe_certificate_error;
use super::verifier::check_intermediates;
use super::{provider, system_roots};
use crate::secret_file::Source;
use crate::sys::fork::delay_forks_for_crypto;
use fairlock_session::config::BYTE_ORDER_MARK;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, Error, RootCertStore};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A TLS configuration could not be loaded.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum ConfigError {
    #[error("{}: {problem}", path.display())]
    File { path: PathBuf, problem: String },
    #[error("cannot load the system's CA certificates ({0}); specify a CA file")]
    SystemRoots(String),
    #[error(
        "no rustls crypto provider is installed; call `CryptoProvider::install_default` first, \
         or enable fairlock's `aws-lc-rs` feature"
    )]
    NoProvider,
    #[error("the installed rustls crypto provider does not support TLS 1.3: {0}")]
    UnusableProvider(Error),
}

impl ConfigError {
    pub(super) fn file(path: &Path, problem: impl ToString) -> Self {
        Self::File {
            path: path.to_owned(),
            problem: problem.to_string(),
        }
    }
}

/// The PEM files of a certificate chain and of its private key.
#[derive(Clone, Debug)]
pub(crate) struct IdentityFiles {
    pub(crate) certificate: Source,
    pub(crate) key: Source,
}

impl IdentityFiles {
    pub(super) fn sources(&self) -> [&Source; 2] {
        [&self.certificate, &self.key]
    }
}

/// The side of a connection that presents a certificate.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CertUsage {
    #[cfg(feature = "server")]
    Server,
    Client,
}

/// Calls [`Source::resolve`] for a PEM file.
pub(crate) fn resolve_file(path: &Path) -> Result<Source, ConfigError> {
    Source::resolve(path).map_err(|error| ConfigError::file(path, error))
}

/// Returns the CAs in a file. Fails if any of them is invalid.
pub(super) fn root_certs(source: &Source) -> Result<RootCertStore, ConfigError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(source)? {
        roots.add(certificate).map_err(|error| {
            ConfigError::file(source.path(), format!("invalid CA certificate: {error}"))
        })?;
    }
    Ok(roots)
}

/// Returns the CAs in the file or, without one, those of the system.
pub(super) fn trusted_roots(source: Option<&Source>) -> Result<Arc<RootCertStore>, ConfigError> {
    match source {
        Some(source) => root_certs(source).map(Arc::new),
        None => system_roots::get(),
    }
}

/// Loads a certificate chain and its key. Also runs [`check_leaf`] and [`check_intermediates`], so
/// that common mistakes are reported here rather than by a peer.
pub(super) fn identity(
    files: &IdentityFiles,
    usage: CertUsage,
) -> Result<CertifiedKey, ConfigError> {
    let certificate = files.certificate.path();
    let chain = certificates(&files.certificate)?;

    // The root store serves only as a parser here. Parsing each certificate as a leaf would be too
    // strict, because a chain may include its root, which need not meet a leaf's requirements.
    let (_, malformed) = RootCertStore::empty().add_parsable_certificates(chain.clone());
    if malformed > 0 {
        return Err(ConfigError::file(certificate, "malformed certificate"));
    }
    check_leaf(&chain[0], usage).map_err(|problem| {
        ConfigError::file(certificate, format!("invalid certificate: {problem}"))
    })?;
    check_intermediates(&chain[1..]).map_err(|error| ConfigError::file(certificate, error))?;

    let key = private_key(&files.key)?;
    let provider = provider::get()?;
    let identity = delay_forks_for_crypto(|| CertifiedKey::from_der(chain, key, &provider));
    identity.map_err(|error| {
        let problem = match error {
            Error::InconsistentKeys(_) => format!(
                "private key does not match the certificate in {}",
                certificate.display()
            ),
            error => format!("invalid private key: {error}"),
        };
        ConfigError::file(files.key.path(), problem)
    })
}

/// Checks what needs neither the issuer nor a host name, such as the validity period and a server
/// certificate's extended key usage.
///
/// rustls checks the certificate itself before it looks for an issuer. So this verifies `leaf`
/// against no CAs at all, and takes `UnknownIssuer` for success.
fn check_leaf(leaf: &CertificateDer<'_>, usage: CertUsage) -> Result<(), String> {
    match verify_without_roots(leaf) {
        Ok(()) | Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => Ok(()),
        // The verifier requires `serverAuth`, which a client certificate does not need.
        Err(Error::InvalidCertificate(
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. },
        )) if usage == CertUsage::Client => Ok(()),
        Err(Error::InvalidCertificate(error)) => Err(describe_certificate_error(&error)),
        Err(error) => Err(error.to_string()),
    }
}

fn verify_without_roots(leaf: &CertificateDer<'_>) -> Result<(), Error> {
    let leaf = ParsedCertificate::try_from(leaf)?;
    let now = UnixTime::now();

    // Without an issuer there is no signature to verify, so no algorithms are needed.
    verify_server_cert_signed_by_trust_anchor(&leaf, &RootCertStore::empty(), &[], now, &[])
}

/// Returns the certificates in a file; there is at least one.
pub(super) fn certificates(source: &Source) -> Result<Vec<CertificateDer<'static>>, ConfigError> {
    let path = source.path();
    let certificates = CertificateDer::pem_slice_iter(&read(source)?)
        .collect::<Result<Vec<_>, _>>()
        .map_err(|_| ConfigError::file(path, "malformed PEM file"))?;

    if certificates.is_empty() {
        let problem = "no certificate found (expected -----BEGIN CERTIFICATE-----)";
        return Err(ConfigError::file(path, problem));
    }
    Ok(certificates)
}

fn private_key(source: &Source) -> Result<PrivateKeyDer<'static>, ConfigError> {
    let bytes = read(source)?;
    PrivateKeyDer::from_pem_slice(&bytes).map_err(|error| {
        let problem = match error {
            _ if String::from_utf8_lossy(&bytes).contains("ENCRYPTED") => {
                "private key is encrypted; remove its passphrase"
            }
            pem::Error::NoItemsFound => {
                "no private key found (expected -----BEGIN PRIVATE KEY-----)"
            }
            // Omit the parser's message, which may quote key material.
            _ => "malformed PEM file",
        };
        ConfigError::file(source.path(), problem)
    })
}

/// Reads a PEM file without its byte order marks, which would hide the next section's header. A
/// chain that was concatenated from several files can have one before each certificate.
fn read(source: &Source) -> Result<Vec<u8>, ConfigError> {
    let contents = source
        .read()
        .map_err(|error| ConfigError::file(source.path(), error))?;

    let mark = BYTE_ORDER_MARK.as_bytes();
    let lines = contents.split_inclusive(|byte| *byte == b'\n');
    let unmarked = lines.flat_map(|line| line.strip_prefix(mark).unwrap_or(line));
    Ok(unmarked.copied().collect())
}
