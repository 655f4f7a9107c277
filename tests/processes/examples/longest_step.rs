//! Reports the longest step of the event loop, in CPU time, for operations on many items.
//!
//! ```sh
//! cargo run --release -p fairlock-processes --example longest_step -- [ITEMS] [KEY_BYTES]
//! ```
//!
//! It drives nodes without I/O, in virtual time. A step is one input and all the output that
//! follows it. The defaults are a million items and 36-byte keys. It fails if a step exceeds 50 ms.

use clap::Parser;
use fairlock_engine::acl::{Credential, Permission, User};
use fairlock_engine::cluster::{DialError, Membership};
use fairlock_engine::io::MAX_READ;
use fairlock_engine::journal::{
    self, DiskCompletion, DiskQueue, Durability, FileContents, JournalConfig,
};
use fairlock_engine::locks::EngineStats;
use fairlock_engine::raft::{RaftEvent, RaftRequest};
use fairlock_engine::secret::Secret;
use fairlock_engine::time::{Now, Time};
use fairlock_engine::{Config, Input, Node, Output, SocketId};
use fairlock_protocol::limits::KEY_BYTES;
use fairlock_protocol::{Millis, Role};
use rustix::time::{ClockId, clock_gettime};
use std::collections::{BTreeMap, VecDeque};
use std::mem::take;
use std::process::ExitCode;
use std::time::Duration;

/// The longest acceptable step, as stated in `docs/performance.md`.
const BOUND: Duration = Duration::from_millis(50);
const ADDRESSES: [&str; 2] = ["a:1", "b:1"];
/// An arbitrary start for the clock, far from [`Time::IMMEDIATELY`].
const START_TIME: Time = Time(1 << 40);
/// The epoch in which node 0 leads in Raft mode.
const FIRST_EPOCH: u64 = 1;
/// The virtual time that passes in each round.
const ROUND_MICROS: u64 = 500;
/// A slow disk, so that Raft batches fill up.
const ROUNDS_PER_COMMIT: u64 = 40;
/// Long enough that leases expire only when the clock jumps.
const LEASE_SECONDS: u64 = 3600;
/// How far the clock jumps to expire the leases: twice their length.
const EXPIRY_JUMP: Millis = Millis(2 * 1000 * LEASE_SECONDS);
/// A lease that outlasts [`EXPIRY_JUMP`].
const LONG_LEASE_SECONDS: u64 = 4 * LEASE_SECONDS;
/// The room for a number in front of a key.
const MAX_NUMBER_DIGITS: usize = 12;

#[derive(Parser)]
struct Options {
    /// The number of locks, holders, waiters or observers
    #[arg(default_value_t = 1_000_000)]
    items: usize,
    /// The length of each key
    #[arg(default_value_t = 36)]
    key_bytes: usize,
}

impl Options {
    /// Returns the key of the scenarios in which all items have the same one.
    fn common_key(&self) -> String {
        "k".repeat(self.key_bytes.min(KEY_BYTES - MAX_NUMBER_DIGITS))
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Mode {
    Priority,
    Raft,
}

/// The kind of item that fills the table.
#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Locks,
    Holders,
    Waiters,
    Observers,
}

impl Kind {
    const ALL: [Self; 4] = [Self::Locks, Self::Holders, Self::Waiters, Self::Observers];

    fn label(self) -> &'static str {
        match self {
            Self::Locks => "locks",
            Self::Holders => "holders of one key",
            Self::Waiters => "waiters for one key",
            Self::Observers => "observers",
        }
    }

    /// Returns the requests that add the items. A wait of `-` tries once, and 0 has no limit.
    fn requests(self, options: &Options) -> impl Iterator<Item = String> {
        let key = options.common_key();
        let width = options.key_bytes;
        (0..options.items).map(move |n| match self {
            Self::Locks => format!("A {n:0width$} {LEASE_SECONDS} - #{n}"),
            Self::Holders => format!("A {key} {LEASE_SECONDS} - mode=shared #{n}"),
            Self::Waiters => format!("A {key} {LEASE_SECONDS} 0 #{n}"),
            Self::Observers => format!("O {n:0width$} - #{n}"),
        })
    }
}

