//! TLS between the nodes of a cluster.

use crate::support::Fixture;
use fairlock::__internal::Block;
use fairlock::__internal::server::view;
use fairlock::server::{Secret, Settings};
use fairlock::{Client, Role, Server};
use fairlock_test_support::certificates::{Authority, CertOptions};
use fairlock_test_support::{TIMEOUT, eventually};
use std::fs;
use std::sync::mpsc;
use std::time::Duration;

/// A short `discovery_timeout`, for a node that must start without its peer.
const DISCOVERY: Duration = Duration::from_millis(500);
/// Longer than the default, because the timeout of a dial follows from it, and a TLS handshake is
/// slow in a dev build.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(4);
/// Has the 16 bytes that are the minimum for a peer secret with TLS.
const CLUSTER_SECRET: &str = "sixteen-byte-key";

fn addresses() -> [String; 2] {
    [(); 2].map(|()| Server::free_address().unwrap().to_string())
}

/// Starts the node at index `own` with a short discovery.
fn node(fixture: &Fixture, addresses: &[String; 2], own: usize, identity: &str) -> Server {
    let mut settings = Settings::default();
    settings.discovery_timeout = DISCOVERY;
    node_with(settings, fixture, addresses, own, identity)
}

/// Starts the node at index `own`. It verifies both its clients and its peer with `ca.pem`, unless
/// `settings` has a `tls_ca` for the peer.
fn node_with(
    mut settings: Settings,
    fixture: &Fixture,
    addresses: &[String; 2],
    own: usize,
    identity: &str,
) -> Server {
    settings.peers = Some(addresses.join(","));
    settings.node = Some(addresses[own].clone());
    settings.ephemeral = settings.data_dir.is_none();
    settings.cluster_secret = Some(Secret::new(CLUSTER_SECRET));
    settings.failure_timeout = FAILURE_TIMEOUT;

    let [certificate, key] = fixture.identity(identity);
    Server::builder()
        .settings(settings)
        .tls(certificate, key)
        .tls_client_ca(fixture.dir.join("ca.pem"))
        .start_blocking()
        .unwrap()
}

/// Creates a client with a valid certificate, which trusts the authority in the file `ca`.
fn new_client(fixture: &Fixture, address: &str, ca: &str) -> Client {
    let [certificate, key] = fixture.identity("client");
    let client = Client::builder()
        .servers(address)
        .connect_timeout(TIMEOUT)
        .retry_for(TIMEOUT)
        .ca_file(fixture.dir.join(ca))
        .cert_file(certificate)
        .key_file(key);
    client.build().unwrap()
}

/// Returns the error of each file that the node has failed to reload.
fn reload_errors(node: &Server) -> Vec<String> {
    let files = view(node).reload_status().into_iter();
    files.filter_map(|(_, file)| file.error).collect()
}

#[test]
fn standby_has_the_lock_after_the_active_node_stops() {
    let fixture = Fixture::new();
    let addresses = addresses();
    let first = node_with(Settings::default(), &fixture, &addresses, 0, "server");
    let second = node_with(Settings::default(), &fixture, &addresses, 1, "server");

    // The first node grants a lock, and replicates it to the second.
    let client = new_client(&fixture, &addresses.join(","), "ca.pem");
    let lock = client.acquire("k").block().unwrap();
    let direct = new_client(&fixture, &addresses[0], "ca.pem");
    eventually("a synced standby", || {
        let status = direct.status().block().unwrap();
        status.standbys == [addresses[1].clone()]
    });

    // The second node takes over, and has the lock.
    first.stop_blocking().unwrap();
    eventually(
        "the takeover",
        || matches!(client.status().block(), Ok(status) if status.role == Role::Active),
    );
    assert_eq!(lock.release().block(), Ok(true));
    second.stop_blocking().unwrap();
}

