//! Starting a node: binding its address, and then *discovery*, in which it waits for its peers.
//!
//! The lines are those of `docs/protocol.md`: `A key lease wait` (acquire), `R` (release),
//! `I` (inspect), `L prefix limit` (list), `P` (ping), `H` (hello) and `E` (error).

use super::connect_with_id;
use crate::nodes::{Cluster, allow_many_sockets};
use fairlock::Server;
use fairlock::server::ClusterMode::Priority;
use fairlock::server::Settings;
use fairlock_test_support::{RawClient, token};
use std::io::ErrorKind;
use std::net::{TcpListener, TcpStream};
use std::time::Duration;
use tokio::net::TcpSocket;

/// Short enough to wait for, and long enough that a loaded machine sends its requests in time. It
/// must be less than the 5 s for which the deferred acquires wait.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(3);

/// Accepts connections at node 0's address but never replies, which keeps node 1 in discovery.
fn silent_peer(cluster: &Cluster) -> TcpListener {
    TcpListener::bind(cluster.addresses[0]).expect("bind")
}

#[test]
fn free_address_is_reserved_for_its_node() {
    const ADDRESSES: usize = 100;

    allow_many_sockets();

    // No address is returned twice.
    let addresses = [(); ADDRESSES].map(|()| Server::free_address().expect("a free address"));
    for (index, address) in addresses.iter().enumerate() {
        assert!(!addresses[..index].contains(address));
    }

    // Until its server starts, an address behaves like that of a node that is down.
    if fairlock_test_support::can_reserve_ports() {
        for address in addresses {
            let refused = TcpStream::connect(address).expect_err("no listener");
            assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);

            // Yet it is taken. Unlike a `TcpListener`, this socket does not set `SO_REUSEADDR`.
            let socket = TcpSocket::new_v4().expect("create socket");
            let taken = socket.bind(address).expect_err("a reserved address");
            assert_eq!(taken.kind(), ErrorKind::AddrInUse);
        }
    } else {
        fairlock_test_support::skip("only Linux refuses connections to a reserved port");
    }

    // The address stays usable after its server has stopped.
    for _ in 0..2 {
        let server = Server::builder().listen(addresses[0].to_string());
        let server = server.start_blocking().expect("start the server");
        assert_eq!(server.address(), addresses[0]);
        RawClient::connect(addresses[0]).acquire("A k 30 5");
        server.kill().expect("kill the server");
    }
}

#[test]
fn name_of_running_node_fails_startup() {
    let mut cluster = Cluster::planned(Priority, 2);
    cluster.start(0);

    // A second server listens elsewhere, but claims to be node 0.
    let mut settings = Settings::default();
    settings.ephemeral = true;
    settings.listen = Some("127.0.0.1:0".into());
    settings.node = Some(cluster.addresses[0].to_string());
    settings.peers = Some(cluster.list());

    let error = Server::builder()
        .settings(settings)
        .start_blocking()
        .expect_err("duplicate name");
    assert!(
        error.to_string().contains("another server is running"),
        "{error}"
    );
}

#[test]
fn loopback_listener_with_remote_peer_fails() {
    let mut settings = Settings::default();
    settings.ephemeral = true;
    settings.listen = Some("localhost:0".into());
    settings.node = Some("localhost:1".into());
    // TCP sends nothing to a multicast address, even if the server were to start.
    settings.peers = Some("localhost:1,224.0.0.1:1".into());

    let error = Server::builder()
        .settings(settings)
        .start_blocking()
        .expect_err("unreachable node");
    assert!(
        error
            .to_string()
            .contains("cannot reach the loopback address"),
        "{error}"
    );
}

#[test]
fn requests_are_deferred_during_discovery() {
    let mut cluster = Cluster::planned(Priority, 2);
    let _silent = silent_peer(&cluster);
    cluster.start_node(1, |settings| {
        settings.discovery_timeout = DISCOVERY_TIMEOUT;
    });

    let mut client = connect_with_id(cluster.addresses[1], 'a');
    client.send_line("A k 30 5 #1");
    client.send_line("A k 30 0.001 #2");
    client.send_line("L - 10 #3");
    client.send_line("P #4");
    client.send_line("A k 30 - #5");

    // Only the ping and the acquires with a wait of 1 ms or none get a reply during discovery.
    assert_eq!(client.read_line(), "P #4");
    assert!(client.read_line().starts_with("E A k unavailable #2 "));
    let refused = client.read_line();
    assert!(refused.starts_with("E A k unavailable #5 "), "{refused}");

    // Once active, the node repeats its hello. Four lines follow: the grant, the row and the end of
    // the list, and the notification of the active node.
    assert!(client.read_line().starts_with("H 1 role=active"));
    let rest: Vec<String> = (0..4).map(|_| client.read_line()).collect();
    token(&rest[0]);
    let own = cluster.addresses[1];
    assert!(rest.contains(&format!("N {own}")), "{rest:?}");
    assert!(rest.contains(&"L - 1 #3".to_owned()), "{rest:?}");
}

#[test]
fn deferred_lists_keep_their_order() {
    let mut cluster = Cluster::planned(Priority, 2);
    let _silent = silent_peer(&cluster);
    cluster.start_node(1, |settings| {
        settings.discovery_timeout = DISCOVERY_TIMEOUT;
    });
    let mut client = RawClient::connect(cluster.addresses[1]);

    // The node resumes at most 512 deferred requests per step, so these take several steps.
    let lists = 1500;
    let mut lines = "A one 30 5\nA two 30 5\nP\n".to_owned();
    // The limits alternate between 1 and 2, so each reply's count reveals its request.
    for number in 0..lists {
        lines += &format!("L - {}\n", 1 + number % 2);
    }
    client.send(lines.as_bytes());
    assert_eq!(client.read_line(), "P", "pings are not deferred");

    let mut counts = Vec::new();
    while counts.len() < lists {
        let reply = client.read_line();
        if let Some(count) = reply.strip_prefix("L - ") {
            counts.push(count.to_owned());
        }
    }
    let expected = ["1", "2"].into_iter().cycle();
    assert!(counts.iter().eq(expected.take(lists)), "{counts:?}");
}

#[test]
fn shutdown_during_discovery_rejects_requests() {
    let mut cluster = Cluster::planned(Priority, 2);
    let _silent = silent_peer(&cluster);
    // The default `discovery_timeout` of 30 s outlasts the test.
    cluster.start(1);

    // The reply to the ping shows that the node has received and deferred the other requests.
    let mut client = connect_with_id(cluster.addresses[1], 'a');
    client.send_line("R k 5 #1");
    client.send_line("I k #2");
    client.send_line("P #3");
    assert_eq!(client.read_line(), "P #3");

    cluster.stop(1);
    for start in ["E R k unavailable #1 ", "E I k unavailable #2 "] {
        let reply = client.read_line();
        assert!(reply.starts_with(start), "{reply}");
    }
    client.expect_eof();
}
