//! Isolation between users.
//!
//! The lines are those of `docs/protocol.md`: `A key lease wait` (acquire), `K` (renew),
//! `R` (release) and `C` (cancel). `T` means that an acquire was not granted. A client ID and a
//! `#tag` identify a request, so Mallory copies both from Alice. The lease of 60 s outlasts the
//! `TIMEOUT` of a read, so an expiry cannot pass for a release.

use crate::nodes::{Cluster, server_with};
use crate::users::{UsersFile, client_id, user};
use fairlock::server::ClusterMode::Priority;
use fairlock::server::Secret;
use fairlock_test_support::{RawClient, TempDir, token, until};
use std::net::SocketAddr;
use std::time::Duration;

/// Alice and Mallory may lock every key. Only `root` has every permission.
fn users_file(test: &str) -> UsersFile {
    let entries = [
        user("alice", &[""], &["lock"]),
        user("mallory", &[""], &["lock"]),
        user(
            "root",
            &[""],
            &["lock", "inspect", "list", "release_others"],
        ),
    ];
    UsersFile::new(test, &entries.concat())
}

/// Authenticates as `name`, with a client ID that repeats `digit`.
fn login(address: SocketAddr, name: &str, digit: char) -> RawClient {
    let mut client = RawClient::connect(address);
    let id = client_id(digit);
    let reply = client.request(&format!("H 1 id={id} auth={name}:of-{name}"));
    assert!(reply.starts_with("H 1 "), "{reply}");
    client
}

/// Sends one request on a new connection and returns the reply, skipping notifications.
fn request(address: SocketAddr, name: &str, digit: char, line: &str) -> String {
    let mut client = login(address, name, digit);
    let mut reply = client.request(line);
    while reply.starts_with("N ") || reply.starts_with("H ") {
        reply = client.read_line();
    }
    reply
}

fn start_with_users(cluster: &mut Cluster, index: usize, users: &UsersFile, data: &TempDir) {
    cluster.start_node(index, |settings| {
        settings.users_file = Some(users.path());
        settings.ephemeral = false;
        settings.data_dir = Some(data.join(&index.to_string()));
        settings.cluster_secret = Some(Secret::new("cluster"));
        // The default of 30 s is longer than a test waits.
        settings.discovery_timeout = Duration::from_secs(1);
    });
}

fn wait_active(address: SocketAddr) {
    until(&mut login(address, "root", '0'), "S", |status| {
        status.contains("role=active")
    });
}

fn wait_active_with_standby(address: SocketAddr) {
    until(&mut login(address, "root", '0'), "S", |status| {
        status.contains("role=active") && !status.contains("standbys=-")
    });
}

/// Checks that the grant of `k` belongs to request 1 of Alice's client 1, then releases it.
fn assert_alice_owns(address: SocketAddr, held: u64) {
    // Mallory can neither retry nor cancel the request.
    assert_eq!(request(address, "mallory", '1', "A k 60 - #1"), "T k #1");
    assert_eq!(request(address, "mallory", '1', "C k #1"), "C k none #1");

    // Any client of Alice can renew the lock, and her retry returns the same token. The retry sets
    // the owner again, so it comes second.
    let renewed = request(address, "alice", '2', &format!("K k {held} 60"));
    assert_eq!(renewed, "K k ok");
    let retried = request(address, "alice", '1', "A k 60 - #1");
    assert_eq!(token(&retried), held);

    // Only Alice can use the token.
    for line in [format!("K k {held} 60"), format!("R k {held}")] {
        let reply = request(address, "mallory", '1', &line);
        assert!(reply.contains(" denied "), "{reply}");
        let reply = request(address, "alice", '2', &line);
        assert!(reply.ends_with(" ok"), "{reply}");
    }
}

#[test]
fn client_ids_are_scoped_to_users() {
    let users = users_file("client-ids");
    let server = users.server(None);
    let mut alice = login(server.address(), "alice", '1');
    let mut mallory = login(server.address(), "mallory", '1');

    // Mallory sends attempt 9 of request 1. If the users shared a deduplication entry, the server
    // would drop Alice's first attempt as outdated.
    assert_eq!(mallory.request("C k #1.9"), "C k none #1.9");

    // Alice's request 1 is granted, and her request 2 waits behind it.
    let held = alice.acquire("A k 60 - #1");
    alice.send_line("A k 60 0 #2");
    alice.expect_no_reply();

    // Mallory can neither take over nor cancel Alice's waiting request.
    assert_eq!(mallory.request("A k 60 - #2"), "T k #2");
    assert_eq!(mallory.request("C k #2"), "C k none #2");

    // The request is still queued, so a release grants it.
    request(server.address(), "alice", '1', &format!("R k {held}"));
    assert!(token(&alice.read_line()) > held);
}

#[test]
fn ownership_survives_restart() {
    let users = users_file("restart");
    let data = TempDir::new("ownership");
    let start = || {
        server_with(|settings| {
            settings.users_file = Some(users.path());
            settings.data_dir = Some(data.path().to_owned());
        })
    };

    let server = start();
    let held = token(&request(server.address(), "alice", '1', "A k 60 - #1"));
    server.stop_blocking().expect("clean shutdown");

    let restarted = start();
    assert_alice_owns(restarted.address(), held);
}

#[test]
fn ownership_survives_handoff() {
    let users = users_file("handoff");
    let data = TempDir::new("handoff");
    let mut cluster = Cluster::planned(Priority, 2);
    let first = cluster.addresses[0];
    let second = cluster.addresses[1];

    start_with_users(&mut cluster, 0, &users, &data);
    start_with_users(&mut cluster, 1, &users, &data);
    wait_active_with_standby(first);
    let held = token(&request(first, "alice", '1', "A k 60 - #1"));

    cluster.stop(0);
    wait_active(second);
    assert_alice_owns(second, held);
}

/// The `seen` field of a hello raises the tokens of all keys, including those of other users.
#[test]
fn seen_requires_unrestricted_credentials() {
    let users = users_file("seen-field");
    for (auth, raises_tokens) in [
        ("mallory:of-mallory", false),
        ("root:of-root", true),
        ("shared", true),
    ] {
        let server = users.server(Some("shared"));
        let mut alice = login(server.address(), "alice", '1');
        let before = alice.acquire("A before 60 -");

        // A day ahead: the upper half of a token is its term, which follows the clock's seconds.
        let seen = before + (86_400 << 32);
        let reply =
            RawClient::connect(server.address()).request(&format!("H 1 seen={seen} auth={auth}"));
        assert!(reply.starts_with("H 1 "), "{reply}");

        let after = alice.acquire("A after 60 -");
        assert_eq!(after > seen, raises_tokens, "{auth}");
    }
}
