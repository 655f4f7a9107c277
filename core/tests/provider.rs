//! The choice of the rustls crypto provider. A process can install only one, so this test has its
//! own executable. `tests/run provider` also runs it without the `ring` feature.

use fairlock::{Client, ErrorKind};
use rustls::crypto::CryptoProvider;

fn build_error() -> String {
    let builder = Client::builder().ca_file("missing.pem");
    let error = builder.build().expect_err("the CA file is missing");
    assert_eq!(*error.kind(), ErrorKind::InvalidArgument);
    error.to_string()
}

#[test]
fn application_chooses_the_provider() {
    // With a fallback provider, the build gets as far as reading the CA file.
    let expected = match cfg!(feature = "ring") {
        true => "missing.pem",
        false => "call `CryptoProvider::install_default` first, or enable fairlock's `ring`",
    };
    let error = build_error();
    assert!(error.contains(expected), "{error}");

    // An installed provider takes precedence, as the error about this one shows.
    #[allow(deprecated, reason = "ring has no post-quantum key exchange")]
    let unusable = CryptoProvider {
        cipher_suites: Vec::new(),
        ..rustls::crypto::ring::default_provider()
    };
    unusable.install_default().expect("fairlock installs none");
    let error = build_error();
    assert!(error.contains("does not support TLS 1.3"), "{error}");
}
