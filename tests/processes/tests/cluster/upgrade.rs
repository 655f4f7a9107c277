//! A rolling upgrade from `FAIRLOCK_OLD_BIN` and a rollback, which `tests/run upgrade` runs.

use crate::Mode;
use fairlock_processes::history::check;
use fairlock_test_support::{Cluster, Process, binary, clean_command, eventually, field, outcome};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

/// The exit code of `fairlock acquire` for a lock that is held.
const NOT_ACQUIRED: i32 = 75;

const NODES: usize = 3;
/// The grants to wait for after each stop and each start, so that the next one hits busy clients.
const GRANTS_PER_STEP: usize = 100;
/// Each node stops and starts for the upgrade, and again for the rollback.
const STEPS: usize = 4 * NODES;

#[test]
#[ignore = "needs another build; use `tests/run upgrade`"]
fn upgrade_and_rollback_do_not_affect_clients_in_priority_mode() {
    upgrade_and_roll_back(Mode::Priority);
}

#[test]
#[ignore = "needs another build; use `tests/run upgrade`"]
fn upgrade_and_rollback_do_not_affect_clients_in_raft_mode() {
    upgrade_and_roll_back(Mode::Raft);
}

/// The old release's command, which contains its client.
#[derive(Clone)]
struct OldClient {
    program: PathBuf,
    servers: String,
}

impl OldClient {
    fn command(&self, line: &str) -> Command {
        let mut command = clean_command(&self.program, line.split(' '));
        command.env("FAIRLOCK_SERVERS", &self.servers);
        command
    }

    /// Runs a command, checks its exit code, and returns its output.
    #[track_caller]
    fn run(&self, line: &str, code: i32) -> String {
        let outcome = outcome(self.command(line));
        assert_eq!(outcome.code, code, "{line}: {outcome:?}");
        outcome.out + &outcome.err
    }

    /// Makes the old client parse the other replies. The key `queue` has a holder and waiters.
    fn query(&self, mode: Mode) {
        for line in ["inspect queue", "waiters queue", "locks", "status"] {
            self.run(line, 0);
        }
        let timeout = self.run("acquire --no-wait queue", NOT_ACQUIRED);
        // The message names the holder's address.
        assert!(timeout.contains("127.0.0.1:"), "{timeout}");
        if mode == Mode::Raft {
            self.run("member list", 0);
        }
    }
}

/// A thread that acquires a key with the old client in a loop, and checks that tokens increase.
struct AcquireLoop {
    /// The thread has only a weak reference, so it stops once this is dropped, even by a panic.
    tokens: Arc<Mutex<Vec<u64>>>,
    thread: JoinHandle<()>,
}

impl AcquireLoop {
    fn start(client: OldClient) -> Self {
        let tokens = Arc::new(Mutex::new(Vec::<u64>::new()));
        let weak = Arc::downgrade(&tokens);
        let thread = std::thread::spawn(move || {
            while let Some(tokens) = weak.upgrade() {
                let output = client.run("run stream -- printenv FAIRLOCK_TOKEN", 0);
                let line = output.lines().next().expect("a line");
                let token: u64 = line.parse().expect(&output);

                let mut tokens = tokens.lock().expect("not poisoned");
                if let Some(&last) = tokens.last() {
                    assert!(token > last, "{token} after {tokens:?}");
                }
                tokens.push(token);
            }
        });
        Self { tokens, thread }
    }

    fn grants(&self) -> usize {
        self.tokens.lock().expect("not poisoned").len()
    }

    fn finish(self) {
        drop(self.tokens);
        self.thread.join().expect("no call of the old client fails");
    }
}

/// Starts a node with `program`, and checks that it reports that program's version.
fn start_node(cluster: &mut Cluster, index: usize, program: &Path) {
    let command = clean_command(program, cluster.command(index).get_args());
    cluster.start_node_with(index, command);

    let version = outcome(clean_command(program, ["--version"])).out;
    let running = format!("fairlock {}\n", field(&cluster.status(index), "server"));
    assert_eq!(running, version);
}

fn upgrade_and_roll_back(mode: Mode) {
    // The exact values do not matter, but the queue must have waiters at every restart.
    const CLIENTS: usize = 2;
    const THREADS: usize = 2;
    const FIRST_WAITERS: usize = 5;
    const WAITERS_PER_RESTART: usize = 2;
    /// The lease of the queue's holder, which is renewed. It outlasts a handoff.
    const LEASE: Duration = Duration::from_secs(20);

    // All nodes start with the old release.
    let old = PathBuf::from(std::env::var_os("FAIRLOCK_OLD_BIN").expect("FAIRLOCK_OLD_BIN"));
    let mut cluster = Cluster::stopped(NODES, &[mode.argument()]);
    for index in 0..NODES {
        start_node(&mut cluster, index, &old);
    }
    cluster.until_synced(0);

    // Clients of the new release provide a load, and a holder with a queue.
    let servers = cluster.servers();
    let load = mode.load(&servers, CLIENTS, THREADS);
    let queue = mode.hold(&servers, "queue", LEASE);
    queue.enqueue(FIRST_WAITERS);

    // An old client holds a lock until its input ends, and fails if it has lost the lock. The short
    // lease makes it renew every 2 s.
    let client = OldClient {
        program: old.clone(),
        servers: cluster.list(),
    };
    let mut holder = client.command("run --lease 6 renewed -- cat");
    holder.stdin(Stdio::piped());
    let mut holder = Process::start(holder);
    holder.input("started\n");
    assert_eq!(holder.line(), "started");

    let acquire_loop = AcquireLoop::start(client.clone());
    let wait_for_both_clients = || {
        let before = acquire_loop.grants();
        load.recorder().wait_for_grants(GRANTS_PER_STEP);
        // The next token may be from a grant that preceded this call, so wait for two.
        eventually("grants to the old client", || {
            acquire_loop.grants() >= before + 2
        });
    };

    // Upgrade the standbys and then the active node, and roll back in the same order.
    // Each release replicates to the other, hands off to it, and starts from its data directory.
    for program in [binary(), old] {
        for index in (0..NODES).rev() {
            cluster.stop(index);
            wait_for_both_clients();

            start_node(&mut cluster, index, &program);
            cluster.until_synced(0);
            wait_for_both_clients();

            client.query(mode);
            queue.enqueue(WAITERS_PER_RESTART);
        }
    }

    // No client of either release has noticed.
    acquire_loop.finish();
    holder.close_input();
    let held = holder.wait();
    assert_eq!(held.code, 0, "{held:?}");

    let mut history = queue.finish();
    history.extend(load.finish());
    check(&history, &[]).assert_valid(STEPS * GRANTS_PER_STEP);
}