#[test]
fn handoff_moves_the_holder_and_the_waiter() {
    let fixture = Fixture::new();
    let addresses = addresses();
    let _first = node_with(Settings::default(), &fixture, &addresses, 0, "server");
    let _second = node_with(Settings::default(), &fixture, &addresses, 1, "server");

    // The clients know only the first node, so they must verify the node to which it redirects.
    let holder = new_client(&fixture, &addresses[0], "ca.pem");
    let waiter = new_client(&fixture, &addresses[0], "ca.pem");
    let lock = holder.acquire("k").block().unwrap();
    let (sender, granted) = mpsc::channel();
    let acquire = waiter.acquire("k");
    acquire.submit(move |result| drop(sender.send(result)));
    eventually("the waiter", || {
        holder.waiters("k", 1).block().unwrap().count == 1
    });
    eventually("a synced standby", || {
        holder.status().block().unwrap().standbys == [addresses[1].clone()]
    });

    // The nodes swap their roles, so replication now runs in the other direction.
    holder.handoff(&addresses[1]).block().unwrap();
    let direct = new_client(&fixture, &addresses[1], "ca.pem");
    eventually("the first node to be a synced standby", || {
        direct.status().block().unwrap().standbys == [addresses[0].clone()]
    });

    // The second node has the lock, and passes it to the waiter.
    assert_eq!(lock.release().block(), Ok(true));
    let next = granted.recv_timeout(TIMEOUT).unwrap().unwrap();
    assert!(next.token() > lock.token());
}

#[test]
fn untrusted_peer_does_not_serve() {
    let fixture = Fixture::new();
    let addresses = addresses();
    let until_serving_alone = |client: &Client| {
        eventually("an active node without standbys", || {
            matches!(client.status().block(), Ok(status)
                if status.role == Role::Active && status.standbys.is_empty())
        });
    };

    let first = node(&fixture, &addresses, 0, "server");
    let first_client = new_client(&fixture, &addresses[0], "ca.pem");
    until_serving_alone(&first_client);

    // The second node has a certificate from another CA. It grants nothing even after the time for
    // an election, which is a failure timeout and a discovery. Two more discoveries are a margin.
    let _second = node(&fixture, &addresses, 1, "stranger");
    let second_client = new_client(&fixture, &addresses[1], "other-ca.pem");
    let election = FAILURE_TIMEOUT + 3 * DISCOVERY;
    let result = second_client.acquire("k").wait(election).block();
    assert!(result.is_err(), "both nodes grant");
    // The cause is the node's role, and not the client's connection to it.
    assert_eq!(second_client.status().block().unwrap().role, Role::Starting);
    until_serving_alone(&first_client);

    // It takes over once the first has stopped.
    first.stop_blocking().unwrap();
    until_serving_alone(&second_client);
}

#[test]
fn refuses_to_reload_a_certificate_that_peers_would_reject() {
    let fixture = Fixture::new();
    let node = node(&fixture, &addresses(), 0, "server");
    let read = |name| fs::read_to_string(fixture.dir.join(name)).unwrap();

    let [certificate, key] = fixture.identity("server");
    let authority = Authority::new("new ca");
    authority.write(&fixture.dir.join("new-ca.pem"));
    let issue = |options| authority.issue(options, &certificate, &key);
    let assert_refused = |reason: &str| {
        eventually(reason, || {
            let errors = reload_errors(&node);
            // The certificate file and the key file each report the error.
            errors.len() == 2 && errors.iter().all(|error| error.contains(reason))
        });
        // The node still presents its old certificate.
        assert!(fixture.raw_client(&node, "ca.pem").is_ok());
    };

    // The nodes do not trust the new CA yet.
    issue(CertOptions::default());
    node.reload();
    assert_refused("peers would reject");

    // They trust it now, but the certificate has the wrong name.
    issue(CertOptions {
        names: vec!["elsewhere".into()],
        ..CertOptions::default()
    });
    fixture
        .dir
        .write("ca.pem", &(read("ca.pem") + &read("new-ca.pem")));
    assert_refused("elsewhere");

    // A certificate from the new CA with the right name is accepted.
    issue(CertOptions::default());
    eventually("the reload", || reload_errors(&node).is_empty());
    assert!(fixture.raw_client(&node, "new-ca.pem").is_ok());
}

