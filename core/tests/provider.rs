//! The choice of the rustls crypto provider. A process can install only one, so this test has its
//! own executable. `tests/run provider` also runs it without the `aws-lc-rs` feature.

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
    let expected = match cfg!(feature = "aws-lc-rs") {
        true => "missing.pem",
        false => "call `CryptoProvider::install_default` first, or enable fairlock's `aws-lc-rs`",
    };
    let error = build_error();
    assert!(error.contains(expected), "{error}");

    // An installed provider takes precedence, as the error about this one shows.
    let unusable = CryptoProvider {
        cipher_suites: Vec::new(),
        ..rustls::crypto::aws_lc_rs::default_provider()
    };
    unusable.install_default().expect("fairlock installs none");
    let error = build_error();
    assert!(error.contains("does not support TLS 1.3"), "{error}");
}
