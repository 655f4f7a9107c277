//! One name for the whole cluster: a service address that leads to its active node, or a name that has the addresses of all.

use fairlock::__internal::Block;
use fairlock::Client;
use fairlock_processes::cluster::{Cluster, field};
use fairlock_processes::{Folder, LIMIT, binary, run, skip};
use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::process::Command;
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// Silence alone tells a client that waits for a lock only after this time.
const SILENCE: Duration = Duration::from_secs(10);

/// Method: the client knows the active node alone, and the others by what that one has said of them.
#[test]
fn who_waits_on_a_node_that_freezes_is_served_by_the_next_one_at_once() {
    let cluster = Cluster::start(3);
    let other = Client::new(cluster.servers()).expect("addresses");
    let held = other.acquire("k").block().expect("free");
    let client = Client::new(cluster.address(0).to_string()).expect("an address");
    let (told, granted) = mpsc::channel();
    let _waiting = client.acquire("k").submit(move |result| {
        let _ = told.send(result);
    });
    cluster.until(0, |status| field(status, "waiting") == "1");
    cluster.until(1, |status| field(status, "waiting") == "1");
    cluster.node(0).freeze();
    let frozen = Instant::now();
    assert!(held.release().block().expect("another node confirms it"));
    let lock = granted.recv_timeout(LIMIT).expect("another node grants it");
    let took = frozen.elapsed();
    println!("granted by another node after {took:?}");
    assert!(took < SILENCE, "{took:?}");
    drop(lock);
}

/// Method: the name has the addresses of all three nodes, that of the frozen one first. Its system takes connections for it.
#[test]
fn a_client_that_starts_finds_a_node_that_is_not_frozen() {
    let folder = Folder::new("names");
    fs::create_dir_all(&folder.0).expect("the folder can be made");
    let hosts = folder.0.join("hosts");
    let names = "127.0.0.1 cluster\n127.0.0.2 cluster\n127.0.0.3 cluster\n";
    fs::write(&hosts, names).expect("a file can be written");
    let with_names = |program: &str| {
        let mut command = Command::new("unshare");
        let script = "mount --bind \"$0\" /etc/hosts && exec \"$@\"";
        command.args(["--mount", "sh", "-c", script]).arg(&hosts);
        command.arg(program);
        command
    };
    if !with_names("true")
        .status()
        .is_ok_and(|status| status.success())
    {
        return skip("names with several addresses: another /etc/hosts needs root");
    }
    let mut cluster = Cluster::at(addresses_with_one_port(), &[], |_| Vec::new());
    (0..3).for_each(|index| cluster.bring_up(index));
    cluster.settle(0);
    cluster.node(0).freeze();
    let server = format!("cluster:{}", cluster.address(0).port());
    let mut command = with_names(binary().to_str().expect("a plain path"));
    command.args(["acquire", "--servers", &server, "k"]);
    let output = run(command);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}: {said}", output.status);
}

/// As the nodes behind one name have them.
fn addresses_with_one_port() -> Vec<SocketAddr> {
    loop {
        let first = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let port = first.local_addr().expect("it is bound").port();
        let hosts = [1, 2, 3].map(|host| SocketAddr::from(([127, 0, 0, host], port)));
        if hosts[1..]
            .iter()
            .all(|address| TcpListener::bind(address).is_ok())
        {
            return hosts.to_vec();
        }
    }
}
