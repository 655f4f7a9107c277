//! Which certificate files, key files and TLS settings are accepted, and the errors for the others.

use crate::support::{Fixture, refused, start};
use fairlock::__internal::Block;
use fairlock::server::{ClientAuth, Settings};
use fairlock::{Client, ClientBuilder, ErrorKind, Server, ServerBuilder, ServerError};
use fairlock_test_support::certificates::{Authority, CertOptions, ExtendedKeyUsagePurpose};
use std::fs;
use std::path::{Path, PathBuf};

/// The contents of a [`ServerError::TlsFile`].
struct FileError {
    path: PathBuf,
    problem: String,
}

/// Returns the error of a server that fails to start because of a file.
#[track_caller]
fn startup_error(server: ServerBuilder) -> FileError {
    match start(server) {
        Err(ServerError::TlsFile { path, problem }) => FileError { path, problem },
        other => panic!("{other:?}"),
    }
}

fn server_with_identity(certificate: &Path, key: &Path) -> ServerBuilder {
    Server::builder()
        .listen("127.0.0.1:0")
        .tls(certificate, key)
}

#[test]
fn server_rejects_invalid_identity() {
    let fixture = Fixture::new();
    let [certificate, key] = fixture.identity("server");
    let broken = fixture.dir.join("broken.pem");
    // Checks that startup fails with an error about `file`.
    let check = |certificate: &Path, key: &Path, file: &Path, expected: &str| {
        let FileError { path, problem } = startup_error(server_with_identity(certificate, key));
        assert_eq!(path, file, "{problem}");
        assert!(problem.contains(expected), "{problem}");
    };

    // Files that are missing, or that cannot be parsed.
    check(&broken, &key, &broken, "No such file");
    fs::write(&broken, "hello").unwrap();
    check(&broken, &key, &broken, "no certificate found");
    check(&certificate, &broken, &broken, "no private key found");

    let whole = fs::read_to_string(&certificate).unwrap();
    fs::write(&broken, &whole[..whole.len() / 2]).unwrap();
    check(&broken, &key, &broken, "malformed PEM file");

    let garbage = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    fs::write(&broken, garbage).unwrap();
    check(&broken, &key, &broken, "malformed certificate");

    let encrypted =
        "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n";
    fs::write(&broken, encrypted).unwrap();
    check(&certificate, &broken, &broken, "private key is encrypted");

    let garbage = "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n";
    fs::write(&broken, garbage).unwrap();
    check(&certificate, &broken, &broken, "invalid private key");

    // Files that are well-formed, but unsuitable.
    let [_, other_key] = fixture.identity("stranger");
    check(
        &certificate,
        &other_key,
        &other_key,
        "private key does not match the certificate in",
    );

    let [expired, expired_key] = fixture.identity("expired");
    check(&expired, &expired_key, &expired, "certificate: expired ");

    let ca = fixture.dir.join("ca.pem");
    check(&ca, &key, &ca, "found a CA certificate");

    let [client, client_key] = fixture.identity("client");
    check(&client, &client_key, &client, "wrong extended key usage");
}

#[test]
fn server_rejects_missing_ca_files() {
    let fixture = Fixture::new();
    let missing = fixture.dir.join("missing.pem");

    // The CA for clients.
    let builder = fixture.server_builder("server").tls_client_ca(&missing);
    assert_eq!(startup_error(builder).path, missing);

    // The CA for peers, which is checked even on a node without peers.
    let mut settings = Settings::default();
    settings.listen = Some("127.0.0.1:0".into());
    settings.tls_ca = Some(missing.clone());
    let [certificate, key] = fixture.identity("server");
    let builder = Server::builder().settings(settings).tls(certificate, key);
    assert_eq!(startup_error(builder).path, missing);
}

#[test]
fn accepts_unrelated_certificate_after_the_leaf() {
    let fixture = Fixture::new();
    let [certificate, _] = fixture.identity("server");
    let unrelated = fixture.dir.join("unrelated.pem");
    Authority::new("unrelated").write(&unrelated);

    let mut chain = fs::read(&certificate).unwrap();
    chain.extend(fs::read(&unrelated).unwrap());
    fs::write(&certificate, chain).unwrap();

    let server = start(fixture.server_builder("server")).unwrap();
    fixture.client(&server).connected().block().unwrap();
}

#[test]
fn rejects_incomplete_settings() {
    let invalid_setting = |change: &dyn Fn(&mut Settings)| {
        let mut settings = Settings::default();
        change(&mut settings);
        settings.check().unwrap_err().name
    };

    // A certificate and its key need each other, and a CA needs both.
    assert_eq!(
        invalid_setting(&|s| s.tls_cert = Some("x".into())),
        "tls_cert"
    );
    assert_eq!(
        invalid_setting(&|s| s.tls_key = Some("x".into())),
        "tls_key"
    );
    assert_eq!(
        invalid_setting(&|s| s.tls_client_ca = Some("x".into())),
        "tls_client_ca"
    );
    assert_eq!(invalid_setting(&|s| s.tls_ca = Some("x".into())), "tls_ca");

    // Verifying clients needs a certificate, a key and a CA for clients.
    for auth in [ClientAuth::Optional, ClientAuth::Required] {
        assert_eq!(
            invalid_setting(&|s| s.tls_client_auth = Some(auth)),
            "tls_client_auth"
        );
        let without_ca = invalid_setting(&|s| {
            s.tls_cert = Some("x".into());
            s.tls_key = Some("x".into());
            s.tls_client_auth = Some(auth);
        });
        assert_eq!(without_ca, "tls_client_auth");
    }
}