fn cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).expect("a positive time")
}

/// Returns the only user, whose credentials [`World::send`] uses.
fn users(permissions: &[Permission]) -> Vec<User> {
    let credential = Credential::Password(Secret::new("pw"));
    vec![User::new("app".into(), vec![credential], permissions, None)]
}

/// A node, and the parts of a driver that only it uses.
struct Server {
    node: Node,
    inbound: BTreeMap<SocketId, VecDeque<u8>>,
    outbound: BTreeMap<SocketId, Vec<u8>>,
    /// The outputs that complete in a later round.
    pending: Vec<Output>,
    /// The longest step since the last report.
    longest: Duration,
}

impl Server {
    /// Handles one input and all the output that follows it, and records the CPU time.
    fn step(&mut self, now: Now, input: Input<'_>) {
        let start = cpu_time();
        self.node.handle(now, input);

        while let Some(output) = self.node.poll_output(now) {
            let input = match output {
                Output::Send { socket, data } => {
                    let len = data.len();
                    self.outbound
                        .entry(socket)
                        .or_default()
                        .extend_from_slice(&data);
                    Input::Sent { socket, len }
                }
                Output::Disk(job) if job.queue == DiskQueue::Inline => completed(job.queue),
                Output::Close(socket) => Input::Closed(socket),
                output => {
                    self.pending.push(output);
                    continue;
                }
            };
            self.node.handle(now, input);
        }

        self.longest = self.longest.max(cpu_time() - start);
    }

    fn accept(&mut self, now: Now) -> SocketId {
        let address = "10.0.0.1:7420".parse().expect("an address");
        let socket = self.node.accept(now, address, address).expect("running");
        self.step(now, Input::Connected(socket));
        socket
    }

    /// Reads once from each socket, and then runs the timers.
    fn poll(&mut self, now: Now) {
        for socket in Vec::from_iter(self.inbound.keys().copied()) {
            let capacity = self.node.read_capacity(socket).min(MAX_READ);
            let queue = self.inbound.get_mut(&socket).expect("listed above");
            let len = capacity.min(queue.len());
            if len > 0 {
                let data = &Vec::from_iter(queue.drain(..len));
                self.step(now, Input::Received { socket, data });
            }
        }

        let timeout = self.node.poll_timeout();
        if timeout.is_some_and(|time| time <= now.time) {
            self.step(now, Input::Timeout);
        }
    }

    /// Returns whether the node has work left.
    fn is_busy(&self) -> bool {
        /// Less unread input than this, such as a heartbeat, does not count as work.
        const IDLE_BYTES: usize = 1000;

        !self.pending.is_empty()
            || self.inbound.values().any(|bytes| bytes.len() > IDLE_BYTES)
            || self.node.poll_timeout() == Some(Time::IMMEDIATELY)
    }
}

/// Returns the index of the other node.
fn peer_of(index: usize) -> usize {
    1 - index
}

fn completed(queue: DiskQueue) -> Input<'static> {
    let result = Ok(());
    Input::Disk(DiskCompletion { queue, result })
}

/// One direction of a connection between the nodes.
struct Link {
    sender: usize,
    sender_socket: SocketId,
    receiver_socket: SocketId,
}

/// Up to two nodes. In Raft mode, node 0 leads and node 1 applies its batches.
struct World {
    mode: Mode,
    now: Now,
    servers: [Option<Server>; 2],
    links: Vec<Link>,
    partitioned: bool,
    /// The number of lines that clients have received.
    replies: usize,
    /// The longest step in any report so far.
    longest: Duration,
}

