//! The admin endpoint over TLS, which the `admin_tls` setting enables.

use super::http::{connect, get};
use super::{AdminServer, MAX_ADMIN_CONNECTIONS};
use crate::exit;
use fairlock_test_support::{Process, TempDir, certificates, eventually, fairlock, outcome};
use rustix::process::Signal;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_rustls::rustls;

/// The options for a certificate from [`certificate_dir`], which `ca.pem` has signed.
const CERTIFICATE: &str = "--tls-cert server.pem --tls-key server.key";

/// The time after which the admin endpoint closes a connection that has not finished its handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns a directory with the test certificates and the file `secret`.
fn certificate_dir() -> TempDir {
    let dir = TempDir::new("admin-tls");
    certificates::write_all(dir.path());
    dir.write("secret", "sesame");
    dir
}

/// Returns a server command that runs in `dir`, so that `options` can name its files.
fn server_command(dir: &TempDir, options: &str) -> Command {
    let mut command = fairlock(["--ephemeral", "--listen", "127.0.0.1:0"]);
    command.args(options.split_whitespace());
    command.current_dir(dir.path());
    command
}

fn start(dir: &TempDir, options: &str) -> AdminServer {
    let options = format!("{CERTIFICATE} --admin 127.0.0.1:0 --admin-tls {options}");
    AdminServer::from_process(Process::start(server_command(dir, &options)))
}

/// Returns a client that trusts the CA in the file `ca`, and has no certificate.
fn tls_client(dir: &TempDir, ca: &str) -> ClientConnection {
    let provider = rustls::crypto::aws_lc_rs::default_provider();

    let ca = CertificateDer::from_pem_file(dir.join(ca)).expect("a certificate");
    let mut roots = RootCertStore::empty();
    roots.add(ca).expect("a CA");

    let config = ClientConfig::builder_with_provider(provider.into())
        .with_safe_default_protocol_versions()
        .expect("a usable provider")
        .with_root_certificates(roots)
        .with_no_client_auth();
    let name = "localhost".try_into().expect("a name");
    ClientConnection::new(Arc::new(config), name).expect("a client")
}

/// Sends a GET request with a bearer token, and returns the status code.
fn https(client: ClientConnection, address: &str, path: &str, token: &str) -> io::Result<u16> {
    let mut stream = StreamOwned::new(client, connect(address));
    let headers = format!("Host: {address}\r\nAuthorization: Bearer {token}\r\nConnection: close");
    write!(stream, "GET {path} HTTP/1.1\r\n{headers}\r\n\r\n")?;

    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let status = response.split(' ').nth(1).expect("a status line");
    Ok(status.parse().expect("a status code"))
}

/// Requests `/healthz` as a client that trusts the CA in the file `ca`.
fn probe(dir: &TempDir, ca: &str, server: &AdminServer) -> io::Result<u16> {
    https(tls_client(dir, ca), &server.admin, "/healthz", "unused")
}

/// `--tls-client-ca` applies only to the lock port.
#[test]
fn needs_the_secret_but_no_client_certificate() {
    let dir = certificate_dir();
    let server = start(&dir, "--tls-client-ca ca.pem --admin-secret-file secret");
    let status = |path, token| https(tls_client(&dir, "ca.pem"), &server.admin, path, token);

    assert_eq!(status("/metrics", "sesame").unwrap(), 200);
    assert_eq!(status("/metrics", "wrong").unwrap(), 401);
    assert_eq!(status("/healthz", "wrong").unwrap(), 200);
}

#[test]
fn reload_replaces_the_certificate() {
    let dir = certificate_dir();
    let server = start(&dir, "");
    let is_trusted_by = |ca| probe(&dir, ca, &server).is_ok();
    assert!(is_trusted_by("ca.pem"));
    assert!(!is_trusted_by("other-ca.pem"));

    // Switch to a certificate that the other CA has signed.
    std::fs::rename(dir.join("stranger.pem"), dir.join("server.pem")).unwrap();
    std::fs::rename(dir.join("stranger.key"), dir.join("server.key")).unwrap();
    server.process.signal(Signal::HUP);

    eventually("the new certificate", || is_trusted_by("other-ca.pem"));
    assert!(!is_trusted_by("ca.pem"));
}

#[test]
fn requires_a_certificate() {
    let dir = certificate_dir();
    let refused = outcome(server_command(&dir, "--admin 127.0.0.1:0 --admin-tls"));

    assert_eq!(refused.code, exit::USAGE, "{refused:?}");
    for text in ["--admin-tls", "requires", "cert"] {
        assert!(refused.err.contains(text), "{refused:?}");
    }
}

#[test]
fn refuses_plain_http() {
    let dir = certificate_dir();
    let server = start(&dir, "");

    for path in ["/", "/metrics", "/healthz"] {
        let response = get(&server.admin, path);
        assert_eq!(response.status, 400);
        assert_eq!(response.text(), "this port requires TLS: use https://\n");
    }
}

#[test]
fn stalled_handshakes_block_neither_probes_nor_locks() {
    /// The connections that stall at each point. They exceed the port's limit by half.
    const FLOOD: usize = MAX_ADMIN_CONNECTIONS * 3 / 2;
    /// An arbitrary part of the ClientHello.
    const PARTIAL_BYTES: usize = 10;

    let dir = certificate_dir();
    let server = start(&dir, "");
    let mut hello = Vec::new();
    tls_client(&dir, "ca.pem").write_tls(&mut hello).unwrap();

    // Connections stall before, within and after the ClientHello.
    let mut stalled: Vec<TcpStream> = Vec::new();
    for length in [0, PARTIAL_BYTES, hello.len()] {
        let started = Instant::now();
        for _ in 0..FLOOD {
            let mut socket = connect(&server.admin);
            socket.write_all(&hello[..length]).unwrap();
            stalled.push(socket);
        }

        assert_eq!(probe(&dir, "ca.pem", &server).unwrap(), 200);

        let key = format!("key-{length}");
        let mut acquire = fairlock(["acquire", &key, "--servers", &server.address]);
        acquire.args(["--ca-file", &dir.file("ca.pem")]);
        assert_eq!(outcome(acquire).code, 0);

        // Blocked requests could succeed too, but only after a stalled handshake has timed out.
        let elapsed = started.elapsed();
        assert!(elapsed < HANDSHAKE_TIMEOUT, "{length} bytes: {elapsed:?}");
    }

    // Nothing evicts the last one, but the handshake timeout closes it before this read times out.
    let mut last = stalled.pop().unwrap();
    last.read_to_end(&mut Vec::new()).unwrap();
}

/// The node warns only if a public port takes a secret in plain text, although the node has a
/// certificate that it could use.
#[test]
fn warns_once_of_an_unencrypted_secret() {
    let dir = certificate_dir();
    let secret = "--admin-secret-file secret";

    for (options, expected) in [
        (format!("0.0.0.0:0 {secret} {CERTIFICATE}"), 1),
        (format!("0.0.0.0:0 {secret} {CERTIFICATE} --admin-tls"), 0),
        (format!("127.0.0.1:0 {secret} {CERTIFICATE}"), 0),
        (format!("0.0.0.0:0 --insecure {CERTIFICATE}"), 0),
        (format!("0.0.0.0:0 {secret}"), 0),
    ] {
        let mut node = Process::start(server_command(&dir, &format!("--admin {options}")));
        node.line_after("listening on ");
        node.signal(Signal::TERM);

        let log = node.wait().err;
        let warnings = log.matches("WARN the admin secret is not encrypted");
        assert_eq!(warnings.count(), expected, "{options}: {log}");
    }
}
