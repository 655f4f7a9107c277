//! In-process clusters over real sockets: roles, redirects, handoff and peer authentication.

use crate::nodes::Cluster;
use fairlock::__internal::Block;
use fairlock::server::ClusterMode::Priority;
use fairlock::server::{Secret, Settings};
use fairlock::{Client, FollowRedirects, Role, Server};
use fairlock_test_support::{RawClient, TIMEOUT, field, token};
use std::io::{self, ErrorKind, Read};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// Connects to a node in any role, with a client ID that repeats `digit`.
fn connect_with_id(address: SocketAddr, digit: char) -> RawClient {
    let mut peer = RawClient::connect(address);
    let id = digit.to_string().repeat(32);
    let reply = peer.request(&format!("H 1 id={id}"));
    assert!(reply.starts_with("H 1 role="), "{reply}");
    peer
}

#[test]
fn standbys_redirect_to_first_node() {
    let cluster = Cluster::running(Priority, 3);
    let first = cluster.addresses[0];

    for index in [1, 2] {
        let mut peer = RawClient::connect(cluster.addresses[index]);
        let hello = peer.request("H 1");
        let address = cluster.addresses[index];
        let list = cluster.list();
        let expected = format!("H 1 role=standby node={address} active={first} peers={list} ");
        assert!(hello.starts_with(&expected), "{hello}");

        for (line, expected) in [
            ("A k 30 5 #1", format!("M A k {first} #1")),
            ("A k 30 -", format!("M A k {first}")),
            ("R k 5 #2", format!("M R k {first} #2")),
            ("K k 5 30 #3", format!("M K k {first} #3")),
            ("C k #4", format!("M C k {first} #4")),
            ("I k #5", format!("M I k {first} #5")),
            ("W k 10 #6", format!("M W k {first} #6")),
            ("L - 10 #7", format!("M L - {first} #7")),
            ("P #8", "P #8".to_owned()),
        ] {
            assert_eq!(peer.request(line), expected);
        }
    }

    token(&RawClient::connect(first).request("A k 30 5"));
}

#[test]
fn shutdown_hands_off_locks_and_queues() {
    let mut cluster = Cluster::running(Priority, 3);
    let first = cluster.addresses[0];
    let second = cluster.addresses[1];
    let mut holder = connect_with_id(first, 'a');
    let mut waiter = connect_with_id(first, 'b');
    let mut watcher = connect_with_id(second, 'c');
    let held = token(&holder.request("A k 30 5 #1"));
    waiter.send_line("A k 30 0 #1");
    waiter.expect_no_reply();

    // The waiter is redirected, and the clients of both nodes learn of the new active node.
    cluster.stop(0);
    assert_eq!(waiter.read_line(), format!("M A k {second} #1"));
    assert_eq!(waiter.read_line(), format!("N {second}"));
    waiter.expect_eof();
    assert_eq!(watcher.read_line(), format!("N {second}"));

    let mut waiter = connect_with_id(second, 'b');
    waiter.send_line("A k 30 0 #1");
    let mut holder = connect_with_id(second, 'a');
    assert_eq!(holder.request(&format!("R k {held} #2")), "R k ok #2");
    let next = token(&waiter.read_line());
    assert!(next > held);
    let reply = holder.request("I k");
    assert!(reply.starts_with(&format!("I k held {next} ")), "{reply}");
}

