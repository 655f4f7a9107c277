//! A virtual network with fault injection: one namespace per node, joined by a bridge that the test
//! process also uses. Needs root.

use fairlock_test_support::skip;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

/// The port of every node. Each has its own address, so the ports cannot conflict.
const PORT: u16 = 7420;
/// The last octet of the test process's address. Those of the nodes count up from 1.
const CLIENTS_OCTET: u8 = 254;

/// Returns a number that the networks of concurrent tests are unlikely to share.
fn next_network_number() -> u32 {
    /// Further networks of a process take the numbers of the next process ID.
    const NUMBERS_PER_PROCESS: u32 = 8;
    static NEXT: AtomicU32 = AtomicU32::new(0);

    let index = NEXT.fetch_add(1, Ordering::Relaxed);
    std::process::id() * NUMBERS_PER_PROCESS + index
}

/// Maps a network's number to a subnet in an arbitrary private range, from 10.180.0.0/24 to
/// 10.239.249.0/24.
fn subnet(number: u32) -> Ipv4Addr {
    const LOWEST_SECOND_OCTET: u32 = 180;
    const SECOND_OCTETS: u32 = 60;
    const THIRD_OCTETS: u32 = 250;

    let second = LOWEST_SECOND_OCTET + number % SECOND_OCTETS;
    let third = number / SECOND_OCTETS % THIRD_OCTETS;
    Ipv4Addr::new(10, second as u8, third as u8, 0)
}

/// The namespaces and the bridge, deleted on drop. Drop the nodes first.
pub struct Network {
    /// A unique prefix for interface and namespace names.
    name: String,
    /// The address of the /24 subnet.
    subnet: Ipv4Addr,
    size: usize,
}

/// A source or destination of packets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Host {
    /// The node with this index.
    Node(usize),
    /// The test process.
    Clients,
}

impl Network {
    /// Creates the network. Without the privileges, records a skip and returns `None`.
    #[must_use]
    pub fn create(size: usize) -> Option<Network> {
        let number = next_network_number();
        let network = Network {
            // Six digits leave room for suffixes within the 15 bytes of an interface name.
            name: format!("flk{}", number % 1_000_000),
            subnet: subnet(number),
            size,
        };

        if network.set_up().is_err() {
            skip("partitions: network namespaces and nft need root");
            return None;
        }

        for index in 0..size {
            network.add_host(index);
        }
        Some(network)
    }

    /// Creates the bridge, and checks that `nft` works. Both fail without the privileges.
    fn set_up(&self) -> Result<(), String> {
        let bridge = &self.name;
        let address = self.ip(Host::Clients);
        run("ip", &format!("link add {bridge} type bridge"))?;
        run("ip", &format!("addr add {address}/24 dev {bridge}"))?;
        run("ip", &format!("link set {bridge} up"))?;

        run("nft", "list tables")
    }

    /// Creates a node's namespace, connects it to the bridge and adds an empty packet filter.
    fn add_host(&self, index: usize) {
        let bridge = &self.name;
        let namespace = self.namespace(index);
        let outer = format!("{namespace}a");
        let inner = format!("{namespace}b");
        let address = self.ip(Host::Node(index));

        for step in [
            format!("netns add {namespace}"),
            format!("link add {outer} type veth peer name {inner} netns {namespace}"),
            format!("link set {outer} master {bridge} up"),
            format!("-n {namespace} addr add {address}/24 dev {inner}"),
            format!("-n {namespace} link set {inner} up"),
            format!("-n {namespace} link set lo up"),
        ] {
            run("ip", &step).expect("configure the network");
        }

        for step in [
            "add table inet faults",
            "add chain inet faults in { type filter hook input priority 0 ; }",
            "add chain inet faults out { type filter hook output priority 0 ; }",
        ] {
            self.nft(index, step);
        }
    }

    fn namespace(&self, index: usize) -> String {
        format!("{}n{index}", self.name)
    }

    fn ip(&self, host: Host) -> Ipv4Addr {
        let last = match host {
            Host::Node(index) => 1 + index as u8,
            Host::Clients => CLIENTS_OCTET,
        };
        let [first, second, third, _] = self.subnet.octets();
        Ipv4Addr::new(first, second, third, last)
    }

