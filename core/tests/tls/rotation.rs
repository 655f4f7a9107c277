//! Replacing certificates at run time.

use crate::support::{Fixture, refused, start};
use fairlock::__internal::Block;
use fairlock::__internal::server::view;
use fairlock::{Client, Server};
use fairlock_test_support::certificates::{Authority, CertOptions, Expiry};
use fairlock_test_support::{TIMEOUT, eventually};
use std::fs;

/// Copies the certificate and key of `from` over those of `to`. Replaces each file atomically.
fn replace_identity(fixture: &Fixture, from: &str, to: &str) {
    for (from, to) in fixture.identity(from).iter().zip(fixture.identity(to)) {
        let sibling = to.with_extension("new");
        fs::copy(from, &sibling).unwrap();
        fs::rename(&sibling, to).unwrap();
    }
}

/// Returns whether the certificate that `server` now presents is signed by `ca`.
fn is_signed_by(fixture: &Fixture, server: &Server, ca: &str) -> bool {
    fixture.raw_client(server, ca).is_ok()
}

/// A held lock and a waiting request, which a reload must not disturb.
struct Bystander {
    _client: Client,
    lock: fairlock::Lock,
    waiting: std::sync::mpsc::Receiver<fairlock::Lock>,
}

impl Bystander {
    fn new(fixture: &Fixture, server: &Server) -> Bystander {
        let client = fixture.client(server);
        let lock = client.acquire("watched").block().unwrap();
        let (tx, waiting) = std::sync::mpsc::channel();
        let _cancel = client.acquire("watched").wait(TIMEOUT).submit(move |lock| {
            let _ = tx.send(lock.unwrap());
        });

        eventually("the waiter", || {
            client.waiters("watched", 1).block().unwrap().count == 1
        });
        // The client opens two connections. Both must exist before the certificate changes, because
        // it does not trust the new one.
        eventually("both connections", || {
            client.status().block().unwrap().connections == 2
        });

        Bystander {
            _client: client,
            lock,
            waiting,
        }
    }

    fn assert_undisturbed(self) {
        assert_eq!(self.lock.release().block(), Ok(true));
        let lock = self.waiting.recv_timeout(TIMEOUT).unwrap();
        assert_eq!(lock.release().block(), Ok(true));
    }
}

#[test]
fn reload_keeps_open_connections() {
    let fixture = Fixture::new();
    let server = fixture.server();
    let bystander = Bystander::new(&fixture, &server);
    // Unlike the bystander's client, this one cannot hide a closed connection by reconnecting.
    let mut raw = fixture.raw_client(&server, "ca.pem").unwrap();
    assert_eq!(raw.request("P"), "P");
    assert!(!is_signed_by(&fixture, &server, "other-ca.pem"));

    replace_identity(&fixture, "stranger", "server");
    server.reload();

    eventually("the new certificate", || {
        is_signed_by(&fixture, &server, "other-ca.pem")
    });
    assert!(!is_signed_by(&fixture, &server, "ca.pem"));
    assert_eq!(raw.request("P"), "P");
    bystander.assert_undisturbed();
}

#[test]
fn reports_certificate_expiry() {
    // The start of each year, in Unix time.
    const YEAR_2039: u64 = 2_177_452_800;
    const YEAR_2040: u64 = 2_208_988_800;
    const YEAR_4096: u64 = 67_090_118_400;

    let fixture = Fixture::new();
    let server = fixture.server();
    let expiry = || view(&server).certificate_expiry();
    assert_eq!(expiry(), Some(YEAR_4096)); // The default of `CertOptions`.

    let [certificate, key] = fixture.identity("server");
    let options = CertOptions {
        expiry: Expiry::Year(2040),
        ..CertOptions::default()
    };
    Authority::new("another").issue(options, &certificate, &key);
    server.reload();
    eventually("the new certificate", || expiry() == Some(YEAR_2040));

    // An intermediate that expires earlier limits the chain.
    let issuer = Authority::new("root").intermediate("issuer", 2039);
    issuer.issue(CertOptions::default(), &certificate, &key);
    server.reload();
    eventually("the intermediate", || expiry() == Some(YEAR_2039));
}

/// The server watches its files, so it needs no call to `reload`.
#[test]
fn reloads_changed_files() {
    let fixture = Fixture::new();
    let server = fixture.server();
    let bystander = Bystander::new(&fixture, &server);

    replace_identity(&fixture, "stranger", "server");
    eventually("the new certificate", || {
        is_signed_by(&fixture, &server, "other-ca.pem")
    });
    bystander.assert_undisturbed();
}

