//! Nodes that speak TLS with each other, by the certificates that they show to clients.

use crate::support::{LIMIT, World, eventually};
use fairlock::__internal::Block;
use fairlock::node::{Secret, Settings};
use fairlock::{Client, Role, Server};
use std::net::TcpListener;
use std::time::Duration;

const DISCOVERY: Duration = Duration::from_millis(500);

/// Addresses of two nodes that were free a moment ago.
fn addresses() -> [String; 2] {
    let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").expect("a free port"));
    listeners.map(|listener| listener.local_addr().expect("it is bound").to_string())
}

/// A node of a cluster that wants certificates of everybody.
fn node(world: &World, addresses: &[String; 2], own: usize, identity: &str) -> Server {
    let mut settings = Settings::default();
    settings.peers = Some(addresses.join(","));
    settings.node = Some(addresses[own].clone());
    settings.ephemeral = true;
    settings.cluster_secret = Some(Secret::new("cluster"));
    settings.discovery_timeout = DISCOVERY;
    settings.preempt_delay = Duration::from_millis(200);
    let [certificate, key] = world.identity(identity);
    Server::builder()
        .settings(settings)
        .tls(certificate, key)
        .tls_client_ca(world.folder.file("ca.pem"))
        .start_blocking()
        .expect("it starts")
}

fn client(world: &World, address: &str, ca: &str) -> Client {
    let [certificate, key] = world.identity("client");
    let client = Client::builder()
        .servers(address)
        .ca_file(world.folder.file(ca))
        .cert_file(certificate)
        .key_file(key);
    client.build().expect("options")
}

#[test]
fn a_lock_is_copied_and_handed_over_through_records() {
    let world = World::new();
    let addresses = addresses();
    let first = node(&world, &addresses, 0, "server");
    let second = node(&world, &addresses, 1, "server");
    let client = client(&world, &addresses.join(","), "ca.pem");
    let lock = client.acquire("k").wait(LIMIT).block().expect("free");
    let direct = self::client(&world, &addresses[0], "ca.pem");
    eventually("a complete standby", || {
        let status = direct.status().block().expect("an answer");
        status.standbys == [addresses[1].clone()]
    });
    first.stop_blocking().expect("it stops");
    eventually(
        "the second node serves",
        || matches!(client.status().block(), Ok(status) if status.role == Role::Active),
    );
    assert_eq!(lock.release().block(), Ok(true));
    second.stop_blocking().expect("it stops");
}

/// Goal: a wrong certificate does not make a second active node. Method: a request waits at that node for three times as long
/// as it would wait for a peer that is silent.
#[test]
fn a_node_of_another_ca_is_no_peer_and_does_not_serve_beside_one_that_refuses_it() {
    let world = World::new();
    let addresses = addresses();
    let serves_alone = |client: &Client| {
        eventually("it serves alone", || {
            matches!(client.status().block(), Ok(status)
                if status.role == Role::Active && status.standbys.is_empty())
        });
    };
    let first = node(&world, &addresses, 0, "server");
    let of_first = client(&world, &addresses[0], "ca.pem");
    serves_alone(&of_first);
    let _second = node(&world, &addresses, 1, "stranger");
    let of_second = client(&world, &addresses[1], "other-ca.pem");
    let asked = of_second.acquire("k").wait(3 * DISCOVERY).block();
    assert!(asked.is_err(), "both nodes grant");
    serves_alone(&of_first);
    first.stop_blocking().expect("it stops");
    serves_alone(&of_second);
}
