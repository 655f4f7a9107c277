//! Raft leaders that accept no new connection, while their open ones work (Raft mode 16).

use crate::Mode;
use fairlock::__internal::Block;
use fairlock::{Client, ClientBuilder};
use fairlock_processes::network::Host::{Clients, Node};
use fairlock_processes::network::Network;
use fairlock_test_support::certificates::{Authority, CertOptions, Expiry};
use fairlock_test_support::{
    Cluster, RawClient, TIMEOUT, TempDir, eventually, fairlock, field, outcome,
};
use rustix::process::{Resource, Rlimit, Signal, getrlimit, prlimit};
use std::net::TcpStream;
use std::time::{Duration, Instant};

const NODES: usize = 3;

/// The log lines of a node that takes over, and of one that gives up its role.
const PROMOTED: &str = "to=active";
const DEMOTED: &str = "role changed from=active";

/// Long enough for the nodes to load a certificate before it expires.
const SHORT_LIFETIME: Duration = Duration::from_secs(5);
/// Twice the time after which a leader hands off, once it has run out of descriptors.
const OBSERVATION: Duration = Duration::from_secs(6);

fn builder(cluster: &Cluster) -> ClientBuilder {
    Client::builder()
        .servers(cluster.servers())
        .retry_for(TIMEOUT)
}

fn assert_served(client: &Client, key: &str) {
    drop(client.acquire(key).block().expect("free"));
}

/// Keeps `client` busy for `time`, and checks that node 0 has kept its role.
fn assert_first_node_keeps_serving(cluster: &Cluster, client: &Client, time: Duration) {
    let logged = cluster.log(0).len();
    let start = Instant::now();
    while start.elapsed() < time {
        assert_served(client, "busy");
        std::thread::sleep(Duration::from_millis(100));
    }

    assert!(!cluster.log(0)[logged..].contains(DEMOTED));
}

/// Waits until node `index` takes over, after its log had the length `logged`.
fn until_promoted(cluster: &Cluster, index: usize, logged: usize) {
    eventually(&format!("node {index} to take over"), || {
        cluster.log(index)[logged..].contains(PROMOTED)
    });
}

/// A cluster in which each node has its own certificate.
struct TlsCluster {
    cluster: Cluster,
    authority: Authority,
    dir: TempDir,
}

impl TlsCluster {
    fn start() -> Self {
        let mut this = Self {
            cluster: Cluster::stopped(NODES, &[Mode::Raft.argument()]),
            authority: Authority::new("ca"),
            dir: TempDir::new("ports"),
        };
        this.authority.write(&this.dir.join("ca"));

        for index in 0..NODES {
            this.issue(index, CertOptions::default());
            let mut command = this.cluster.command(index);
            command.arg("--tls-ca").arg(this.dir.join("ca"));
            for name in ["cert", "key"] {
                let path = this.dir.join(&format!("{name}{index}"));
                command.arg(format!("--tls-{name}")).arg(path);
            }
            this.cluster.start_node_with(index, command);
        }

        until_promoted(&this.cluster, 0, 0);
        eventually("all voters", || this.status().contains("3 of 3 voters"));
        this
    }

    fn issue(&self, index: usize, options: CertOptions) {
        let certificate = self.dir.join(&format!("cert{index}"));
        let key = self.dir.join(&format!("key{index}"));
        self.authority.issue(options, &certificate, &key);
    }

    /// Gives a running node a new certificate.
    fn renew(&self, index: usize, expiry: Expiry) {
        let options = CertOptions {
            expiry,
            ..CertOptions::default()
        };
        self.issue(index, options);
        self.cluster.node(index).signal(Signal::HUP);
    }

    fn client(&self) -> Client {
        let builder = builder(&self.cluster).ca_file(self.dir.join("ca"));
        builder.build().expect("a client")
    }

    /// Returns all output of `fairlock status`.
    fn status(&self) -> String {
        let mut command = fairlock(["status", "--servers", &self.cluster.list()]);
        command.env("FAIRLOCK_CA_FILE", self.dir.join("ca"));
        let status = outcome(command);
        status.out + &status.err
    }
}

#[test]
fn leader_with_expired_certificate_hands_off() {
    let tls = TlsCluster::start();
    let cluster = &tls.cluster;
    let holder = tls.client();
    let lock = holder.acquire("held").keep_alive().block().expect("free");

    // The next node takes over, and serves both the holder and a new client.
    let logged = cluster.log(1).len();
    tls.renew(0, Expiry::After(SHORT_LIFETIME));
    until_promoted(cluster, 1, logged);
    assert_served(&tls.client(), "new");
    lock.renew().block().expect("still held");

    let status = tls.status();
    assert!(status.contains("TLS certificate has expired"), "{status}");

    // With a new certificate, the first node leads again.
    let logged = cluster.log(0).len();
    tls.renew(0, Expiry::Year(4096));
    until_promoted(cluster, 0, logged);
    lock.renew().block().expect("still held");
    assert!(!cluster.log(0).contains("handoff failed"));
}