#[test]
fn client_survives_handoff_and_failover() {
    let peers: Vec<String> = (0..3)
        .map(|_| Server::free_address().expect("a free address").to_string())
        .collect();
    let start = |node: &String| {
        let builder = Server::builder().cluster(&peers, node);
        Some(builder.start_blocking().expect("start the server"))
    };
    let mut nodes: Vec<Option<Server>> = peers.iter().map(start).collect();

    let cluster = Client::new(&peers).expect("a client");
    let wait_for_standbys = |count: usize| {
        let started = Instant::now();
        loop {
            let mut statuses = peers.iter().filter_map(|peer| {
                let one = Client::builder().servers(peer);
                let one = one.follow_redirects(FollowRedirects::Listed);
                let one = one.retry_for(Duration::ZERO).build();
                one.and_then(|one| one.status().block()).ok()
            });
            let is_ready = statuses
                .any(|status| status.role == Role::Active && status.standbys.len() == count);
            if is_ready {
                return;
            }
            assert!(
                started.elapsed() < TIMEOUT,
                "expected {count} synced standbys"
            );
        }
    };
    wait_for_standbys(2);

    let lock = cluster.acquire("k").block().expect("acquire");
    let enqueue = |client: &Client| {
        let (sender, granted) = mpsc::channel();
        client
            .acquire("k")
            .submit(move |lock| drop(sender.send(lock)));
        granted
    };

    let second = Client::new(&peers).expect("a client");
    let third = Client::new(&peers).expect("a client");
    let second_grant = enqueue(&second);
    while cluster.waiters("k", 1).block().expect("reply").count < 1 {}
    let third_grant = enqueue(&third);
    while cluster.waiters("k", 1).block().expect("reply").count < 2 {}

    // A handoff.
    nodes[0]
        .take()
        .expect("node is running")
        .stop_blocking()
        .expect("graceful shutdown");
    wait_for_standbys(1);
    assert!(lock.is_held());
    assert!(lock.release().block().expect("reply"), "lock was lost");
    let granted = second_grant
        .recv_timeout(TIMEOUT)
        .expect("grant before the timeout");
    let granted = granted.expect("first waiter's grant");
    assert!(granted.token() > lock.token());

    // A failover.
    nodes[1]
        .take()
        .expect("node is running")
        .kill()
        .expect("kill the server");
    assert!(granted.release().block().expect("reply"), "lock was lost");
    let last = third_grant
        .recv_timeout(TIMEOUT)
        .expect("grant before the timeout");
    let last = last.expect("second waiter's grant");
    assert!(last.token() > granted.token());
}

#[test]
fn free_address_is_reserved_for_its_node() {
    fairlock_test_support::allow_open_files(4096);
    let addresses = [(); 100].map(|()| Server::free_address().expect("a free address"));
    for (index, address) in addresses.iter().enumerate() {
        assert!(!addresses[..index].contains(address));
    }

    if fairlock_test_support::can_reserve_ports() {
        for address in addresses {
            let refused = TcpStream::connect(address).expect_err("no listener");
            assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        }
    } else {
        fairlock_test_support::skip("only Linux refuses connections to a reserved port");
    }

    // The address stays usable after its server has stopped.
    for _ in 0..2 {
        let server = Server::builder().listen(addresses[0].to_string());
        let server = server.start_blocking().expect("start the server");
        assert_eq!(server.address(), addresses[0]);
        token(&RawClient::connect(addresses[0]).request("A k 30 5"));
        server.kill().expect("kill the server");
    }
}

#[test]
fn returning_node_preempts_with_all_locks() {
    let mut cluster = Cluster::running(Priority, 2);
    let held = token(&connect_with_id(cluster.addresses[0], 'a').request("A k 30 5 #1"));

    cluster.stop(0);
    cluster.wait_for(1, "role=active");
    let mut client = connect_with_id(cluster.addresses[1], 'a');
    let reply = client.request("I k");
    assert!(reply.starts_with(&format!("I k held {held} ")), "{reply}");

    cluster.start_node(0, |_| {});
    assert_eq!(client.read_line(), format!("N {}", cluster.addresses[0]));
    cluster.until_synced(0);

    let mut client = connect_with_id(cluster.addresses[0], 'a');
    assert_eq!(client.request(&format!("K k {held} 30 #2")), "K k ok #2");
    let next = token(&client.request("A other 30 5 #3"));
    assert!(next > held);
}