    /// Returns the nodes' listen addresses.
    #[must_use]
    pub fn addresses(&self) -> Vec<SocketAddr> {
        let address = |index| SocketAddr::new(IpAddr::V4(self.ip(Host::Node(index))), PORT);
        (0..self.size).map(address).collect()
    }

    /// Returns the wrapper command that runs a program in a node's namespace.
    pub fn prefix(&self) -> impl Fn(usize) -> Vec<String> + Send + Sync + 'static {
        let name = self.name.clone();
        move |index| {
            let namespace = format!("{name}n{index}");
            ["ip", "netns", "exec", &namespace]
                .map(str::to_owned)
                .to_vec()
        }
    }

    /// Drops all packets in one direction.
    pub fn block(&self, from: Host, to: Host) {
        // The receiver drops the packets if it is a node, and otherwise the sender does.
        match (from, to) {
            (_, Host::Node(index)) => {
                self.nft(
                    index,
                    &format!("add rule inet faults in ip saddr {} drop", self.ip(from)),
                );
            }
            (Host::Node(index), Host::Clients) => {
                self.nft(
                    index,
                    &format!("add rule inet faults out ip daddr {} drop", self.ip(to)),
                );
            }
            // The test process has no packet filter.
            (Host::Clients, Host::Clients) => {}
        }
    }

    /// Drops all packets from one group of nodes to another.
    pub fn block_all(&self, from: &[usize], to: &[usize]) {
        let sources: Vec<String> = from
            .iter()
            .map(|index| self.ip(Host::Node(*index)).to_string())
            .collect();
        let sources = sources.join(",");
        for index in to {
            self.nft(
                *index,
                &format!("add rule inet faults in ip saddr {{ {sources} }} drop"),
            );
        }
    }

    /// Drops all packets between two hosts.
    pub fn partition(&self, one: Host, other: Host) {
        self.block(one, other);
        self.block(other, one);
    }

    /// Drops the packets that `sources` send to a node's port, as a firewall on that node would.
    /// The connections that the node opens itself still work.
    pub fn close_port(&self, index: usize, sources: impl IntoIterator<Item = Host>) {
        for source in sources {
            let source = self.ip(source);
            self.nft(
                index,
                &format!("add rule inet faults in ip saddr {source} tcp dport {PORT} drop"),
            );
        }
    }

    /// Like [`Self::close_port`], but the open connections continue, as behind a stateful firewall.
    pub fn drop_new_connections(&self, index: usize, sources: impl IntoIterator<Item = Host>) {
        for source in sources {
            let packets = format!(
                "ip saddr {} tcp dport {PORT} tcp flags syn",
                self.ip(source)
            );
            self.nft(index, &format!("add rule inet faults in {packets} drop"));
        }
    }

    /// Drops a random share of a node's incoming packets.
    pub fn drop_packets(&self, to: usize, percent: u32) {
        self.nft(
            to,
            &format!("add rule inet faults in numgen random mod 100 < {percent} drop"),
        );
    }

    /// Removes all faults.
    pub fn heal(&self) {
        for index in 0..self.size {
            self.heal_node(index);
        }
    }

    /// Removes the faults that drop packets to a node, or from it to the test process.
    pub fn heal_node(&self, index: usize) {
        self.nft(index, "flush table inet faults");
    }

    fn nft(&self, index: usize, step: &str) {
        let step = format!("netns exec {} nft {step}", self.namespace(index));
        run("ip", &step).expect("configure the network");
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // After a failed `create`, some of these do not exist.
        for index in 0..self.size {
            let _ = run("ip", &format!("netns del {}", self.namespace(index)));
        }
        let _ = run("ip", &format!("link del {}", self.name));
    }
}

/// Runs a program with space-separated arguments, and discards its output.
fn run(program: &str, arguments: &str) -> Result<(), String> {
    let status = Command::new(program)
        .args(arguments.split(' '))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();

    match status {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("{program} {arguments}: {status}")),
        Err(error) => Err(format!("{program} {arguments}: {error}")),
    }
}
