//! A standby relays the connections of clients that cannot reach the active node, which is node 0.
//!
//! The tests that drop packets need root. Without it, `Network::create` records a skip.

use crate::Mode;
use crate::partitions::start_cluster;
use fairlock::__internal::Block;
use fairlock::{Client, ClientBuilder, ErrorKind};
use fairlock_processes::network::Host::Clients;
use fairlock_processes::network::Network;
use fairlock_test_support::{
    Cluster, Process, RawClient, TIMEOUT, TempDir, binary, certificates, clean_command, eventually,
    field, free_address, relays, until, until_waiting, wait_for,
};
use std::io::ErrorKind::WouldBlock;
use std::net::TcpListener;
use std::sync::mpsc;
use std::time::Duration;

const NODES: usize = 3;

/// The standby's log message.
const RELAYING: &str = "relaying a client that cannot reach the active node";

in_both_modes!(
    first_call_is_relayed,
    holder_and_waiter_outlast_a_cut,
    only_the_holders_disconnect_releases_its_lock,
    relays_only_to_the_active_node,
    relays_only_authenticated_clients,
    relay_counts_as_two_connections,
    relays_with_mutual_tls,
);

/// Returns a builder whose client outlasts the delays of a busy machine.
fn builder(servers: &[String]) -> ClientBuilder {
    Client::builder().servers(servers).retry_for(TIMEOUT)
}

/// Returns a hello that asks for a relay to node 0.
fn relay_hello(cluster: &Cluster) -> String {
    format!("H 1 relay={}", cluster.address(0))
}

/// Connects to node 0 through `standby`, with a client ID that is unique to that standby.
fn relay_through(cluster: &Cluster, standby: usize) -> RawClient {
    let mut client = RawClient::connect(cluster.address(standby));
    let reply = client.request(&format!("{} id={standby:032x}", relay_hello(cluster)));
    assert_eq!(field(&reply, "node"), cluster.servers()[0]);
    client
}

/// Returns the number of connections that the standbys relay.
fn count_relays(cluster: &Cluster) -> u64 {
    (1..NODES).map(|index| relays(&cluster.status(index))).sum()
}

fn first_call_is_relayed(mode: Mode) {
    let Some(network) = Network::create(NODES) else {
        return;
    };
    let cluster = start_cluster(mode, &network);
    let servers = cluster.servers();
    network.close_port(0, [Clients]);

    // One client has only a standby's address, as behind a port-forward. The other has all.
    for (key, servers) in [("one", &servers[2..]), ("all", &servers[..])] {
        let (sender, events) = mpsc::channel();
        let builder = builder(servers).on_log(move |record| {
            let _ = sender.send(record.event);
        });
        let client = builder.build().expect("a client");

        let lock = client.acquire(key).block().expect("a relayed grant");
        assert!(count_relays(&cluster) > 0);
        assert!(lock.release().block().expect("a relayed release"));

        // The client warns of the relay.
        while events.recv_timeout(TIMEOUT).expect("a warning") != "relayed" {}
    }

    // So does the first client's standby, with the addresses of both ends.
    let warning = cluster.until_logged(2, RELAYING);
    assert!(warning.contains(" address="), "{warning}");
    assert!(warning.contains(&servers[0]), "{warning}");
}

