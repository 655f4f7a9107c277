//! Clients or strangers dial a TLS node faster than it can answer.

use crate::Mode;
use fairlock::__internal::Block;
use fairlock::{Client, Lock};
use fairlock_processes::event_loop_time;
use fairlock_test_support::{
    Cluster, Node, TIMEOUT, TempDir, certificates, eventually, free_address, serve, wait_for,
};
use rustix::process::Signal;
use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

in_both_modes!(restarted_node_takes_over_after_the_storm);

/// The number of connections to the restarted node.
const CONNECTIONS: usize = 100;
/// The storm counts as over once this many connections are restored. The remaining dials may be too
/// few to keep the node overloaded, and it is then allowed to take over.
const MOST_CONNECTIONS: usize = CONNECTIONS * 9 / 10;
/// The throttled node needs this long for all handshakes, but the clients dial every 3 s.
const STORM: Duration = Duration::from_secs(7);
/// A longer pause of the throttled node could count as a failure.
const MAX_PAUSE: Duration = Duration::from_millis(200);
/// How long the throttled node runs between two pauses.
const TIME_SLICE: Duration = Duration::from_millis(5);
/// The limit for restoring the connections. This is a margin: the storm itself takes [`STORM`].
const RESTORE_TIMEOUT: Duration = TIMEOUT.saturating_mul(2);
/// The log message of a node that is behind with its handshakes (Limits 10).
const OVERLOADED: &str = "overloaded with TLS handshakes";

/// A large key makes a handshake expensive in any build, so that few clients are enough.
const STORM_KEY_BITS: u32 = 3072;
/// A flooded node is not throttled, so it needs an even larger key: it is only overloaded if a
/// handshake takes longer than the millisecond between two dials of [`flood`].
const FLOOD_KEY_BITS: u32 = 4096;

/// Clients that count the connections that they establish to one node.
struct Fleet {
    clients: Vec<Client>,
    established: Arc<AtomicUsize>,
    /// The CPU time that the node needs for all of them.
    cost: Duration,
}

impl Fleet {
    /// Opens [`CONNECTIONS`] connections to `node`, and measures their cost.
    fn connect(dir: &TempDir, servers: &[String], node: &Node) -> Self {
        // A client has two connections to a single address.
        let count = if servers.len() == 1 {
            CONNECTIONS / 2
        } else {
            CONNECTIONS
        };

        let established = Arc::new(AtomicUsize::new(0));
        let mut clients = Vec::new();
        let mut costs = Vec::new();
        for _ in 0..count {
            let before = event_loop_time(node);
            let client = counting_client(dir, servers, node, Arc::clone(&established));
            client.connected().block().expect("connect");
            costs.push(event_loop_time(node) - before);
            clients.push(client);
        }

        eventually("all connections", || {
            established.load(Ordering::Relaxed) >= CONNECTIONS
        });

        // Extrapolate from the median. The sum would include the node's other work, which grows if
        // the machine is slow.
        costs.sort();
        Self {
            clients,
            established,
            cost: costs[count / 2] * count as u32,
        }
    }

    /// Starts to count the connections to the restarted node. The old process must have exited,
    /// because clients also redial it while it stops.
    fn forget_connections(&self) {
        self.established.store(0, Ordering::Relaxed);
    }

    /// Pauses the restarted `node` whenever it exceeds its share of a core, as a CPU quota does,
    /// until [`MOST_CONNECTIONS`] are restored. Calls `check` meanwhile.
    fn throttle_until_restored(&self, node: &Node, check: impl Fn()) {
        let share = self.cost.div_duration_f64(STORM);
        let start = Instant::now();
        let mut paid_for = event_loop_time(node);

        loop {
            let restored = self.established.load(Ordering::Relaxed);
            let progress = format!("{restored} connections after {:?}", start.elapsed());
            if restored >= MOST_CONNECTIONS {
                println!("{progress}, with {share:.3} of a core");
                return;
            }
            assert!(start.elapsed() < RESTORE_TIMEOUT, "only {progress}");

            let resumed_at = Instant::now();
            sleep(TIME_SLICE);
            node.signal(Signal::STOP);
            check();

            // Keep the node stopped until its share of a core has paid for the time that it used.
            let used = event_loop_time(node);
            let earned_in = (used - paid_for).div_f64(share);
            paid_for = used;
            let pause = earned_in.saturating_sub(resumed_at.elapsed());
            sleep(pause.min(MAX_PAUSE));
            node.signal(Signal::CONT);
        }
    }
}