#[test]
fn requests_are_deferred_during_discovery() {
    let mut cluster = Cluster::planned(Priority, 2);
    // A peer that accepts connections but never replies.
    let _silent = TcpListener::bind(cluster.addresses[0]).expect("bind");
    cluster.start_node(1, |settings| {
        settings.discovery_timeout = Duration::from_secs(3);
    });

    let mut client = connect_with_id(cluster.addresses[1], 'a');
    client.send_line("A k 30 5 #1");
    client.send_line("A k 30 0.001 #2");
    client.send_line("L - 10 #3");
    client.send_line("P #4");
    client.send_line("A k 30 - #5");

    // Only the ping and the requests that cannot wait get a reply during discovery.
    assert_eq!(client.read_line(), "P #4");
    assert!(client.read_line().starts_with("E A k unavailable #2 "));
    let refused = client.read_line();
    assert!(refused.starts_with("E A k unavailable #5 "), "{refused}");

    // The new hello is followed by the grant, the row and end of the list, and a notification.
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
    // A peer that accepts connections but never replies.
    let _silent = TcpListener::bind(cluster.addresses[0]).expect("bind");
    cluster.start_node(1, |settings| {
        settings.discovery_timeout = Duration::from_secs(3);
    });
    let mut client = RawClient::connect(cluster.addresses[1]);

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
    // A peer that accepts connections but never replies.
    let _silent = TcpListener::bind(cluster.addresses[0]).expect("bind");
    cluster.start_node(1, |_| {});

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

#[test]
fn incompatible_peers_are_rejected() {
    let cluster = Cluster::running(Priority, 2);
    let first = cluster.addresses[0];
    let second = cluster.addresses[1];
    let list = cluster.list();

    // Malformed handshakes.
    for line in ["J", "J 4", "J nonce=1"] {
        let reply = RawClient::connect(first).request(line);
        assert!(reply.starts_with("E ? - syntax"), "{line}: {reply}");
    }

    let request = format!("mode=priority node={second} list={list} public={second} to={first}");
    let duplicate = format!("{request} incarnation=1");
    let handshake = |address, fields: &str| RawClient::connect(address).peer_handshake("", fields);
    assert!(handshake(first, &request).starts_with("E ? - syntax"));

    // The first occurrence of a field counts.
    for (change, expected) in [
        ("versions=98-99", "unsupported"),
        (&format!("list={second},{first}"), "incompatible"),
        (&format!("node={first}"), "another%20process"),
        ("", "another%20process"),
    ] {
        let reply = handshake(first, &format!("{change} {duplicate}"));
        assert!(field(&reply, "error").contains(expected), "{reply}");
    }

    // The real peer's rejection reveals its incarnation.
    let reply = handshake(second, &duplicate);
    let request = format!("{request} incarnation={}", field(&reply, "incarnation"));

    // An impostor is admitted with it, but is dropped for a frame of an impossible length.
    let mut impostor = RawClient::connect(first);
    let answer = impostor.peer_handshake("", &request);
    assert!(answer.contains(" version="), "{answer}");
    impostor.send(&u32::MAX.to_le_bytes());
    impostor.expect_eof();

    // A single node accepts no peers.
    let single = Server::builder().listen("127.0.0.1:0").start_blocking();
    let single = single.expect("start the server");
    let reply = handshake(single.address(), &duplicate);
    assert!(reply.contains("has%20no%20peers"), "{reply}");

    // The cluster is unharmed.
    cluster.until_synced(0);
    token(&RawClient::connect(first).request("A k 30 5"));
}

#[test]
fn name_of_running_node_fails_startup() {
    let mut cluster = Cluster::planned(Priority, 2);
    cluster.start_node(0, |_| {});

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
fn connection_flood_does_not_block_peers() {
    let mut cluster = Cluster::planned(Priority, 2);
    cluster.start_node(0, |settings| settings.max_connections = 2);
    let address = cluster.addresses[0];
    let mut admitted: Vec<RawClient> = (0..2).map(|_| RawClient::connect(address)).collect();
    admitted.iter_mut().for_each(RawClient::expect_no_reply);

    for _ in 0..20 {
        let silent: Vec<RawClient> = (0..200).map(|_| RawClient::connect(address)).collect();
        let started = Instant::now();
        let mut peer = RawClient::connect(address);
        let handshake = format!(
            "mode=priority node={} list={} public={} to={address} incarnation=1",
            cluster.addresses[1],
            cluster.list(),
            cluster.addresses[1]
        );
        assert!(peer.peer_handshake("", &handshake).contains(" version="));
        println!("accepted after {:?}", started.elapsed());
        drop(silent);
    }
}

#[test]
fn only_authenticated_peers_exceed_the_limit() {
    let mut cluster = Cluster::planned(Priority, 2);
    cluster.start_node(0, |settings| {
        settings.max_connections = 2;
        settings.cluster_secret = Some(Secret::new("open sesame"));
    });
    let address = cluster.addresses[0];
    let mut admitted: Vec<RawClient> = (0..2).map(|_| RawClient::connect(address)).collect();
    admitted.iter_mut().for_each(RawClient::expect_no_reply);
    let connect = |prefix: &str| {
        let mut peer = RawClient::connect(address);
        peer.send(prefix.as_bytes());
        peer
    };

    // A connection that only starts a peer handshake is not admitted.
    let partial: Vec<RawClient> = (0..20).map(|_| connect("J ")).collect();
    for peer in partial {
        let mut reply = String::new();
        match peer.socket().read_to_string(&mut reply) {
            Ok(_) => assert!(
                reply.is_empty() || reply.starts_with("E ? - busy "),
                "{reply}"
            ),
            Err(error) => assert_eq!(error.kind(), ErrorKind::ConnectionReset),
        }
    }
    assert!(admitted[0].request("S").contains(" connections=2 "));

    let handshake = format!(
        "mode=priority node={} list={} public=a:1 to={address} incarnation=1",
        cluster.addresses[1],
        cluster.list()
    );

    // The handshake deadline above the limit is short, so retry on a busy machine.
    let is_answered_with = |secret: &str, expected: &str| {
        (0..20).any(|_| {
            let reply = connect("").peer_handshake(secret, &handshake);
            reply.contains(expected)
        })
    };
    assert!(is_answered_with(
        "wrong",
        "E ? - auth wrong or missing cluster secret"
    ));
    assert!(is_answered_with("open sesame", " version="));

    admitted.iter_mut().for_each(RawClient::expect_no_reply);
}

fn one_sync_standby(settings: &mut Settings) {
    settings.sync_standbys = 1;
}

#[test]
fn grants_with_synchronous_standby() {
    let mut cluster = Cluster::planned(Priority, 2);
    cluster.start_node(0, one_sync_standby);
    cluster.start_node(1, one_sync_standby);
    cluster.until_synced(0);

    let mut client = connect_with_id(cluster.addresses[0], 'a');
    let tokens: Vec<u64> = (0..100)
        .map(|number| token(&client.request(&format!("A k{number} 30 5 #{number}"))))
        .collect();
    assert!(tokens.is_sorted());

    // A waiter's grant waits for the standby as well.
    let mut waiter = connect_with_id(cluster.addresses[0], 'b');
    waiter.send_line("A k0 30 0 #1");
    waiter.expect_no_reply();
    assert_eq!(
        client.request(&format!("R k0 {} #900", tokens[0])),
        "R k0 ok #900"
    );
    token(&waiter.read_line());

    // A retry gets the same token.
    assert_eq!(
        client.request("A k1 30 5 #1.1"),
        format!("A k1 {} #1.1", tokens[1])
    );
}

#[test]
fn grants_without_enough_standbys() {
    let mut cluster = Cluster::planned(Priority, 2);
    cluster.start_node(0, one_sync_standby);
    cluster.wait_for(0, "role=active");

    let mut client = connect_with_id(cluster.addresses[0], 'a');
    token(&client.request("A k 30 5 #1"));
    assert!(client.request("I k").starts_with("I k held"));

    cluster.start_node(1, one_sync_standby);
    cluster.until_synced(0);
    token(&client.request("A other 30 5 #2"));
}

#[test]
fn standby_restart_does_not_block_grants() {
    let mut cluster = Cluster::planned(Priority, 2);
    cluster.start_node(0, |settings| {
        one_sync_standby(settings);
        settings.failure_timeout = Duration::from_millis(800);
    });
    cluster.start_node(1, one_sync_standby);
    cluster.until_synced(0);

    let mut client = connect_with_id(cluster.addresses[0], 'a');
    token(&client.request("A first 30 5 #1"));

    cluster.stop(1);
    token(&client.request("A second 30 5 #2"));

    cluster.start_node(1, one_sync_standby);
    cluster.until_synced(0);
    token(&client.request("A third 30 5 #3"));
}
