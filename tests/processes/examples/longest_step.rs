//! Reports the longest step of the event loop, in CPU time, for operations on many items.
//!
//! ```sh
//! cargo run --release -p fairlock-processes --example longest_step -- [ITEMS] [KEY_BYTES]
//! ```
//!
//! It drives nodes without I/O, in virtual time. A step is one input and all the output that
//! follows it. The defaults are a million items and 36-byte keys. It fails if a step exceeds 50 ms.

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
use fairlock_protocol::{Millis, Role};
use rustix::time::{ClockId, clock_gettime};
use std::collections::{BTreeMap, VecDeque};
use std::mem::take;
use std::process::ExitCode;
use std::time::Duration;

/// The longest acceptable step.
const BOUND: Duration = Duration::from_millis(50);
const ADDRESSES: [&str; 2] = ["a:1", "b:1"];
/// The virtual time that passes in each round.
const ROUND_MICROS: u64 = 500;
/// A slow disk, so that Raft batches fill up.
const ROUNDS_PER_COMMIT: u64 = 40;
const LEASE_SECONDS: u64 = 3600;
/// How far the clock jumps to expire the leases: twice their length.
const EXPIRY_JUMP: Millis = Millis(2 * 1000 * LEASE_SECONDS);

fn cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).expect("a positive time")
}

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
            let data = &Vec::from_iter(queue.drain(..capacity.min(queue.len())));
            if !data.is_empty() {
                self.step(now, Input::Received { socket, data });
            }
        }

        let timeout = self.node.poll_timeout();
        if timeout.is_some_and(|time| time <= now.time) {
            self.step(now, Input::Timeout);
        }
    }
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
    raft: bool,
    now: Now,
    servers: [Option<Server>; 2],
    links: Vec<Link>,
    partitioned: bool,
    /// The number of lines that clients have received.
    replies: usize,
    longest: Duration,
}

impl World {
    /// Starts node 0, and waits until it is active.
    fn new(raft: bool) -> Self {
        let mut world = Self {
            raft,
            now: Now {
                time: Time(1 << 40),
                wall: 1,
            },
            servers: [None, None],
            links: Vec::new(),
            partitioned: false,
            replies: 0,
            longest: Duration::ZERO,
        };

        world.start(0);
        if raft {
            world.start(1);
            world.input(0, Input::Raft(RaftEvent::BecameLeader { epoch: 1 }));
        }
        world.run(|world| world.is_active(0));
        world
    }