/// A public address needs authentication, which an optional certificate does not provide.
#[test]
fn required_client_certs_allow_public_listen() {
    let check = |auth| {
        let mut settings = Settings::default();
        settings.listen = Some("0.0.0.0:0".into());
        settings.tls_cert = Some("x".into());
        settings.tls_key = Some("x".into());
        settings.tls_client_ca = Some("x".into());
        settings.tls_client_auth = auth;
        settings.check().map_err(|error| error.name)
    };

    // With a CA for clients, certificates are required by default.
    assert_eq!(check(None), Ok(()));
    assert_eq!(check(Some(ClientAuth::Required)), Ok(()));
    assert_eq!(check(Some(ClientAuth::Optional)), Err("listen".into()));
    assert_eq!(check(Some(ClientAuth::Off)), Err("listen".into()));
}

#[test]
fn client_rejects_invalid_files() {
    let fixture = Fixture::new();
    let file = |name: &str| fixture.dir.join(name);
    let assert_invalid = |builder: ClientBuilder, expected: &[&str]| {
        let error = builder.build().unwrap_err();
        assert_eq!(error.kind(), &ErrorKind::InvalidArgument);
        for expected in expected {
            assert!(error.to_string().contains(expected), "{error}");
        }
    };

    // A CA file that is missing, or has no certificate.
    let base = || Client::builder().servers("localhost:1");
    assert_invalid(base().ca_file(file("no.pem")), &["no.pem", "No such file"]);
    assert_invalid(
        base().ca_file(file("client.key")),
        &["client.key", "no certificate"],
    );

    // Half of an identity.
    let ca = || base().ca_file(file("ca.pem"));
    assert_invalid(
        ca().cert_file(file("client.pem")),
        &["cert_file", "key_file"],
    );
    assert_invalid(
        ca().key_file(file("client.key")),
        &["key_file", "cert_file"],
    );

    // An identity that is complete, but invalid.
    let mixed = ca()
        .cert_file(file("client.pem"))
        .key_file(file("server.key"));
    assert_invalid(mixed, &["server.key", "does not match", "client.pem"]);
    let expired = ca()
        .cert_file(file("expired.pem"))
        .key_file(file("expired.key"));
    assert_invalid(expired, &["expired.pem", "certificate: expired "]);

    // A malformed option, and two that conflict.
    assert_invalid(ca().server_name("not a name"), &["server_name"]);
    assert_invalid(ca().tls(false), &["ca_file", "tls"]);
}

#[test]
fn server_only_certificate_is_no_client_identity() {
    let fixture = Fixture::new();
    let ca = Authority::new("ca of servers");
    let ca_file = fixture.dir.join("servers-ca.pem");
    ca.write(&ca_file);

    let [pem, key] = fixture.identity("server-only");
    let options = CertOptions {
        purposes: vec![ExtendedKeyUsagePurpose::ServerAuth],
        ..CertOptions::default()
    };
    ca.issue(options, &pem, &key);

    // The server trusts the issuer, so the certificate's purpose is the only reason to reject it.
    let builder = fixture.server_builder("server").tls_client_ca(&ca_file);
    let server = start(builder).unwrap();
    let client = fixture
        .client_builder(&server)
        .cert_file(&pem)
        .key_file(&key);
    let error = refused(client).to_string();
    assert!(error.contains("rejected the client certificate"), "{error}");
}

#[test]
fn version_1_certificate_is_accepted_in_ca_file_but_not_as_identity() {
    /// A self-signed certificate in X.509 version 1, which has no extensions.
    const VERSION_1: &str = "\
-----BEGIN CERTIFICATE-----
MIIBFzCBvwIUYe8bSxuoVrj2bPGQm9LX1P7SW4swCgYIKoZIzj0EAwIwDjEMMAoG
A1UEAwwDb2xkMCAXDTI3MDEwMzE3NTMyM1oYDzIxMjYxMjEwMTc1MzIzWjAOMQww
CgYDVQQDDANvbGQwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNCAASEo1VwKp/yahHN
B2FTuburHGYLUC29MuwwDhr+TJkvmggBs+dqoF5+Hvw5zzs+aoK5AXWqHc2rblJg
3x3G0GoTMAoGCCqGSM49BAMCA0cAMEQCIBgsZ1SYtTpcPLDLK0v3u0CinvdE5HNf
0XBjwPAbN20sAiAI3zQGt+N//qI1rnn/kOMddx9aR5WPla+KjhevP64w6Q==
-----END CERTIFICATE-----
";

    let fixture = Fixture::new();
    let ca = fs::read_to_string(fixture.dir.join("ca.pem")).unwrap();
    fixture.dir.write("ca.pem", &(ca + VERSION_1));
    let server = fixture.server();
    fixture.client(&server).connected().block().unwrap();

    let [certificate, key] = fixture.identity("server");
    fs::write(&certificate, VERSION_1).unwrap();
    let FileError { problem, .. } = startup_error(server_with_identity(&certificate, &key));
    assert!(problem.contains("version 3"), "{problem}");
}