fn holder_and_waiter_outlast_a_cut(mode: Mode) {
    let Some(network) = Network::create(NODES) else {
        return;
    };
    let cluster = start_cluster(mode, &network);
    let term = field(&cluster.status(0), "term").to_owned();
    let mut monitor = RawClient::connect(cluster.address(0));

    let holder = builder(&cluster.servers()).build().expect("a client");
    let lock = holder.acquire("job").block().expect("the key is free");

    let waiter = builder(&cluster.servers()).build().expect("a client");
    let (sender, grant) = mpsc::channel();
    waiter.acquire("job").submit(move |result| {
        let _ = sender.send(result);
    });
    until_waiting(&mut monitor, "job", 1);

    // The second waiter runs on a standby's host, so the cut does not affect it.
    let prefix = network.prefix()(1);
    let mut command = clean_command(&prefix[0], &prefix[1..]);
    command.arg(binary());
    command.args(["acquire", "--servers", &cluster.list(), "job"]);
    let rival = Process::start(command);
    until_waiting(&mut monitor, "job", 2);

    // A call makes each client notice the cut sooner than its next ping would.
    network.close_port(0, [Clients]);
    waiter.inspect("job").submit(|_| ());
    lock.renew().block().expect("the lock is still held");

    // The waiter is still first in the queue. Otherwise the rival would keep the key for its lease.
    assert!(lock.release().block().expect("a relayed release"));
    let granted = grant.recv_timeout(TIMEOUT).expect("the waiter's turn");
    let lock = granted.expect("a relayed grant");
    assert!(count_relays(&cluster) > 0);

    // After the repair, the clients leave their relays, and the new holder keeps its lock.
    network.heal();
    eventually("direct connections", || count_relays(&cluster) == 0);
    assert!(lock.release().block().expect("a direct release"));
    assert_eq!(rival.wait().code, 0);
    assert_eq!(field(&cluster.status(0), "term"), term);
}

/// A holder may not notice that its relay has crashed, so it may still be working.
fn only_the_holders_disconnect_releases_its_lock(mode: Mode) {
    let mut cluster = mode.start(NODES, &[]);
    let mut rival = RawClient::connect(cluster.address(0));
    let hold = |key: &str| format!("A {key} 600 5 release_after_disconnect=0.2");

    // The first holder's relay crashes, and the active node notices.
    let mut survivor = relay_through(&cluster, 1);
    survivor.acquire(&hold("kept"));
    cluster.kill(1);
    until(&mut rival, "I kept", |reply| {
        reply.contains("state=disconnected")
    });

    // Later holders die. The kernel closes their sockets, or resets those with unread input.
    for (key, linger) in [("closed", None), ("reset", Some(Duration::ZERO))] {
        let mut holder = relay_through(&cluster, 2);
        holder.acquire(&hold(key));
        rustix::net::sockopt::set_socket_linger(holder.socket(), linger).expect("set linger");
        drop(holder);

        rival.acquire(&format!("A {key} 600 15"));
    }

    // The same delay has now passed twice since the crash.
    let reply = rival.request("A kept 600 -");
    assert!(reply.starts_with("T kept"), "{reply}");
}

fn relays_only_to_the_active_node(mode: Mode) {
    let cluster = mode.start(NODES, &[]);
    let servers = cluster.servers();
    let stranger = TcpListener::bind("127.0.0.1:0").expect("a free port");
    stranger.set_nonblocking(true).expect("set socket option");

    // Each of these nodes answers the hello itself.
    for (index, fields) in [
        (1, stranger.local_addr().expect("an address").to_string()),
        (1, servers[1].clone()),
        (1, servers[2].clone()),
        // A connection is never relayed twice.
        (1, format!("{} relayed=1", servers[0])),
        (0, servers[0].clone()),
        (0, servers[1].clone()),
    ] {
        let mut client = RawClient::connect(cluster.address(index));
        let reply = client.request(&format!("H 1 relay={fields}"));
        assert_eq!(field(&reply, "node"), servers[index], "{fields}");
        assert_eq!(relays(&cluster.status(index)), 0, "{fields}");
    }

    let _client = relay_through(&cluster, 1);
    assert_eq!(count_relays(&cluster), 1);
    let dial = stranger.accept().map(|(_, source)| source);
    assert_eq!(dial.map_err(|error| error.kind()), Err(WouldBlock));
}