    fn start(&mut self, index: usize) {
        let mut config = Config {
            raft: self.raft,
            users: Some(users(&Permission::ALL)),
            idle_timeout: Millis(u64::MAX),
            max_output_buffer: u64::MAX,
            ..Config::default()
        };
        config.engine.max_memory = u64::MAX;
        config.cluster.membership = Membership::new(ADDRESSES, ADDRESSES[index]).expect("valid");

        let journal = JournalConfig {
            durability: if self.raft {
                Durability::Ephemeral
            } else {
                Durability::Write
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

    /// Advances the time, and lets each node run once. Raft batches wait unless `commit` is set.
    fn round(&mut self, commit: bool) {
        self.now.time.0 += ROUND_MICROS;
        let now = self.now;

        for index in 0..2 {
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
            let inbound = &mut self.server(1 - index).inbound;
            inbound.entry(far).or_default().extend(bytes);
        }
    }

    /// Executes an output that a real driver passes to another thread.
    fn complete(&mut self, index: usize, output: Output, commit: bool) {
        let now = self.now;
        let other = 1 - index;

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
        const MAX_ROUNDS: u64 = 10_000_000;
        /// The number of consecutive rounds without work that end the run.
        const IDLE_ROUNDS: u32 = 10;
        /// Less unread input than this, such as a heartbeat, does not count as work.
        const IDLE_BYTES: usize = 1000;

        let mut reached = false;
        let mut idle_rounds = 0;
        for round in 0..MAX_ROUNDS {
            self.round(round % ROUNDS_PER_COMMIT == 0);
            reached = reached || done(self);

            let busy = self.servers.iter().flatten().any(|server| {
                !server.pending.is_empty()
                    || server
                        .inbound
                        .values()
                        .any(|bytes| bytes.len() > IDLE_BYTES)
                    || server.node.poll_timeout() == Some(Time::IMMEDIATELY)
            });
            idle_rounds = if reached && !busy { idle_rounds + 1 } else { 0 };
            if idle_rounds == IDLE_ROUNDS {
                return;
            }
        }
        panic!("the operation does not finish");
    }

    /// Like [`Self::run`], and prints the longest step since the previous report.
    fn report(&mut self, items: &str, operation: &str, done: impl FnMut(&mut Self) -> bool) {
        self.run(done);
        let servers = self.servers.iter_mut().flatten();
        let longest = servers
            .map(|server| take(&mut server.longest))
            .max()
            .unwrap_or_default();
        self.longest = self.longest.max(longest);

        let mode = if self.raft { "Raft" } else { "priority" };
        let millis = longest.as_secs_f64() * 1000.0;
        println!("| {mode} | {items} | {operation} | {millis:.1} |");
    }
}

/// Measures one kind of item. `line` returns the request that adds the nth.
fn measure(
    raft: bool,
    items: &str,
    count: usize,
    key: &str,
    line: &dyn Fn(usize) -> String,
) -> Duration {
    let mut world = World::new(raft);
    let lines = || (0..count).map(line);
    let replicated = !line(0).starts_with('O');
    let fill = |world: &mut World, index| {
        let before = world.requests(index);
        let socket = world.send(index, lines());
        world.run(|world| world.requests(index) >= before + count);
        socket
    };

    let client = fill(&mut world, 0);
    world.report(items, "create", |_| true);

    // The hello and each of the three listings get at least one line.
    let expected = world.replies + 4;
    let listings = [
        "L none 1".to_owned(),
        format!("W {key} {count}"),
        format!("B {key} {count}"),
    ];
    world.send(0, listings);
    world.report(items, "list", |world| world.replies >= expected);

    if !raft {
        world.start(1);
        world.report(items, "sync a standby", |world| world.is_synced(1));
    }

    // The items of the first connection move to node 1, unless they are observers.
    let inherited = if replicated { count } else { 0 };
    if raft {
        world.input(0, Input::Raft(RaftEvent::SteppedDown));
        world.input(0, Input::Raft(RaftEvent::Reset(Box::default())));
        world.report(items, "step down and replace the table", |world| {
            world.requests(0) == 0
        });
        world.input(1, Input::Raft(RaftEvent::BecameLeader { epoch: 2 }));
    } else {
        world.input(0, Input::Closed(client));
        world.report(items, "close the connection", |world| {
            world.stats(0).observers == 0
        });
        world.kill(0);
    }
    world.report(items, "fail over", |world| world.is_active(1));
    assert!(world.requests(1) <= inherited);

    world.now.time = world.now.time.after(EXPIRY_JUMP);
    world.report(items, "expire", |world| world.requests(1) == 0);

    fill(&mut world, 1);
    world.input(1, Input::UsersReloaded(users(&[])));
    world.report(items, "withdraw permissions", |world| {
        world.stats(1).waiting + world.stats(1).observers == 0
    });
    world.longest
}

/// Measures the operations that need a particular kind of item.
fn measure_special(raft: bool, count: usize, key: &str) -> Duration {
    let mut world = World::new(raft);
    world.send(0, (0..count).map(|n| format!("O {key} - #{n}")));
    world.run(|world| world.requests(0) == count);
    world.send(0, [format!("A {key} {LEASE_SECONDS} - campaign=1")]);
    world.report("observers of one key", "notify", |world| {
        world.requests(0) == 1
    });

    world.send(
        0,
        (0..count).map(|n| format!("A {key} {} 0 mode=shared #{n}", 4 * LEASE_SECONDS)),
    );
    world.run(|world| world.requests(0) == count + 1);
    world.now.time = world.now.time.after(EXPIRY_JUMP);
    world.report("waiters for one key", "grant to all", |world| {
        world.stats(0).waiting == 0
    });

    if !raft {
        world.start(1);
        world.run(|world| world.is_synced(1));
        world.partitioned = true;
        world.run(|world| world.is_active(1));

        world.send(
            1,
            (0..count).map(|n| format!("A {n}{key} {LEASE_SECONDS} -")),
        );
        world.run(|world| world.requests(1) == 2 * count);

        world.partitioned = false;
        world.report("locks", "merge after a split brain", |world| {
            world.is_synced(1)
        });
        assert_eq!(world.requests(0), 2 * count);
    }
    world.longest
}

fn main() -> ExitCode {
    let argument = |index, default| {
        let text = std::env::args().nth(index);
        text.map_or(default, |text| text.parse().expect("a number"))
    };

    let count: usize = argument(1, 1_000_000);
    let width: usize = argument(2, 36);
    // Leave room for a number in front of the key.
    let key = &"k".repeat(width.min(500));
    let lease = LEASE_SECONDS;

    let kinds: [(&str, &dyn Fn(usize) -> String); 4] = [
        ("locks", &|n| format!("A {n:0width$} {lease} - #{n}")),
        ("holders of one key", &|n| {
            format!("A {key} {lease} - mode=shared #{n}")
        }),
        ("waiters for one key", &|n| {
            format!("A {key} {lease} 0 #{n}")
        }),
        ("observers", &|n| format!("O {n:0width$} - #{n}")),
    ];

    println!("| Mode | {count} items | Operation | Longest step (ms) |\n|---|---|---|---|");
    let mut longest = Duration::ZERO;
    for raft in [false, true] {
        for (items, line) in kinds {
            longest = longest.max(measure(raft, items, count, key, line));
        }
        longest = longest.max(measure_special(raft, count, key));
    }

    println!("\nlongest step: {longest:.1?}, bound: {BOUND:?}");
    ExitCode::from(u8::from(longest > BOUND))
}