/// Returns a client that increments `established` whenever it connects to `node`.
fn counting_client(
    dir: &TempDir,
    servers: &[String],
    node: &Node,
    established: Arc<AtomicUsize>,
) -> Client {
    let address = node.address().to_string();
    Client::builder()
        .servers(servers.to_vec())
        .ca_file(dir.join("rsa.pem"))
        .retry_for(TIMEOUT)
        .on_log(move |record| {
            let is_connection = matches!(record.event, "connected" | "reconnected");
            if is_connection && record.server.as_ref() == Some(&address) {
                established.fetch_add(1, Ordering::Relaxed);
            }
        })
        .build()
        .expect("a client")
}

/// Returns how often a node has become active. These tests read the log, because a status request
/// would need a handshake with the overloaded node.
fn promotions(cluster: &Cluster, index: usize) -> usize {
    cluster.log(index).matches("to=active").count()
}

/// Writes an RSA key of that size and its certificate, and returns the options that use them.
fn tls_arguments(dir: &TempDir, bits: u32) -> Vec<String> {
    let certificate = dir.file("rsa.pem");
    let key = dir.file("rsa.key");
    certificates::write_rsa(bits, certificate.as_ref(), key.as_ref());
    vec![
        format!("--tls-cert={certificate}"),
        format!("--tls-key={key}"),
        format!("--tls-ca={certificate}"),
    ]
}

/// If the node spent its time on handshakes whose clients have given up, none would ever complete.
#[test]
fn single_node_restores_its_connections_despite_the_storm() {
    let dir = TempDir::new("storm");
    let arguments = tls_arguments(&dir, STORM_KEY_BITS);
    let address = free_address();
    let start = || {
        let mut command = serve();
        command.args([
            "--listen",
            &address.to_string(),
            "--data-dir",
            &dir.file("data"),
        ]);
        command.args(&arguments);
        Node::spawn(command)
    };

    // Stop the node and wait for its exit, so that all clients start to dial.
    let mut node = start();
    let fleet = Fleet::connect(&dir, &[address.to_string()], &node);
    node.signal(Signal::TERM);
    node.status();
    fleet.forget_connections();

    // The restarted node makes progress although it is overloaded.
    let mut node = start();
    fleet.throttle_until_restored(&node, || {});
    node.wait_for_stderr(OVERLOADED);
}

/// Holders may be unable to reach an overloaded node, so it must not preempt (Limits 10).
fn restarted_node_takes_over_after_the_storm(mode: Mode) {
    /// The number of clients that hold a lock throughout. The exact number does not matter.
    const HOLDERS: usize = 20;
    /// The default lease, which is renewed automatically.
    const LEASE: Duration = Duration::from_secs(30);

    let dir = TempDir::new("storm");
    let tls = tls_arguments(&dir, STORM_KEY_BITS);
    let mut arguments: Vec<_> = tls.iter().map(String::as_str).collect();
    arguments.push(mode.argument());
    let mut cluster = Cluster::stopped(3, &arguments);
    for index in 0..3 {
        cluster.start_node(index);
    }
    eventually("node 0 to become active", || promotions(&cluster, 0) > 0);

    // The clients are configured with node 0 and its successor.
    let fleet = Fleet::connect(&dir, &cluster.servers()[..2], cluster.node(0));
    let mut locks: Vec<Lock> = Vec::new();
    for (key, client) in fleet.clients.iter().take(HOLDERS).enumerate() {
        let acquire = client.acquire(key.to_string()).lease(LEASE);
        locks.push(acquire.keep_alive().block().expect("free"));
    }

    cluster.stop(0);
    let before = promotions(&cluster, 0);
    let logged = cluster.log(0).len();

    // Restart node 0 only after a renewal has shown that its successor serves.
    // A node that starts during the failover could win it, because the storm has not yet begun.
    locks[0].renew().block().expect("still held");
    fleet.forget_connections();
    cluster.start_node(0);

    // Node 0 stays a standby while the clients' dials overload it.
    fleet.throttle_until_restored(cluster.node(0), || {
        assert_eq!(
            promotions(&cluster, 0),
            before,
            "took over during the storm"
        );
    });
    assert!(cluster.log(0)[logged..].contains(OVERLOADED));

    // Afterwards it takes over, and no lock is lost.
    eventually("node 0 to take over", || promotions(&cluster, 0) > before);
    for lock in locks {
        lock.renew().block().expect("still held");
    }
}

