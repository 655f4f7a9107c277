//! A virtual network with fault injection: one namespace per node, joined by a bridge that the test
//! process also uses. Needs root.

use fairlock_test_support::skip;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

const PORT: u16 = 7420;

/// The namespaces and the bridge, deleted on drop. Drop the nodes first.
pub struct Network {
    /// A unique prefix for interface and namespace names.
    name: String,
    subnet: [u8; 2],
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
        static NEXT: AtomicU32 = AtomicU32::new(0);
        // Tests run in parallel, so derive the name and the subnet from the process ID. The subnets
        // range from 10.180.0.0/24 to 10.239.249.0/24.
        let number = std::process::id() * 8 + NEXT.fetch_add(1, Ordering::Relaxed);
        let network = Network {
            name: format!("flk{}", number % 1_000_000),
            subnet: [180 + (number % 60) as u8, (number / 60 % 250) as u8],
            size,
        };

        let bridge = &network.name;
        let own = format!("{}/24", network.ip(Host::Clients));
        let steps = [
            format!("link add {bridge} type bridge"),
            format!("addr add {own} dev {bridge}"),
            format!("link set {bridge} up"),
        ];
        if !steps.iter().all(|step| run_quietly("ip", step)) || !run_quietly("nft", "list tables") {
            skip("partitions: network namespaces and nft need root");
            return None;
        }

        for index in 0..size {
            network.add_host(index);
        }
        Some(network)
    }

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
            assert!(run_quietly("ip", &step), "ip {step}");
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
            Host::Clients => 254,
        };
        Ipv4Addr::new(10, self.subnet[0], self.subnet[1], last)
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
        assert!(run_quietly("ip", &step), "ip {step}");
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for index in 0..self.size {
            run_quietly("ip", &format!("netns del {}", self.namespace(index)));
        }
        run_quietly("ip", &format!("link del {}", self.name));
    }
}

fn run_quietly(program: &str, arguments: &str) -> bool {
    let mut command = Command::new(program);
    command.args(arguments.split(' ')).stdout(Stdio::null());
    command.stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}