impl World {
    /// Starts node 0, and waits until it is active.
    fn new(mode: Mode) -> Self {
        let mut world = Self {
            mode,
            now: Now {
                time: START_TIME,
                wall: 1,
            },
            servers: [None, None],
            links: Vec::new(),
            partitioned: false,
            replies: 0,
            longest: Duration::ZERO,
        };

        world.start(0);
        if mode == Mode::Raft {
            world.start(1);
            let epoch = FIRST_EPOCH;
            world.input(0, Input::Raft(RaftEvent::BecameLeader { epoch }));
        }
        world.run(|world| world.is_active(0));
        world
    }

    /// Starts a node with an empty table, and without the limits that a million items would reach.
    fn start(&mut self, index: usize) {
        let mut config = Config {
            raft: self.mode == Mode::Raft,
            users: Some(users(&Permission::ALL)),
            idle_timeout: Millis(u64::MAX),
            max_output_buffer: u64::MAX,
            ..Config::default()
        };
        config.engine.max_memory = u64::MAX;
        config.cluster.membership = Membership::new(ADDRESSES, ADDRESSES[index]).expect("valid");

        let journal = JournalConfig {
            durability: match self.mode {
                Mode::Priority => Durability::Write,
                Mode::Raft => Durability::Ephemeral,
            },
            ..JournalConfig::default()
        };
        let recovered =
            journal::recover(journal, self.now, &FileContents::new()).expect("no files");

        let mut entropy = [0; 32];
        fastrand::fill(&mut entropy);
        self.servers[index] = Some(Server {
            node: Node::new(config, self.now, recovered, entropy),
            inbound: BTreeMap::new(),
            outbound: BTreeMap::new(),
            pending: Vec::new(),
            longest: Duration::ZERO,
        });
        self.input(index, Input::Timeout);
    }

    fn kill(&mut self, index: usize) {
        self.servers[index] = None;
        for link in take(&mut self.links) {
            if link.sender != index {
                self.input(link.sender, Input::Closed(link.sender_socket));
            }
        }
    }

    fn server(&mut self, index: usize) -> &mut Server {
        self.servers[index].as_mut().expect("running")
    }

    fn input(&mut self, index: usize, input: Input<'_>) {
        let now = self.now;
        self.server(index).step(now, input);
    }

    fn stats(&mut self, index: usize) -> EngineStats {
        self.server(index).node.engine().stats()
    }

    /// Returns the number of holders, waiters and observers on a node.
    fn requests(&mut self, index: usize) -> usize {
        let stats = self.stats(index);
        (stats.holders.total() + stats.waiting + stats.observers) as usize
    }

    fn is_active(&mut self, index: usize) -> bool {
        let node = &self.server(index).node;
        node.role() == Role::Active && node.engine().is_active()
    }

    fn is_synced(&mut self, index: usize) -> bool {
        let status = self.server(index).node.status();
        status.role == Role::Standby && status.not_ready.is_none()
    }

    /// Opens a connection that sends `lines`.
    fn send(&mut self, index: usize, lines: impl IntoIterator<Item = String>) -> SocketId {
        let hello = format!("H 1 id={:032x} auth=app:pw", fastrand::u128(..));
        let lines = [hello].into_iter().chain(lines);
        let bytes = lines.flat_map(|line| (line + "\n").into_bytes()).collect();

        let now = self.now;
        let socket = self.server(index).accept(now);
        self.server(index).inbound.insert(socket, bytes);
        socket
    }

    /// Adds items to a node over a new connection, and returns that connection.
    fn fill(&mut self, index: usize, kind: Kind, options: &Options) -> SocketId {
        let expected = self.requests(index) + options.items;
        let socket = self.send(index, kind.requests(options));
        self.run(|world| world.requests(index) >= expected);
        socket
    }

    /// Advances the time, and lets each node run once. Raft batches wait unless `commit` is set.
    fn round(&mut self, commit: bool) {
        self.now.time.0 += ROUND_MICROS;
        let now = self.now;

        for index in 0..ADDRESSES.len() {
            let Some(server) = &mut self.servers[index] else {
                continue;
            };
            server.poll(now);
            for output in take(&mut server.pending) {
                self.complete(index, output, commit);
            }

            for (socket, bytes) in take(&mut self.server(index).outbound) {
                self.deliver(index, socket, bytes);
            }
        }
    }

