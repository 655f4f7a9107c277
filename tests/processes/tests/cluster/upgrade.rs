//! A rolling upgrade from `FAIRLOCK_OLD_BIN` and a rollback, which `tests/run upgrade` runs.

use crate::Mode;
use fairlock_processes::history::check;
use fairlock_test_support::{Cluster, Process, binary, clean_command, eventually, field, outcome};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The exit code of `fairlock acquire` for a lock that is held.
const NOT_ACQUIRED: i32 = 75;

#[test]
#[ignore = "needs another build; use `tests/run upgrade`"]
fn priority() {
    upgrade_and_roll_back(Mode::Priority);
}

#[test]
#[ignore = "needs another build; use `tests/run upgrade`"]
fn raft() {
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
        assert!(timeout.contains("127.0.0.1:"), "{timeout}");
        if mode == Mode::Raft {
            self.run("member list", 0);
        }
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
    let old = PathBuf::from(std::env::var_os("FAIRLOCK_OLD_BIN").expect("FAIRLOCK_OLD_BIN"));
    let mut cluster = Cluster::stopped(3, &[mode.argument()]);
    (0..3).for_each(|index| start_node(&mut cluster, index, &old));
    cluster.until_synced(0);

    let servers = cluster.servers();
    let load = mode.load(&servers, 2, 2);
    let queue = mode.hold(&servers, "queue", Duration::from_secs(20));
    queue.enqueue(5);
    let client = OldClient {
        program: old.clone(),
        servers: cluster.list(),
    };

    // It renews until its input ends, and fails if it has lost the lock.
    let mut holder = client.command("run --lease 6 renewed -- cat");
    holder.stdin(Stdio::piped());
    let mut holder = Process::start(holder);
    holder.input("started\n");
    assert_eq!(holder.line(), "started");

    // The old client also acquires a key in a loop, until `tokens` is dropped.
    let tokens = Arc::new(Mutex::new(Vec::<u64>::new()));
    let stream = std::thread::spawn({
        let client = client.clone();
        let tokens = Arc::downgrade(&tokens);
        move || {
            while let Some(tokens) = tokens.upgrade() {
                let output = client.run("run stream -- printenv FAIRLOCK_TOKEN", 0);
                let line = output.lines().next().expect("a line");
                let token = line.parse().expect(&output);

                let mut tokens = tokens.lock().expect("not poisoned");
                assert!(tokens.last() < Some(&token), "{token} after {tokens:?}");
                tokens.push(token);
            }
        }
    });

    let wait_for_both_clients = || {
        let count = || tokens.lock().expect("not poisoned").len();
        let before = count();
        load.recorder().wait_for_grants(100);
        // The next token may be from a grant that preceded this call, so wait for two.
        eventually("grants to the old client", || count() > before + 1);
    };

    // Each release replicates to the other, hands off to it, and starts from its data directory.
    for program in [binary(), old] {
        for index in [2, 1, 0] {
            cluster.stop(index);
            wait_for_both_clients();
            start_node(&mut cluster, index, &program);
            cluster.until_synced(0);
            wait_for_both_clients();
            client.query(mode);
            queue.enqueue(2);
        }
    }

    drop(tokens);
    stream.join().expect("no call of the old client fails");
    holder.close_input();
    let held = holder.wait();
    assert_eq!(held.code, 0, "{held:?}");

    let mut history = queue.finish();
    history.extend(load.finish());
    check(&history, &[]).assert_valid(1200);
}
