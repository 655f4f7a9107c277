//! Compares clients that a standby relays with direct ones: the throughput of one client, and how a
//! crowd fares when it is cut off from the active node and when that node is killed. The three
//! nodes use TLS and default settings. It needs root, `ip` and `nft`.
//!
//! ```sh
//! cargo build --release -p fairlock-server
//! cargo run --release -p fairlock-processes --example relays -- --raft
//! ```

use clap::Parser;
use fairlock::__internal::Block;
use fairlock::{Client, ClientBuilder, FollowRedirects, Lock};
use fairlock_processes::event_loop_time;
use fairlock_processes::network::{Host, Network};
use fairlock_test_support::certificates::{Authority, CertOptions};
use fairlock_test_support::{Cluster, TempDir, allow_open_files, eventually};
use std::ops::RangeInclusive;
use std::sync::mpsc;
use std::time::{Duration, Instant};

const NODES: usize = 3;
/// The node that is active in a new cluster.
const ACTIVE: usize = 0;

/// A margin, so that a slow recovery shows as a time rather than as an error.
const RETRY_FOR: Duration = Duration::from_secs(120);

/// The numbers of calls in flight for which the throughput is measured.
const DEPTHS: [usize; 2] = [1, 256];

/// A margin for a client's connection to each node, its relay and its dials.
const FILES_PER_CLIENT: u64 = 8;

#[derive(Parser)]
struct Options {
    /// The size of the crowd
    #[arg(long, default_value_t = 1000)]
    clients: usize,
    /// How long to measure each throughput
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// How often to repeat all measurements
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Run the cluster in Raft mode
    #[arg(long)]
    raft: bool,
}

/// How the clients reach the active node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Route {
    Direct,
    Relayed,
}

/// A new cluster in its own network. The fields are dropped in this order.
struct Site {
    cluster: Cluster,
    network: Network,
    certificates: TempDir,
}

impl Site {
    fn start(options: &Options) -> Site {
        let network = Network::create(NODES).expect("create the network");
        let addresses = network.addresses();

        let dir = TempDir::new("relays");
        let authority = Authority::new("test ca");
        authority.write(&dir.join("ca.pem"));
        let contents = CertOptions {
            names: addresses.iter().map(|node| node.ip().to_string()).collect(),
            ..CertOptions::default()
        };
        authority.issue(contents, &dir.join("node.pem"), &dir.join("node.key"));

        let mode = if options.raft { "raft" } else { "priority" };
        let arguments = [
            "--insecure",
            &format!("--cluster-mode={mode}"),
            &format!("--tls-cert={}", dir.file("node.pem")),
            &format!("--tls-key={}", dir.file("node.key")),
            &format!("--tls-ca={}", dir.file("ca.pem")),
        ];
        let mut cluster = Cluster::at(addresses, &arguments, network.prefix());
        for index in 0..NODES {
            cluster.start_node(index);
        }

        let site = Site {
            cluster,
            network,
            certificates: dir,
        };
        let monitor = site.client();
        eventually("synced standbys", || {
            let status = monitor.status().block().expect("a status");
            status.node == site.cluster.servers()[ACTIVE] && status.standbys.len() == NODES - 1
        });
        site
    }

    fn builder(&self) -> ClientBuilder {
        Client::builder()
            .ca_file(self.certificates.join("ca.pem"))
            .retry_for(RETRY_FOR)
            .on_log(|_| ())
    }

    fn client(&self) -> Client {
        let builder = self.builder().servers(self.cluster.servers());
        builder.build().expect("a client")
    }

    /// Silently drops the packets from all clients to the active node.
    fn cut(&self) {
        self.network.close_port(ACTIVE, [Host::Clients]);
    }

    /// Returns how often any node has become active.
    fn promotions(&self) -> usize {
        let count = |index| self.cluster.log(index).matches("to=active").count();
        (0..NODES).map(count).sum()
    }

