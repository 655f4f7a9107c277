//! The limits on certificate chains (Limits 9).
//!
//! A chain may have four intermediates, of which two may share a subject with another.

use crate::support::{Fixture, refused, start};
use fairlock::__internal::Block;
use fairlock::Client;
use fairlock::server::ClientAuth;
use fairlock_test_support::certificates::{Authority, CertOptions};
use std::io::{Read, Write};

/// The intermediates never expire in practice.
const EXPIRY_YEAR: i32 = 4096;

/// The subjects of intermediates, and the error that they cause.
const EXCESSIVE: [(&[&str], &str); 3] = [
    (
        &["a", "b", "c", "d", "e"],
        "5 intermediates, at most 4 are supported; remove roots",
    ),
    (
        &["a", "a", "b", "a"],
        "3 intermediates that share a subject, at most 2 are supported; remove roots",
    ),
    (&["a", "a", "b", "b"], "4 intermediates that share"),
];

/// Creates a fixture with a new root CA. The root signs the identity `server` directly, and the
/// identity `chain` through one intermediate for each of `subjects`.
fn with_chain(subjects: &[&str]) -> Fixture {
    let fixture = Fixture::new();
    let issue = |authority: &Authority, name| {
        let [certificate, key] = fixture.identity(name);
        authority.issue(CertOptions::default(), &certificate, &key);
    };

    let mut authority = Authority::new("root");
    authority.write(&fixture.dir.join("ca.pem"));
    issue(&authority, "server");
    for subject in subjects {
        authority = authority.intermediate(subject, EXPIRY_YEAR);
    }
    issue(&authority, "chain");
    fixture
}

#[test]
fn accepts_a_chain_at_the_limits() {
    let fixture = with_chain(&["a", "a", "b", "c"]);
    let builder = fixture.server_builder("chain");
    let server = start(builder.tls_client_ca(fixture.dir.join("ca.pem"))).unwrap();

    let [certificate, key] = fixture.identity("chain");
    let builder = fixture.client_builder(&server);
    let builder = builder.cert_file(certificate).key_file(key);
    let client = builder.build().unwrap();

    client.connected().block().expect("both chains are valid");
}

#[test]
fn client_rejects_an_excessive_chain() {
    for (subjects, expected) in EXCESSIVE {
        let fixture = with_chain(subjects);
        let client = Client::builder().servers(fixture.foreign_server("chain"));
        let error = refused(client.ca_file(fixture.dir.join("ca.pem")));

        let expected = format!("invalid server certificate: the chain has {expected}");
        assert!(error.to_string().contains(&expected), "{error}");
    }
}

#[test]
fn server_rejects_an_excessive_chain() {
    for (subjects, _) in EXCESSIVE {
        let fixture = with_chain(subjects);
        for auth in [ClientAuth::Optional, ClientAuth::Required] {
            let builder = fixture.server_builder("server").tls_client_auth(auth);
            let server = start(builder.tls_client_ca(fixture.dir.join("ca.pem"))).unwrap();
            let mut stream = fixture.dial(&server, "ca.pem", Some("chain")).unwrap();

            // In TLS 1.3, the client finishes its handshake before the server has verified it. So
            // the alert may arrive only when the client reads.
            let error = match stream.write_all(b"P\n") {
                Ok(()) => stream.read(&mut [0]).unwrap_err(),
                Err(error) => error,
            };
            assert!(error.to_string().contains("CertificateUnknown"), "{error}");
        }
    }
}

#[test]
fn own_excessive_chain_fails_at_startup() {
    for (subjects, expected) in EXCESSIVE {
        let fixture = with_chain(subjects);
        let [certificate, key] = fixture.identity("chain");
        // The server only supplies an address. The client fails before it connects.
        let builder = fixture.client_builder(&fixture.server());
        let builder = builder.cert_file(certificate).key_file(key);

        let client_error = builder.build().unwrap_err();
        let server_error = start(fixture.server_builder("chain")).unwrap_err();
        for error in [client_error.to_string(), server_error.to_string()] {
            let expected = format!("chain.pem: the chain has {expected}");
            assert!(error.contains(&expected), "{error}");
        }
    }
}
