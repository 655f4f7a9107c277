//! Clients that are configured with a single address or host name for the whole cluster.

use fairlock::__internal::Block;
use fairlock::Client;
use fairlock_processes::cluster::{Cluster, field};
use fairlock_processes::{TIMEOUT, TempDir, binary, run, skip};
use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::process::Command;
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// How long a waiting client would take to detect the failure from silence alone.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The client learns the standbys' addresses from the active node.
#[test]
fn waiter_fails_over_to_discovered_node() {
    let cluster = Cluster::start(3);
    let other = Client::new(cluster.servers()).expect("addresses");
    let held = other.acquire("k").block().expect("free");
    let client = Client::new(cluster.address(0).to_string()).expect("an address");
    let (sender, granted) = mpsc::channel();
    let _waiting = client.acquire("k").submit(move |result| {
        let _ = sender.send(result);
    });
    cluster.until(0, |status| field(status, "waiting") == "1");
    cluster.until(1, |status| field(status, "waiting") == "1");
    cluster.node(0).pause();
    let paused_at = Instant::now();
    assert!(held.release().block().expect("release after failover"));
    let lock = granted.recv_timeout(TIMEOUT).expect("grant after failover");
    let took = paused_at.elapsed();
    println!("granted by another node after {took:?}");
    assert!(took < IDLE_TIMEOUT, "{took:?}");
    drop(lock);
}

/// The name resolves to all three nodes. The first is paused, but its kernel accepts connections.
#[test]
fn new_client_skips_paused_address() {
    let dir = TempDir::new("names");
    fs::create_dir_all(&dir.0).expect("create directory");
    let hosts = dir.0.join("hosts");
    let names = "127.0.0.1 cluster\n127.0.0.2 cluster\n127.0.0.3 cluster\n";
    fs::write(&hosts, names).expect("write file");
    let with_hosts_file = |program: &str| {
        let mut command = Command::new("unshare");
        let script = "mount --bind \"$0\" /etc/hosts && exec \"$@\"";
        command.args(["--mount", "sh", "-c", script]).arg(&hosts);
        command.arg(program);
        command
    };
    if !with_hosts_file("true")
        .status()
        .is_ok_and(|status| status.success())
    {
        return skip("multi-address host name: replacing /etc/hosts needs root");
    }
    let mut cluster = Cluster::at(addresses_with_one_port(), &[], |_| Vec::new());
    (0..3).for_each(|index| cluster.start_node(index));
    cluster.until_synced(0);
    cluster.node(0).pause();
    let server = format!("cluster:{}", cluster.address(0).port());
    let mut command = with_hosts_file(binary().to_str().expect("UTF-8 path"));
    command.args(["acquire", "--servers", &server, "k"]);
    let output = run(command);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}: {stderr}", output.status);
}

/// Returns three loopback addresses with the same free port.
fn addresses_with_one_port() -> Vec<SocketAddr> {
    loop {
        let first = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let port = first.local_addr().expect("local address").port();
        let hosts = [1, 2, 3].map(|host| SocketAddr::from(([127, 0, 0, host], port)));
        if hosts[1..]
            .iter()
            .all(|address| TcpListener::bind(address).is_ok())
        {
            return hosts.to_vec();
        }
    }
}