#[test]
fn invalid_files_keep_old_config() {
    let fixture = Fixture::new();
    let server = fixture.server();
    let [certificate, key] = fixture.identity("server");
    let good_certificate = fs::read(&certificate).unwrap();
    let good_key = fs::read(&key).unwrap();

    // A malformed, a missing and an expired certificate, one for another key, and a missing key.
    let faults: [&dyn Fn(); 5] = [
        &|| fs::write(&certificate, "no certificate").unwrap(),
        &|| fs::remove_file(&certificate).unwrap(),
        &|| replace_identity(&fixture, "expired", "server"),
        &|| {
            let [other, _] = fixture.identity("stranger");
            fs::copy(other, &certificate).unwrap();
        },
        &|| fs::remove_file(&key).unwrap(),
    ];

    // The certificate and its key are loaded together, so either file reports the errors of both.
    let is_valid = || {
        let files = view(&server).reload_status();
        let (_, first_file) = &files[0];
        first_file.error.is_none()
    };

    for inject_fault in faults {
        inject_fault();
        server.reload();
        eventually("the error", || !is_valid());
        assert!(
            is_signed_by(&fixture, &server, "ca.pem"),
            "the old one stays"
        );

        fs::write(&certificate, &good_certificate).unwrap();
        fs::write(&key, &good_key).unwrap();
        server.reload();
        eventually("the restored files", is_valid);
    }

    // The failures do not prevent a later rotation.
    replace_identity(&fixture, "stranger", "server");
    server.reload();
    eventually("the new certificate", || {
        is_signed_by(&fixture, &server, "other-ca.pem")
    });
}

#[test]
fn reloads_client_ca() {
    let fixture = Fixture::new();
    let clients = fixture.dir.join("clients.pem");
    fs::copy(fixture.dir.join("ca.pem"), &clients).unwrap();
    let server = start(fixture.server_builder("server").tls_client_ca(&clients)).unwrap();

    let options = |identity: &str| {
        let [certificate, key] = fixture.identity(identity);
        fixture
            .client_builder(&server)
            .cert_file(certificate)
            .key_file(key)
    };
    let connects = |identity: &str| {
        let client = options(identity).build().unwrap();
        client.connected().block().is_ok()
    };

    assert!(connects("client"));

    fs::copy(fixture.dir.join("other-ca.pem"), &clients).unwrap();
    server.reload();
    eventually("the new CA", || connects("stranger"));
    let error = refused(options("client")).to_string();
    assert!(error.contains("rejected the client certificate"), "{error}");
}

#[test]
fn client_reloads_on_reconnect() {
    let fixture = Fixture::new();
    let server = fixture.server();
    let address = server.address().to_string();
    let trusted = fixture.dir.join("trusted.pem");
    fs::copy(fixture.dir.join("ca.pem"), &trusted).unwrap();
    let client = Client::builder().servers(&address).ca_file(&trusted);
    let client = client.build().unwrap();
    client.connected().block().unwrap();

    // While its CA file is invalid, the client keeps the previous contents.
    server.stop_blocking().unwrap();
    fs::write(&trusted, "no certificate").unwrap();
    let restarted = start(fixture.server_builder("server").listen(&address)).unwrap();
    eventually("a connection", || client.inspect("k").block().is_ok());

    // Once the file has a new CA, the client trusts that without an explicit reload.
    restarted.stop_blocking().unwrap();
    fs::copy(fixture.dir.join("other-ca.pem"), &trusted).unwrap();
    let _other = start(fixture.server_builder("stranger").listen(&address)).unwrap();
    eventually("a connection", || client.inspect("k").block().is_ok());
}

#[cfg(unix)]
#[test]
fn hung_reload_does_not_block_client() {
    let fixture = Fixture::new();
    let server = fixture.server();
    let client = fixture.client(&server);
    client.connected().block().unwrap();

    // Opening a FIFO blocks like a hung file system.
    let ca = fixture.dir.join("ca.pem");
    std::fs::remove_file(&ca).unwrap();
    let created = std::process::Command::new("mkfifo").arg(ca).status();
    assert!(created.unwrap().success());

    // The reconnection starts a reload, which hangs. The client uses the previous contents.
    let address = server.address().to_string();
    server.kill().unwrap();
    let _server = start(fixture.server_builder("server").listen(address)).unwrap();
    eventually("a connection", || {
        // Cancel a call that hangs, so that the test fails instead of blocking.
        client
            .inspect("k")
            .block_interruptible(TIMEOUT, || false)
            .is_ok()
    });
}

#[cfg(target_os = "linux")]
#[test]
fn pipe_is_read_once_while_other_files_reload() {
    use std::io::Write;
    use std::os::fd::AsRawFd;

    // Returns the path of a pipe with `contents`, and the descriptor that keeps the path valid.
    let pipe = |contents: &[u8]| {
        let (reader, mut writer) = std::io::pipe().unwrap();
        writer.write_all(contents).unwrap();
        (format!("/dev/fd/{}", reader.as_raw_fd()), reader)
    };

    // The server's key and secret are pipes, which a second read would find empty.
    let fixture = Fixture::new();
    let [certificate, key] = fixture.identity("server");
    let (key, _key_pipe) = pipe(&fs::read(key).unwrap());
    let (secret, _secret_pipe) = pipe(b"sesame");
    let trusted = fixture.dir.join("other-ca.pem");
    let builder = fixture.server_builder("server").tls(certificate, key);
    let server = start(builder.tls_client_ca(&trusted).secret_file(&secret)).unwrap();

    // The reload of the client CA succeeds. The clients get the secret from the same path, because
    // the process remembers the contents of each pipe.
    fs::copy(fixture.dir.join("ca.pem"), trusted).unwrap();
    server.reload();
    let [certificate, key] = fixture.identity("client");
    eventually("the new CA", || {
        let options = fixture.client_builder(&server).secret_file(&secret);
        let client = options.cert_file(&certificate).key_file(&key).build();
        client.unwrap().connected().block().is_ok()
    });
}