fn relays_only_authenticated_clients(mode: Mode) {
    const SECRET: &str = "open-sesame-for-all";

    let dir = TempDir::new("relay");
    let secret = format!("--secret-file={}", dir.write("secret", SECRET));
    let mut cluster = Cluster::stopped(NODES, &[mode.argument(), &secret]);
    for index in 0..NODES {
        cluster.start_node(index);
    }

    // Wait until node 1 is synced. After a hello, a line may also announce the active node.
    let servers = cluster.servers();
    for (index, name, other) in [(0, "standbys", 1), (1, "active", 0)] {
        let mut monitor = RawClient::connect(cluster.address(index));
        monitor.request(&format!("H 1 auth={SECRET}"));
        until(&mut monitor, "S", |line| {
            line.starts_with("S ") && field(line, name).contains(&servers[other])
        });
    }

    // The standby rejects a missing and a wrong secret itself, without a dial.
    let hello = relay_hello(&cluster);
    for auth in ["", " auth=wrong"] {
        let mut client = RawClient::connect(cluster.address(1));
        let reply = client.request(&format!("{hello}{auth}"));
        assert!(reply.starts_with("E H - auth"), "{reply}");
        client.expect_eof();
    }
    cluster.until_logged(1, "login failed");
    assert!(!cluster.log(1).contains(RELAYING));

    let mut client = RawClient::connect(cluster.address(1));
    let reply = client.request(&format!("{hello} auth={SECRET}"));
    assert_eq!(field(&reply, "node"), servers[0]);
    client.acquire("A job 600 5");
}

/// A relay needs two file descriptors, and a Raft node exits if it runs out of them.
fn relay_counts_as_two_connections(mode: Mode) {
    const MAX_CONNECTIONS: usize = 8;

    let cluster = mode.start(NODES, &[&format!("--max-connections={MAX_CONNECTIONS}")]);
    let try_relay = || {
        let mut client = RawClient::connect(cluster.address(1));
        let reply = client.request(&relay_hello(&cluster));
        if reply.starts_with("H 1 role=active") {
            Ok(client)
        } else {
            Err(reply)
        }
    };
    // The standby may not have noticed yet that an earlier connection has closed.
    let relay = || wait_for("a relay", || try_relay().ok());

    // These fill the standby, but only half of the active node.
    let mut clients = Vec::from_iter((0..MAX_CONNECTIONS / 2).map(|_| relay()));
    let refusal = try_relay().err().expect("the standby is full");
    assert!(refusal.contains(" busy "), "{refusal}");

    // A closed relay makes room for exactly one other.
    clients.pop();
    clients.push(relay());
    assert!(try_relay().is_err());
    for client in &mut clients {
        client.expect_no_reply();
    }
}

/// The relay presents the standby's certificate, so the standby must verify the client's.
fn relays_with_mutual_tls(mode: Mode) {
    let dir = TempDir::new("relay");
    certificates::write_all(dir.path());
    dir.write("secret", "only for the peers");

    // Node 0 advertises a port on which nothing listens, so only its peers can reach it.
    let advertised = free_address().to_string();
    let mut cluster = Cluster::stopped(NODES, &[mode.argument()]);
    for index in 0..NODES {
        let mut command = cluster.command(index);
        command.current_dir(dir.path());
        command.args(["--tls-cert=server.pem", "--tls-key=server.key"]);
        command.args(["--tls-ca=ca.pem", "--tls-client-ca=ca.pem"]);
        command.arg("--cluster-secret-file=secret");
        if index == 0 {
            command.args(["--advertise", &advertised]);
        }
        cluster.start_node_with(index, command);
    }
    cluster.until_logged(0, "to=active");

    let standbys = &cluster.servers()[1..];
    let with_certificate = |name: &str| {
        builder(standbys)
            .ca_file(dir.join("ca.pem"))
            .cert_file(dir.join(&format!("{name}.pem")))
            .key_file(dir.join(&format!("{name}.key")))
    };

    let client = with_certificate("client").build().expect("a client");
    let lock = client.acquire("job").block().expect("a relayed grant");
    assert!(lock.release().block().expect("a relayed release"));
    eventually("a standby's warning", || {
        (1..NODES).any(|index| cluster.log(index).contains(RELAYING))
    });

    // Another authority has signed this certificate. A second is twice the delay before a relay.
    let stranger = with_certificate("stranger").retry_for(Duration::from_secs(1));
    let stranger = stranger.build().expect("a client");
    let error = stranger.acquire("job").block().expect_err("a rejection");
    assert_eq!(*error.kind(), ErrorKind::ConnectionFailed);
    cluster.until_logged(1, "TLS handshake failed");
}