/// A handoff would leave the cluster to nodes that are about to reject each other.
#[test]
fn leader_stays_if_all_certificates_expire_moments_apart() {
    /// Outlasts the two failure timeouts for which the leader tolerates a fault.
    const GAP: Duration = Duration::from_secs(4);

    let tls = TlsCluster::start();
    let client = tls.client();
    assert_served(&client, "first");

    tls.renew(0, Expiry::After(SHORT_LIFETIME));
    for index in 1..NODES {
        tls.renew(index, Expiry::After(SHORT_LIFETIME + GAP));
    }

    let time = SHORT_LIFETIME + GAP + OBSERVATION;
    assert_first_node_keeps_serving(&tls.cluster, &client, time);
    tls.cluster.until_logged(1, "TLS certificate has expired");
}

/// Sets the soft limit on the open files of node `index`. The open ones remain usable.
fn limit_descriptors(cluster: &Cluster, index: usize, current: Option<u64>) {
    let limit = Rlimit {
        current,
        ..getrlimit(Resource::Nofile)
    };
    prlimit(Some(cluster.node(index).pid()), Resource::Nofile, limit).expect("set soft limit");
}

#[test]
fn leader_without_descriptors_hands_off() {
    let cluster = Mode::Raft.start(NODES, &[]);
    let holder = builder(&cluster).build().expect("a client");
    let lock = holder.acquire("held").keep_alive().block().expect("free");

    // The new client's dial reveals the shortage, and the next node then serves it.
    limit_descriptors(&cluster, 0, Some(0));
    assert_served(&builder(&cluster).build().expect("a client"), "new");
    lock.renew().block().expect("still held");

    // The first node cannot answer a status request, so its successor names the cause.
    cluster.until(1, |status| {
        field(status, "role") == "active" && status.contains("descriptors")
    });

    limit_descriptors(&cluster, 0, getrlimit(Resource::Nofile).maximum);
    cluster.until_synced(0);
    lock.renew().block().expect("still held");
    assert!(!cluster.log(0).contains("handoff failed"));
}

/// No client dials the followers, so only their own dials can reveal their shortage.
#[test]
fn leader_stays_if_no_node_has_descriptors() {
    let cluster = Mode::Raft.start(NODES, &[]);
    let client = builder(&cluster).build().expect("a client");
    assert_served(&client, "first");

    for index in 0..NODES {
        limit_descriptors(&cluster, index, Some(0));
    }
    let _waiting = TcpStream::connect(cluster.address(0)).expect("connect");

    cluster.until_logged(0, "accept failed");
    assert_first_node_keeps_serving(&cluster, &client, OBSERVATION);
}

#[test]
fn full_leader_keeps_its_role() {
    const MAX_CONNECTIONS: usize = 8;

    let limit = format!("--max-connections={MAX_CONNECTIONS}");
    let cluster = Mode::Raft.start(NODES, &[&limit]);
    let client = builder(&cluster).build().expect("a client");
    assert_served(&client, "first");

    // Connections are opened until the leader refuses one.
    let mut connections = Vec::new();
    eventually("a full leader", || {
        let mut connection = RawClient::connect(cluster.address(0));
        let reply = connection.request("P");
        connections.push(connection);
        reply.contains("busy")
    });

    assert_first_node_keeps_serving(&cluster, &client, OBSERVATION);
}

#[test]
fn leader_behind_stateful_firewall_hands_off() {
    let Some(network) = Network::create(NODES) else {
        return;
    };
    let cluster = crate::partitions::start_cluster(Mode::Raft, &network);
    let holder = builder(&cluster).build().expect("a client");
    let lock = holder.acquire("held").keep_alive().block().expect("free");

    // The new client asks both followers for a relay. Their dials fail, so the leader hands off.
    network.drop_new_connections(0, [Node(1), Node(2), Clients]);
    assert_served(&builder(&cluster).build().expect("a client"), "new");
    lock.renew().block().expect("still held");
    assert_eq!(field(&cluster.status(1), "role"), "active");

    network.heal();
    cluster.until_synced(0);
    lock.renew().block().expect("still held");
    assert!(!cluster.log(0).contains("handoff failed"));
}