    /// Passes the bytes that a node sent to its peer, or counts them as replies to a client.
    fn deliver(&mut self, index: usize, socket: SocketId, bytes: Vec<u8>) {
        let is_match = |link: &&Link| link.sender == index && link.sender_socket == socket;
        let Some(link) = self.links.iter().find(is_match) else {
            self.replies += bytes.iter().filter(|&&byte| byte == b'\n').count();
            return;
        };

        if !self.partitioned {
            let far = link.receiver_socket;
            let inbound = &mut self.server(peer_of(index)).inbound;
            inbound.entry(far).or_default().extend(bytes);
        }
    }

    /// Executes an output that a real driver passes to another thread.
    fn complete(&mut self, index: usize, output: Output, commit: bool) {
        let now = self.now;
        let other = peer_of(index);

        match output {
            Output::Disk(job) => self.input(index, completed(job.queue)),
            Output::Dial { socket, .. } if self.partitioned || self.servers[other].is_none() => {
                let error = DialError::Refused;
                self.input(index, Input::DialFailed { socket, error });
            }
            Output::Dial { socket, .. } => {
                let far = self.server(other).accept(now);
                self.links.push(Link {
                    sender: index,
                    sender_socket: socket,
                    receiver_socket: far,
                });
                self.links.push(Link {
                    sender: other,
                    sender_socket: far,
                    receiver_socket: socket,
                });
                self.input(index, Input::Connected(socket));
            }
            Output::Raft(RaftRequest::Propose { data, .. }) if commit => {
                if index == 0 {
                    self.input(1, Input::Raft(RaftEvent::Apply(vec![(now.time, data)])));
                }
                self.input(index, Input::Raft(RaftEvent::Committed));
            }
            Output::Raft(RaftRequest::Propose { .. }) => self.server(index).pending.push(output),
            _ => {}
        }
    }

    /// Runs until `done`, and then until the nodes have no work left.
    fn run(&mut self, mut done: impl FnMut(&mut Self) -> bool) {
        /// An arbitrary limit that turns an endless run into a panic.
        const MAX_ROUNDS: u64 = 10_000_000;
        /// The number of consecutive rounds without work that end the run.
        const IDLE_ROUNDS: u32 = 10;

        let mut reached = false;
        let mut idle_rounds = 0;
        for round in 0..MAX_ROUNDS {
            self.round(round % ROUNDS_PER_COMMIT == 0);
            reached = reached || done(self);

            let busy = self.servers.iter().flatten().any(Server::is_busy);
            idle_rounds = if reached && !busy { idle_rounds + 1 } else { 0 };
            if idle_rounds == IDLE_ROUNDS {
                return;
            }
        }
        panic!("the operation does not finish");
    }

    /// Prints the longest step since the previous report.
    fn report(&mut self, items: &str, operation: &str) {
        let mut longest = Duration::ZERO;
        for server in self.servers.iter_mut().flatten() {
            longest = longest.max(server.longest);
            server.longest = Duration::ZERO;
        }
        self.longest = self.longest.max(longest);

        let mode = match self.mode {
            Mode::Priority => "priority",
            Mode::Raft => "Raft",
        };
        let millis = longest.as_secs_f64() * 1000.0;
        println!("| {mode} | {items} | {operation} | {millis:.1} |");
    }
}

