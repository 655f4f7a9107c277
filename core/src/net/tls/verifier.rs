//! Bounds the time that verifying a certificate chain takes (Limits 9 in `docs/semantics.md`).
//!
//! rustls tries every path through the intermediates, and checks a signature for each path that
//! ends at the name of a trusted CA. Intermediates with the same subject multiply the paths, so a
//! forged chain could occupy an event loop for many seconds. [`Bounded`] therefore rejects a chain
//! with too many intermediates, or too many that share a subject, before rustls verifies it. The
//! limits leave at most 8 paths.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
};
use std::sync::Arc;

const MAX_INTERMEDIATES: usize = 4;
/// How many intermediates may have the same subject as another. Two allow for one CA that is
/// cross-signed, or that is changing its key.
const MAX_SHARING_SUBJECTS: usize = 2;
const REMEDY: &str = "remove roots, duplicates and replaced certificates from it";

/// A chain would be too expensive to verify.
#[derive(Debug, thiserror::Error)]
pub(super) enum ChainError {
    #[error("the chain has {0} intermediates, at most {MAX_INTERMEDIATES} are supported; {REMEDY}")]
    TooLong(usize),
    #[error(
        "the chain has {0} intermediates that share a subject, at most {MAX_SHARING_SUBJECTS} are \
         supported; {REMEDY}"
    )]
    SharedSubjects(usize),
}

impl From<ChainError> for Error {
    fn from(error: ChainError) -> Self {
        CertificateError::Other(OtherError(Arc::new(error))).into()
    }
}

/// Checks the certificates that follow the first one of a chain against the limits.
pub(super) fn check_intermediates(intermediates: &[CertificateDer<'_>]) -> Result<(), ChainError> {
    if intermediates.len() > MAX_INTERMEDIATES {
        return Err(ChainError::TooLong(intermediates.len()));
    }

    // rustls exposes subjects only through a root store, so use one as a parser. It skips
    // unparsable certificates, which is harmless because no path can include them.
    let mut parsed = RootCertStore::empty();
    parsed.add_parsable_certificates(intermediates.iter().cloned());
    let subjects: Vec<_> = parsed.roots.iter().map(|root| &root.subject).collect();

    let is_shared = |subject| subjects.iter().filter(|other| *other == subject).count() > 1;
    let sharing = subjects
        .iter()
        .filter(|subject| is_shared(*subject))
        .count();
    if sharing > MAX_SHARING_SUBJECTS {
        return Err(ChainError::SharedSubjects(sharing));
    }
    Ok(())
}

/// One of rustls's verifiers, preceded by [`check_intermediates`].
#[derive(Debug)]
pub(super) struct Bounded<V: ?Sized>(pub(super) Arc<V>);

impl<V: ServerCertVerifier> ServerCertVerifier for Bounded<V> {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        check_intermediates(intermediates)?;
        self.0
            .verify_server_cert(leaf, intermediates, name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, leaf, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, leaf, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

impl ClientCertVerifier for Bounded<dyn ClientCertVerifier> {
    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        check_intermediates(intermediates)?;
        self.0.verify_client_cert(leaf, intermediates, now)
    }

    fn client_auth_mandatory(&self) -> bool {
        self.0.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, leaf, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, leaf, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
