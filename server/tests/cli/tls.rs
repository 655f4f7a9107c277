//! TLS options, their errors and warnings, and certificate reloading.

use crate::exit;
use crate::support::Server;
use fairlock_test_support::{Process, TempDir, certificates, eventually, fairlock, outcome};
use rustix::process::Signal;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{HandshakeKind, NamedGroup, ServerConfig, ServerConnection};
use std::net::TcpListener;
use std::time::Duration;
use tokio_rustls::rustls;

/// Returns a directory with the files that [`certificates::write_all`] describes.
fn certificate_dir(name: &str) -> TempDir {
    let dir = TempDir::new(name);
    certificates::write_all(dir.path());
    dir
}

/// Starts a server with the certificate `server.pem` in `dir`.
fn start(dir: &TempDir, extra_args: &[&str]) -> Server {
    let certificate = dir.file("server.pem");
    let key = dir.file("server.key");
    let mut arguments = vec!["--tls-cert", &certificate, "--tls-key", &key];
    arguments.extend(extra_args);
    Server::start_with(&arguments, &[])
}

#[test]
fn client_negotiates_post_quantum_group_without_a_second_hello() {
    let dir = certificate_dir("tls-group");
    let certificate = CertificateDer::from_pem_file(dir.join("server.pem")).unwrap();
    let key = PrivateKeyDer::from_pem_file(dir.join("server.key")).unwrap();

    // A node has this provider too, but does not report what it has negotiated.
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    let config = ServerConfig::builder_with_provider(provider.into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key)
        .unwrap();

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let servers = format!("--servers={}", listener.local_addr().unwrap());
    let ca = format!("--ca-file={}", dir.file("ca.pem"));
    let _client = Process::start(fairlock(["inspect", "k", &servers, &ca]));

    let (mut socket, _) = listener.accept().unwrap();
    let mut connection = ServerConnection::new(config.into()).unwrap();
    connection.complete_io(&mut socket).unwrap();

    let group = connection.negotiated_key_exchange_group().unwrap();
    assert_eq!(group.name(), NamedGroup::X25519MLKEM768);
    assert_eq!(connection.handshake_kind(), Some(HandshakeKind::Full));
}

#[test]
fn exposed_node_warns_of_missing_protection() {
    let dir = certificate_dir("tls-exposed");
    dir.write("secret", "open sesame");
    let tls = "--tls-cert server.pem --tls-key server.key";

    // The listen address and other options, and the protection that the one warning must name.
    for (options, missing) in [
        ("127.0.0.1:0", None),
        ("0.0.0.0:0 --insecure", Some("TLS or authentication")),
        ("0.0.0.0:0 --secret-file secret", Some("TLS")),
        (
            &format!("0.0.0.0:0 {tls} --insecure"),
            Some("authentication"),
        ),
        (&format!("0.0.0.0:0 {tls} --secret-file secret"), None),
        (&format!("0.0.0.0:0 {tls} --tls-client-ca ca.pem"), None),
    ] {
        let mut command = fairlock(["--ephemeral", "--listen"]);
        command.args(options.split(' ')).current_dir(dir.path());
        let mut node = Process::start(command);
        node.line_after("listening on ");
        node.signal(Signal::TERM);

        let log = node.wait().err;
        let warnings = log.split("beyond loopback without ").skip(1);
        let reported = Vec::from_iter(warnings.filter_map(|text| text.split(',').next()));
        assert_eq!(reported, missing.as_slice(), "{options}: {log}");
    }
}

#[test]
fn pem_files_may_have_byte_order_marks() {
    let dir = certificate_dir("tls-marks");
    let marked = |name| {
        format!(
            "\u{feff}{}",
            std::fs::read_to_string(dir.join(name)).unwrap()
        )
    };
    for name in ["server.pem", "server.key"] {
        dir.write(name, &marked(name));
    }
    let server = start(&dir, &[]);

    // The server's CA comes second in this bundle, so its mark is in the middle of the file.
    let bundle = dir.write("bundle.pem", &(marked("elsewhere.pem") + &marked("ca.pem")));
    let status = server.run(&["status", "--ca-file", &bundle]);
    assert_eq!(status.code, 0, "{status:?}");
}