/// A pipe can be read only once, but a reload needs the CA to check the new certificate.
#[cfg(target_os = "linux")]
#[test]
fn reloads_a_certificate_without_reopening_a_piped_ca() {
    use std::io::Write;
    use std::os::fd::AsRawFd;

    let fixture = Fixture::new();
    let authority = Authority::new("new ca");
    authority.write(&fixture.dir.join("new-ca.pem"));
    let read = |name| fs::read_to_string(fixture.dir.join(name)).unwrap();
    let bundle = read("ca.pem") + &read("new-ca.pem");
    fixture.dir.write("ca.pem", &bundle);

    // The CA for peers is a pipe. Its path is removed after startup, so reopening it would fail.
    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(bundle.as_bytes()).unwrap();
    drop(writer);
    let link = fixture.dir.join("piped-ca.pem");
    std::os::unix::fs::symlink(format!("/dev/fd/{}", reader.as_raw_fd()), &link).unwrap();

    let mut settings = Settings::default();
    settings.tls_ca = Some(link.clone());
    let node = node_with(settings, &fixture, &addresses(), 0, "server");
    fs::remove_file(link).unwrap();

    let [certificate, key] = fixture.identity("server");
    authority.issue(CertOptions::default(), &certificate, &key);
    node.reload();
    eventually("the new certificate", || {
        fixture.raw_client(&node, "new-ca.pem").is_ok()
    });
}

/// TLS sends a name derived from the secret in the clear, so a short one could be guessed offline.
#[test]
fn refuses_a_short_peer_secret() {
    let fixture = Fixture::new();
    let addresses = addresses();
    let start = |configure: &dyn Fn(&mut Settings)| {
        let mut settings = Settings::default();
        settings.peers = Some(addresses.join(","));
        settings.node = Some(addresses[0].clone());
        settings.ephemeral = true;
        settings.tls_ca = Some(fixture.dir.join("ca.pem"));
        configure(&mut settings);
        let [certificate, key] = fixture.identity("server");
        let builder = Server::builder().settings(settings).tls(certificate, key);
        builder.start_blocking()
    };

    let assert_refused = |error: &str, source: &str| {
        for part in [source, "at least 16 bytes", "openssl rand -hex 32"] {
            assert!(error.contains(part), "{error}");
        }
        assert!(!error.contains("fifteen"), "the secret leaks: {error}");
    };

    let refusal = |configure: &dyn Fn(&mut Settings)| start(configure).unwrap_err().to_string();

    // Peers use `cluster_secret`, or `secret` if that is unset.
    let short = || Some(Secret::new("fifteen-bytes-1"));
    assert_refused(&refusal(&|s| s.secret = short()), "setting `secret`");
    assert_refused(&refusal(&|s| s.cluster_secret = short()), "cluster_secret");

    // Every secret in a file must be long enough.
    let both = "sixteen-byte-key\n\nfifteen-bytes-1";
    let file = fixture.dir.write("peer-secrets", both);
    let use_file = |s: &mut Settings| {
        // Only clients use this one.
        s.secret = short();
        s.cluster_secret_file = Some(file.clone().into());
    };
    assert_refused(&refusal(&use_file), "peer-secrets");

    // A reload is checked too.
    fixture.dir.write("peer-secrets", CLUSTER_SECRET);
    let node = start(&use_file).unwrap();
    fixture.dir.write("peer-secrets", both);
    node.reload();
    eventually("the refusal", || !reload_errors(&node).is_empty());
    assert_refused(&reload_errors(&node)[0], "peer-secrets");
}

#[test]
fn raft_cluster_commits_over_tls() {
    let fixture = Fixture::new();
    let addresses = addresses();
    let _nodes = [0, 1].map(|own| {
        let mut settings = Settings::default();
        settings.cluster_mode = fairlock::server::ClusterMode::Raft;
        settings.data_dir = Some(fixture.dir.join(&format!("node-{own}")));
        node_with(settings, &fixture, &addresses, own, "server")
    });

    // Both nodes are voters, so no commit succeeds without the connection between them.
    let client = new_client(&fixture, &addresses.join(","), "ca.pem");
    let lock = client.acquire("k").block().unwrap();
    assert_eq!(lock.release().block(), Ok(true));
    assert_eq!(client.status().block().unwrap().voters, Some(2));
}