/// Replays `hello` at each target about a thousand times a second, until `is_done`.
fn flood(targets: &[SocketAddr], hello: &[u8], is_done: impl Fn() -> bool) {
    // With the time for the dials themselves, this makes about one dial per millisecond.
    const DIALS_PER_BURST: usize = 4;
    const PAUSE: Duration = Duration::from_millis(3);
    /// A target that is down or whose backlog is full must not hold up the flood of the others.
    const CONNECT_TIMEOUT: Duration = Duration::from_millis(10);
    /// Only the newest sockets stay open, which keeps this process within its descriptor limit.
    const MAX_OPEN: usize = 200;

    let mut open = VecDeque::new();
    while !is_done() {
        for target in targets.iter().cycle().take(DIALS_PER_BURST * targets.len()) {
            if let Ok(mut socket) = TcpStream::connect_timeout(target, CONNECT_TIMEOUT) {
                // A reset leaves no port in `TIME_WAIT`.
                let _ = rustix::net::sockopt::set_socket_linger(&socket, Some(Duration::ZERO));
                let _ = socket.write_all(hello);
                open.push_back(socket);
            }
        }

        open.drain(..open.len().saturating_sub(MAX_OPEN));
        sleep(PAUSE);
    }
}

/// Returns the first bytes that a dialer sends to `listener`, which must be non-blocking.
fn receive_client_hello(listener: &TcpListener) -> Vec<u8> {
    /// More than the size of a ClientHello.
    const BUFFER_BYTES: usize = 4096;

    wait_for("a ClientHello", || {
        let (mut socket, _) = listener.accept().ok()?;
        let mut hello = [0; BUFFER_BYTES];
        let len = socket.read(&mut hello).ok()?;
        (len > 0).then(|| hello[..len].to_vec())
    })
}

/// The stranger replays a real peer's ClientHello, which it received at a stopped node's address.
#[test]
fn raft_elects_a_leader_during_a_flood() {
    let dir = TempDir::new("flood");
    // Generating this key can take half a minute on a busy machine.
    let mut tls = tls_arguments(&dir, FLOOD_KEY_BITS);
    let secret = dir.file("secret");
    std::fs::write(&secret, "only for the peers").expect("write the secret");
    tls.push(format!("--cluster-secret-file={secret}"));
    let mut arguments: Vec<_> = tls.iter().map(String::as_str).collect();
    arguments.push(Mode::Raft.argument());
    let mut cluster = Cluster::stopped(3, &arguments);

    // Record a ClientHello at the address of node 0.
    let listener = TcpListener::bind(cluster.address(0)).expect("listen");
    listener.set_nonblocking(true).expect("set socket option");
    cluster.start_node(1);
    cluster.start_node(2);
    let hello = receive_client_hello(&listener);
    drop(listener);

    // Form the cluster, with node 0 as its leader.
    cluster.start_node(0);
    cluster.until_logged(0, "to=active");
    for index in 1..3 {
        cluster.until_logged(index, "to=standby");
    }

    // Kill node 2 as well as the leader. An election over open connections would need no handshake.
    cluster.kill(2);
    cluster.kill(0);
    let elections = |cluster: &Cluster| promotions(cluster, 1) + promotions(cluster, 2);
    let before = elections(&cluster);

    // Node 2 returns during the flood, and must still connect to node 1 to elect a leader.
    let targets = [cluster.address(1), cluster.address(2)];
    std::thread::scope(|scope| {
        // The flood ends when `running` is dropped, which also happens if an assertion fails.
        let running = Arc::new(());
        let watcher = Arc::downgrade(&running);
        scope.spawn(move || flood(&targets, &hello, || watcher.strong_count() == 0));

        cluster.until_logged(1, OVERLOADED);
        cluster.start_node(2);
        eventually("a new leader", || elections(&cluster) > before);
    });
}