#[test]
fn status_reports_a_node_that_fails_tls() {
    let dir = certificate_dir("tls-status");
    let healthy = start(&dir, &[]);
    let ca = dir.file("ca.pem");

    // This certificate is signed by the same CA, but for another host name.
    let certificate = dir.file("elsewhere.pem");
    let key = dir.file("elsewhere.key");
    let misnamed = Server::start_with(&["--tls-cert", &certificate, "--tls-key", &key], &[]);

    for (node, reason) in [
        (misnamed, "connect by a name in the certificate"),
        (Server::start(), "does not use TLS"),
    ] {
        let servers = format!("--servers={},{}", healthy.address, node.address);
        let status = outcome(fairlock(["status", &servers, "--ca-file", &ca]));
        assert_eq!(status.code, exit::FAILED, "{status:?}");
        assert!(status.err.contains(reason), "{status:?}");
        assert!(status.out.contains(" error "), "{status:?}");
    }
}

/// The server has answered, so advice to check that it is running would mislead.
#[test]
fn tls_error_has_no_connectivity_hint() {
    let dir = certificate_dir("tls-advice");
    let server = start(&dir, &[]);
    let other = dir.file("other-ca.pem");

    let refused = server.run(&["locks", "--ca-file", &other]);
    assert_eq!(refused.code, exit::UNREACHABLE, "{refused:?}");
    assert!(refused.err.contains("certificate"), "{refused:?}");
    let hint = "check that the server is running";
    assert!(!refused.err.contains(hint), "{refused:?}");
}

#[test]
fn outdated_ca_file_is_explained() {
    let dir = certificate_dir("tls-outdated");
    let server = start(&dir, &[]);
    // This CA has the name of the one that signed the server's certificate, but another key.
    certificates::Authority::new("test ca").write(&dir.join("old-ca.pem"));

    let refused = server.run(&["status", "--ca-file", &dir.file("old-ca.pem")]);
    let expected = "bad signature; the CA file may be outdated";
    assert!(refused.err.contains(expected), "{refused:?}");
}

#[test]
fn client_certificate_of_outdated_ca_is_explained() {
    let dir = certificate_dir("tls-outdated-client");
    let ca = dir.file("ca.pem");
    let server = start(&dir, &["--tls-client-ca", &ca]);

    // This CA has the name of the one that the server trusts, but another key.
    let old_ca = certificates::Authority::new("test ca");
    let options = certificates::CertOptions::default();
    old_ca.issue(options, &dir.join("old.pem"), &dir.join("old.key"));

    let mut command = server.fairlock(["status", "--ca-file", &ca]);
    command.args(["--cert-file", &dir.file("old.pem")]);
    command.args(["--key-file", &dir.file("old.key")]);
    let refused = outcome(command);
    let expected = "rejected the client certificate: bad signature; the certificate or the \
                    server's CA file may be outdated";
    assert!(refused.err.contains(expected), "{refused:?}");
}

#[test]
fn client_uses_tls_flags_and_env_and_explains_failures() {
    let dir = certificate_dir("tls-commands");
    let ca = dir.file("ca.pem");
    let certificate = dir.file("client.pem");
    let key = dir.file("client.key");
    let server = start(&dir, &["--tls-client-ca", &ca]);

    // The files can be given as flags.
    let arguments = [
        "--ca-file",
        &ca,
        "--cert-file",
        &certificate,
        "--key-file",
        &key,
    ];
    let mut run = vec!["run"];
    run.extend(arguments);
    run.extend(["k", "--", "echo", "held"]);
    let held = server.run(&run);
    assert_eq!((held.code, held.out.as_str()), (0, "held\n"), "{held:?}");

    let mut bench = vec!["bench", "--seconds", "0.2", "--connections", "2", "--json"];
    bench.extend(arguments);
    assert_eq!(server.run(&bench).code, 0);

    // They can also come from the environment.
    let mut status = server.fairlock(["status"]);
    status.env("FAIRLOCK_CA_FILE", &ca);
    status.env("FAIRLOCK_CERT_FILE", &certificate);
    status.env("FAIRLOCK_KEY_FILE", &key);
    let status = outcome(status);
    assert_eq!(status.code, 0, "{status:?}");

    // No client certificate, no TLS at all, and a missing CA file.
    let without = server.run(&["status", "--ca-file", &ca]);
    assert_eq!(without.code, exit::UNREACHABLE, "{without:?}");
    assert!(
        without.err.contains("requires a client certificate"),
        "{without:?}"
    );

    let plain = server.run(&["status"]);
    assert_eq!(plain.code, exit::REFUSED, "{plain:?}");
    assert!(plain.err.contains("this port requires TLS"), "{plain:?}");

    let wrong = server.run(&["status", "--ca-file", "/no/such.pem"]);
    assert_eq!(wrong.code, exit::USAGE, "{wrong:?}");
    assert!(wrong.err.contains("/no/such.pem"), "{wrong:?}");
}