    /// Returns the number of connections that the standbys relay.
    fn relays(&self) -> u64 {
        let count = |server: &String| {
            let builder = self.builder().follow_redirects(FollowRedirects::Listed);
            let client = builder.servers(server.as_str()).build().expect("a client");
            client.status().block().expect("a status").relays
        };
        self.cluster.servers()[ACTIVE + 1..].iter().map(count).sum()
    }

    /// Returns the CPU time of the standbys' event loops.
    fn standby_time(&self) -> Duration {
        let time = |index| event_loop_time(self.cluster.node(index));
        (ACTIVE + 1..NODES).map(time).sum()
    }
}

fn main() {
    let options = Options::parse();
    allow_open_files(FILES_PER_CLIENT * options.clients as u64);

    for round in 1..=options.rounds {
        println!("round {round}");
        measure_throughput(&options);
        measure_crowd(&options, Route::Direct);
        measure_crowd(&options, Route::Relayed);
    }

    // The results are unreliable if this exceeds the number of cores.
    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    print!("load average {load}");
}

/// Prints the acquire and release pairs per second of one client, before and after a cut.
fn measure_throughput(options: &Options) {
    let site = Site::start(options);
    let client = site.client();
    let promotions = site.promotions();

    for route in [Route::Direct, Route::Relayed] {
        if route == Route::Relayed {
            site.cut();
        }
        // The first call waits for the connection, so it is not measured.
        serve(std::slice::from_ref(&client));

        for depth in DEPTHS {
            let callers = vec![client.clone(); depth];
            let standby_time = site.standby_time();
            let start = Instant::now();
            let mut pairs = 0;
            while start.elapsed().as_secs() < options.seconds {
                serve(&callers);
                pairs += depth as u32;
            }

            let rate = f64::from(pairs) / start.elapsed().as_secs_f64();
            let cost = (site.standby_time() - standby_time) / pairs;
            println!(
                "  {route:?}, {depth} in flight: {rate:.0} pairs/s, {cost:.1?} of the standbys' \
                 event loops per pair, {} relays, {} failovers",
                site.relays(),
                site.promotions() - promotions
            );
        }
    }
}

/// Prints how long a crowd of holders goes without grants after the cut, if there is one, and after
/// a crash of the active node.
fn measure_crowd(options: &Options, route: Route) {
    let mut site = Site::start(options);
    let mut clients = Vec::new();
    let mut locks = Vec::new();
    for number in 0..options.clients {
        let client = site.client();
        let acquire = client.acquire(format!("held-{number}")).keep_alive();
        locks.push(acquire.block().expect("the key is free"));
        clients.push(client);
    }

    if route == Route::Relayed {
        let promotions = site.promotions();
        site.cut();
        let (first, last) = serve(&clients).into_inner();
        println!(
            "  {} clients cut off: first served after {first:.2?}, all after {last:.2?}, \
             {} relays, {} failovers",
            clients.len(),
            site.relays(),
            site.promotions() - promotions
        );
    }

    site.cluster.kill(ACTIVE);
    let (first, last) = serve(&clients).into_inner();
    let is_lost = |lock: &&Lock| !lock.release().block().expect("a release");
    println!(
        "  {route:?}, kill -9: first served after {first:.2?}, all after {last:.2?}, {} locks lost",
        locks.iter().filter(is_lost).count()
    );
}

/// Has all callers acquire a key of their own at once, and release it. Returns the times until the
/// first and the last grant.
fn serve(callers: &[Client]) -> RangeInclusive<Duration> {
    let start = Instant::now();
    let (sender, results) = mpsc::channel();
    for (number, client) in callers.iter().enumerate() {
        let sender = sender.clone();
        client.acquire(number.to_string()).submit(move |result| {
            let granted_after = start.elapsed();
            match result {
                Ok(lock) => drop(lock.release().submit(move |result| {
                    let _ = sender.send(result.map(|_| granted_after));
                })),
                Err(error) => drop(sender.send(Err(error))),
            }
        });
    }

    let results = results.iter().take(callers.len());
    let mut times = Vec::from_iter(results.map(|result| result.expect("a grant and its release")));
    times.sort_unstable();
    times[0]..=times[times.len() - 1]
}