/// Measures the operations that apply to every kind of item. Returns the longest step.
fn measure(mode: Mode, kind: Kind, options: &Options) -> Duration {
    let count = options.items;
    let key = options.common_key();
    let items = kind.label();
    let mut world = World::new(mode);

    let client = world.fill(0, kind, options);
    world.report(items, "create");

    // List up to one key with a prefix that none has, and all waiters and holders of the common
    // key.
    let listings = [
        "L none 1".to_owned(),
        format!("W {key} {count}"),
        format!("B {key} {count}"),
    ];
    // The hello and each listing get at least one line.
    let expected_replies = world.replies + 1 + listings.len();
    world.send(0, listings);
    world.run(|world| world.replies >= expected_replies);
    world.report(items, "list");

    // Take node 0 out of service, once node 1 has its table.
    match mode {
        Mode::Priority => {
            world.start(1);
            world.run(|world| world.is_synced(1));
            world.report(items, "sync a standby");

            world.input(0, Input::Closed(client));
            world.run(|world| world.stats(0).observers == 0);
            world.report(items, "close the connection");

            world.kill(0);
        }
        Mode::Raft => {
            world.input(0, Input::Raft(RaftEvent::SteppedDown));
            world.input(0, Input::Raft(RaftEvent::Reset(Box::default())));
            world.run(|world| world.requests(0) == 0);
            world.report(items, "step down and replace the table");

            let epoch = FIRST_EPOCH + 1;
            world.input(1, Input::Raft(RaftEvent::BecameLeader { epoch }));
        }
    }

    // Node 1 takes over. It inherits no observers, because they are not replicated.
    world.run(|world| world.is_active(1));
    world.report(items, "fail over");
    let max_inherited = if kind == Kind::Observers { 0 } else { count };
    assert!(world.requests(1) <= max_inherited);

    world.now.time = world.now.time.after(EXPIRY_JUMP);
    world.run(|world| world.requests(1) == 0);
    world.report(items, "expire");

    // Fill the table again. Withdrawing the user's permissions removes its waiters and observers.
    world.fill(1, kind, options);
    world.input(1, Input::UsersReloaded(users(&[])));
    world.run(|world| world.stats(1).waiting + world.stats(1).observers == 0);
    world.report(items, "withdraw permissions");

    world.longest
}

/// Measures the operations that need a particular kind of item. Returns the longest step.
fn measure_special(mode: Mode, options: &Options) -> Duration {
    let count = options.items;
    let key = options.common_key();
    let mut world = World::new(mode);

    // A candidate wins the election for the key. That ends the wait of every observer, so only the
    // winner's lock remains.
    world.send(0, (0..count).map(|n| format!("O {key} - #{n}")));
    world.run(|world| world.requests(0) == count);
    world.send(0, [format!("A {key} {LEASE_SECONDS} - campaign=1")]);
    world.run(|world| world.requests(0) == 1);
    world.report("observers of one key", "notify");

    // Shared requests queue behind that lock, and are all granted when its lease expires.
    let waiters = (0..count).map(|n| format!("A {key} {LONG_LEASE_SECONDS} 0 mode=shared #{n}"));
    world.send(0, waiters);
    world.run(|world| world.requests(0) == count + 1);
    world.now.time = world.now.time.after(EXPIRY_JUMP);
    world.run(|world| world.stats(0).waiting == 0);
    world.report("waiters for one key", "grant to all");

    if mode == Mode::Priority {
        // A partition makes the standby active too.
        world.start(1);
        world.run(|world| world.is_synced(1));
        world.partitioned = true;
        world.run(|world| world.is_active(1));

        // It grants as many new locks as it has inherited.
        let locks = (0..count).map(|n| format!("A {n}{key} {LEASE_SECONDS} -"));
        world.send(1, locks);
        world.run(|world| world.requests(1) == 2 * count);

        // After the partition, node 0 must have both sets.
        world.partitioned = false;
        world.run(|world| world.is_synced(1));
        world.report("locks", "merge after a split brain");
        assert_eq!(world.requests(0), 2 * count);
    }

    world.longest
}

fn main() -> ExitCode {
    let options = Options::parse();
    println!(
        "| Mode | {} items | Operation | Longest step (ms) |",
        options.items
    );
    println!("|---|---|---|---|");

    let mut longest = Duration::ZERO;
    for mode in [Mode::Priority, Mode::Raft] {
        for kind in Kind::ALL {
            longest = longest.max(measure(mode, kind, &options));
        }
        longest = longest.max(measure_special(mode, &options));
    }

    println!("\nlongest step: {longest:.1?}, bound: {BOUND:?}");
    if longest > BOUND {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    }
}