#[test]
fn sighup_reloads_certificates() {
    let dir = certificate_dir("tls-sighup");
    let server = start(&dir, &[]);
    let status = |ca: &str| server.run(&["status", "--ca-file", &dir.file(ca)]).code;
    assert_eq!(status("ca.pem"), 0);

    // The new certificate is signed by another CA, which shows when the server uses it.
    std::fs::copy(dir.file("stranger.pem"), dir.file("server.pem")).expect("copy file");
    std::fs::copy(dir.file("stranger.key"), dir.file("server.key")).expect("copy file");
    server.signal(Signal::HUP);
    eventually("the new certificate is used", || {
        status("other-ca.pem") == 0
    });
    let mut process = server.process();
    process.wait_for_stderr("reloaded file setting=tls_cert");

    // An invalid file is reported, and does not stop the server.
    dir.write("server.pem", "nonsense");
    process.signal(Signal::HUP);
    let line = process.wait_for_stderr("reload failed");
    assert!(line.contains("server.pem: no certificate found"), "{line}");
    assert!(line.contains("keeping the previous contents"), "{line}");

    // The periodic check would have found these changes too, but only SIGHUP makes the server log
    // a file whose status is unchanged.
    process.signal(Signal::HUP);
    process.wait_for_stderr("keeping the previous contents setting=tls_cert");

    process.signal(Signal::TERM);
    assert_eq!(process.wait().code, 0);
}

/// There is nothing to reload, but the signal's default action would kill the server.
#[test]
fn sighup_without_tls_is_harmless() {
    let server = Server::start();
    server.signal(Signal::HUP);
    assert_eq!(server.run(&["status"]).code, 0);
}

#[test]
fn url_scheme_selects_tls() {
    let dir = certificate_dir("tls-url");
    let server = start(&dir, &[]);
    let url = format!("fairlocks://{}", server.address);

    for command in ["status", "locks"] {
        let trusted = server.run(&[command, "--servers", &url, "--ca-file", &dir.file("ca.pem")]);
        assert_eq!(trusted.code, 0, "{trusted:?}");

        // Without the CA file, the scheme still selects TLS, so the certificate is rejected.
        let untrusted = server.run(&[command, "--servers", &url]);
        assert!(untrusted.err.contains("certificate"), "{untrusted:?}");
    }
}

#[test]
fn warns_before_the_certificate_expires() {
    let dir = TempDir::new("expiring");
    let options = certificates::CertOptions {
        // An hour and a half is within the server's `EXPIRY_NOTICE` of a week. The warning rounds
        // it down.
        expiry: certificates::Expiry::After(Duration::from_secs(90 * 60)),
        ..Default::default()
    };
    let certificate = dir.file("server.pem");
    let key = dir.file("server.key");
    certificates::Authority::new("ca").issue(options, certificate.as_ref(), key.as_ref());

    let mut server = start(&dir, &[]).process();
    let line = server.wait_for_stderr("TLS certificate expires soon");
    assert!(line.contains(" WARN "), "{line}");
    let fields = Vec::from_iter(line.split_whitespace());
    assert!(fields.contains(&"hours_left=1"), "{line}");
}
