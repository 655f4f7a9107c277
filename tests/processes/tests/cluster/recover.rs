//! `fairlock recover`: a lost majority, new addresses, and the change from priority mode.

use crate::Mode;
use fairlock::__internal::Block;
use fairlock::{Client, Lock};
use fairlock_test_support::{
    Cluster, Node, Outcome, Process, RawClient, TIMEOUT, TempDir, binary, clean_command, fairlock,
    field, outcome, serve, skip,
};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// The number of nodes in every cluster.
const NODES: usize = 3;
/// Outlasts every test.
const LEASE: Duration = Duration::from_secs(600);
/// A node address on which nothing listens.
const ADDRESS: &str = "127.0.0.1:1";
/// The distance between tokens of consecutive terms.
const TERM: u64 = 1 << 32;
/// The `Outcome::code` of a process that received SIGKILL.
const KILLED: i32 = -9;

/// Runs `fairlock recover` without `--yes`, which only reports what the directory holds.
fn inspect(dir: &Path) -> Outcome {
    let mut command = fairlock(["recover", "--node", ADDRESS, "--data-dir"]);
    command.arg(dir);
    outcome(command)
}

fn recover_command(dir: &Path, node: &str) -> Command {
    let mut command = fairlock(["recover", "--yes", "--node", node, "--data-dir"]);
    command.arg(dir);
    command
}

#[track_caller]
fn recover(dir: &Path, node: &str) -> Outcome {
    let result = outcome(recover_command(dir, node));
    assert_eq!(result.code, 0, "{result:?}");
    result
}

/// Returns the rest of the line of output that starts with `name`.
#[track_caller]
fn row<'a>(result: &'a Outcome, name: &str) -> &'a str {
    let value = result.out.lines().find_map(|line| line.strip_prefix(name));
    value.unwrap_or_else(|| panic!("{result:?}")).trim()
}

/// A position in the Raft log. A later one compares as greater.
#[derive(PartialEq, PartialOrd)]
struct LogPosition {
    term: u64,
    index: u64,
}

/// Returns the position of the last entry in `dir`.
fn last_entry(dir: &Path) -> LogPosition {
    let result = inspect(dir);
    let words = row(&result, "last entry:").split([' ', ',']);
    let numbers: Vec<u64> = words.filter_map(|word| word.parse().ok()).collect();

    let [term, index, ..] = numbers[..] else {
        panic!("{result:?}");
    };
    LogPosition { term, index }
}

/// Returns the token that, according to a recovery's output, all new tokens exceed.
fn token_floor(result: &Outcome) -> u64 {
    let floor = row(result, "new tokens:").strip_prefix("above ");
    floor.expect("a lower bound").parse().expect("a token")
}

/// Asserts that a command exited with an error that contains `text`.
#[track_caller]
fn assert_fails(result: &Outcome, text: &str) {
    assert!(result.code > 0 && result.err.contains(text), "{result:?}");
}

/// Runs `fairlock member add` against the node `leader`.
fn add(cluster: &Cluster, leader: usize, address: &str) -> Outcome {
    let server = &cluster.servers()[leader];
    outcome(fairlock(["member", "add", address, "--servers", server]))
}

/// Starts the other nodes empty and with their usual settings, and adds them.
fn grow(cluster: &mut Cluster, leader: usize) {
    for index in (0..NODES).filter(|index| *index != leader) {
        // A node that has never run has no directory.
        let _ = fs::remove_dir_all(cluster.data_dir(index));
        cluster.start_node(index);
        let result = add(cluster, leader, &cluster.servers()[index]);
        assert_eq!(result.code, 0, "{result:?}");
    }
    cluster.until_synced(leader);
}

/// Acquires `count` keys, starting with `key0`.
fn hold(cluster: &Cluster, count: usize) -> (Client, Vec<Lock>) {
    let builder = Client::builder().servers(cluster.servers());
    let client = builder.retry_for(TIMEOUT).build().expect("addresses");

    let mut locks = Vec::new();
    for number in 0..count {
        let acquire = client.acquire(format!("key{number}")).lease(LEASE);
        locks.push(acquire.block().expect("free"));
    }
    (client, locks)
}

/// Asserts that each lock can be renewed, and that its key cannot be acquired again.
fn assert_held(client: &Client, locks: &[Lock]) {
    for lock in locks {
        lock.renew().block().expect("the lock is kept");
        let second = client.try_acquire(lock.key_bytes()).block();
        assert!(second.expect("a reply").is_none());
    }
}

/// Returns the contents of all files under `dir`.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(dir).expect("list") {
        let path = entry.expect("list").path();
        if path.is_dir() {
            all.extend(files(&path));
        } else {
            let contents = fs::read(&path).expect("read");
            all.insert(path, contents);
        }
    }
    all
}

fn copy(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-a").args([from, to]).status();
    assert!(status.expect("run cp").success());
}

/// Kills node 0 last, so that no other node takes over.
fn kill_all(cluster: &mut Cluster) {
    for index in (0..NODES).rev() {
        cluster.kill(index);
    }
}

/// Returns a stopped cluster whose first node has one lock.
fn stopped_with_lock(mode: Mode) -> Cluster {
    let mut cluster = mode.start(NODES, &[]);
    RawClient::connect(cluster.address(0)).acquire("A k 600 5");
    kill_all(&mut cluster);
    cluster
}

/// Returns a stopped Raft cluster at the addresses of `old`, and moves one node's data to it.
fn move_to_raft(old: &Cluster, node: usize) -> Cluster {
    let addresses = (0..NODES).map(|index| old.address(index)).collect();
    let raft = Cluster::at(addresses, &[Mode::Raft.argument()], |_| Vec::new());
    fs::rename(old.data_dir(node), raft.data_dir(node)).expect("move the directory");
    raft
}

#[test]
fn survivor_of_two_lost_disks_rebuilds_the_cluster() {
    const KEYS: usize = 20;
    /// A recovery starts this far above the survivor's term and the wall clock (Raft mode 15).
    const SKIPPED_TERMS: u64 = 3600;
    /// A margin for how far the lost nodes' term may be ahead of both.
    const UNSEEN_TERMS: u64 = 100;

    // Node 2, which will be the survivor, has all locks.
    let mut cluster = Mode::Raft.start(NODES, &[]);
    let (client, locks) = hold(&cluster, KEYS);
    let held = KEYS.to_string();
    let original = cluster.until(2, |status| field(status, "held") == held);

    // The directory of a running node is refused.
    assert_fails(&inspect(&cluster.data_dir(2)), "in use");
    let refused = outcome(recover_command(&cluster.data_dir(2), ADDRESS));
    assert_fails(&refused, "in use");

    // The survivor misses a whole term.
    cluster.kill(2);
    cluster.kill(0);
    cluster.start_node(0);
    let unseen = client.acquire("unseen").block().expect("free").detach();
    cluster.kill(0);
    cluster.kill(1);
    assert!(last_entry(&cluster.data_dir(2)) < last_entry(&cluster.data_dir(1)));

    // Without the other disks, it has no quorum, and the commands suggest a recovery.
    for index in [0, 1] {
        fs::remove_dir_all(cluster.data_dir(index)).expect("destroy the disk");
    }
    cluster.start_node(2);
    cluster.until(2, |status| field(status, "voters") == NODES.to_string());
    let down = outcome(fairlock(["status", "--servers", &cluster.list()]));
    assert_fails(&down, "fairlock recover");
    assert_fails(&add(&cluster, 2, ADDRESS), "fairlock recover");
    cluster.kill(2);

    // An inspection changes nothing.
    let before = files(&cluster.data_dir(2));
    let inspection = inspect(&cluster.data_dir(2));
    assert_eq!(row(&inspection, "held keys:"), held);
    assert_eq!(files(&cluster.data_dir(2)), before);

    // The recovery skips enough terms to cover the tokens that the survivor never saw.
    let result = recover(&cluster.data_dir(2), &cluster.servers()[2]);
    let floor = token_floor(&result);
    assert!(floor > unseen.get() + (SKIPPED_TERMS - UNSEEN_TERMS) * TERM);

    // Empty nodes that start first must not form a cluster of their own.
    cluster.start_node(0);
    cluster.start_node(1);
    let started = Instant::now();
    cluster.start_node(2);
    cluster.until(2, |status| field(status, "role") == "active");

    // The lease has restarted. The fifth field of the reply is its remaining time.
    let reply = RawClient::connect(cluster.address(2)).request("I key0");
    let remaining = reply.split(' ').nth(4).and_then(|text| text.parse().ok());
    let remaining = Duration::from_secs_f64(remaining.expect("a duration"));
    assert!(remaining + started.elapsed() >= LEASE, "{reply}");

    // The recovered node is the only member until the others are added.
    let handoff = outcome(fairlock(["handoff", "--servers", &cluster.servers()[2]]));
    assert_fails(&handoff, "a single node cannot hand off");
    for index in [0, 1] {
        cluster.until_logged(index, "is in a cluster; run `fairlock member add");
    }

    // Stop them only after both have logged: one that cannot reach the other logs that instead.
    cluster.kill(0);
    cluster.kill(1);
    grow(&mut cluster, 2);

    // Without the survivor, the new members have its locks, its token floor and its cluster ID.
    cluster.kill(2);
    assert_held(&client, &locks);
    let next = client.acquire("next").block().expect("free").token();
    assert!(next.get() > floor);
    let id = field(&original, "cluster");
    assert_eq!(field(&cluster.status(0), "cluster"), id);
}

#[test]
fn old_members_exit_instead_of_forming_a_quorum() {
    let mut cluster = stopped_with_lock(Mode::Raft);
    recover(&cluster.data_dir(0), &cluster.servers()[0]);
    cluster.start_node(0);
    let before = cluster.until(0, |status| field(status, "role") == "active");

    // The old members run at the same time, so they are a majority of the old cluster.
    let old_members = [1, 2].map(|index| Process::start(cluster.command(index)));
    for process in old_members {
        let result = process.wait();
        assert_fails(
            &result,
            "empty data directory, then run `fairlock member add",
        );
    }

    // They have not caused an election.
    cluster.until_logged(0, "rejected a node from before the recovery");
    assert_eq!(field(&cluster.status(0), "term"), field(&before, "term"));
}

in_both_modes!(needless_recovery_leaves_the_running_cluster_alone);

fn needless_recovery_leaves_the_running_cluster_alone(mode: Mode) {
    let mut cluster = mode.start(NODES, &[]);
    let (client, mut locks) = hold(&cluster, 1);
    cluster.until(2, |status| field(status, "held") == "1");

    // Node 2 is recovered although the other two still serve.
    cluster.kill(2);
    recover(&cluster.data_dir(2), &cluster.servers()[2]);
    locks.push(client.acquire("newer").lease(LEASE).block().expect("free"));

    // It refuses to start, also the second time, when a service manager tries again.
    let mut raft = move_to_raft(&cluster, 2);
    for _ in 0..2 {
        assert_fails(&outcome(raft.command(2)), "the recovery is not needed");
    }
    assert_held(&client, &locks);

    // The refusal also holds while the others are unreachable, until the recovery is repeated.
    cluster.kill(0);
    cluster.kill(1);
    assert_fails(&outcome(raft.command(2)), "the recovery is not needed");
    recover(&raft.data_dir(2), &raft.servers()[2]);
    raft.start_node(2);
    raft.until(2, |status| field(status, "role") == "active");
}

#[test]
fn recovery_after_power_loss_pauses_grants() {
    for (has_rebooted, expected) in [
        (false, "A free "),
        (true, "E A free unavailable grants are paused"),
    ] {
        let old = stopped_with_lock(Mode::Priority);
        let mut raft = move_to_raft(&old, 0);
        if has_rebooted {
            fs::write(raft.data_dir(0).join("running"), "an earlier boot\n").expect("write");
        }

        recover(&raft.data_dir(0), &raft.servers()[0]);
        raft.start_node(0);
        raft.until(0, |status| field(status, "role") == "active");

        let reply = RawClient::connect(raft.address(0)).request("A free 30 5");
        assert!(reply.starts_with(expected), "{reply}");
    }
}

#[test]
fn priority_nodes_stop_serving_beside_a_raft_leader() {
    let mut old = stopped_with_lock(Mode::Priority);

    // Node 0 becomes a Raft cluster of its own.
    let mut raft = move_to_raft(&old, 0);
    recover(&raft.data_dir(0), &raft.servers()[0]);
    raft.start_node(0);
    raft.until(0, |status| field(status, "role") == "active");

    // The other nodes restart in priority mode while the Raft leader is down.
    raft.kill(0);
    old.start_node(1);
    old.start_node(2);
    old.until_synced(1);

    // When it returns, they stop serving and report why. The status line is percent-encoded.
    raft.start_node(0);
    for index in [1, 2] {
        old.until(index, |status| {
            field(status, "role") != "active" && status.contains("mixed%20cluster%20modes")
        });
    }
}

#[test]
fn recovery_moves_the_cluster_to_new_addresses() {
    let mut old = stopped_with_lock(Mode::Raft);
    let mut new = Cluster::stopped(NODES, &[Mode::Raft.argument()]);
    fs::rename(old.data_dir(0), new.data_dir(0)).expect("move the directory");

    // After a recovery with the wrong address, the node refuses to start. A second one corrects it.
    recover(&new.data_dir(0), ADDRESS);
    assert_fails(&outcome(new.command(0)), "belongs to node");
    recover(&new.data_dir(0), &new.servers()[0]);
    new.start_node(0);
    grow(&mut new, 0);
    assert_eq!(field(&new.status(0), "held"), "1");

    // The old members do not know the new addresses, so only the operator can stop them.
    old.start_node(1);
    old.start_node(2);
    old.until(1, |status| field(status, "role") == "active");
    assert_fails(&add(&new, 0, &old.servers()[1]), "left out of a recovery");
    let servers = format!("{},{}", old.list(), new.list());
    let status = outcome(fairlock(["status", "--servers", &servers]));
    assert_fails(&status, "split brain");
}

#[test]
fn priority_cluster_becomes_raft_cluster() {
    /// The exact number does not matter.
    const KEYS: usize = 3;

    let mut old = Mode::Priority.start(NODES, &[]);
    let (client, locks) = hold(&old, KEYS);
    let id = field(&old.status(0), "cluster").to_owned();
    kill_all(&mut old);

    // The directory cannot start in Raft mode until it is recovered.
    let mut new = move_to_raft(&old, 0);
    assert_fails(&outcome(new.command(0)), "fairlock recover");

    recover(&new.data_dir(0), &new.servers()[0]);
    new.start_node(0);
    grow(&mut new, 0);
    assert_eq!(field(&new.status(0), "cluster"), id);

    // After a failover, the same client still has its locks, and tokens keep increasing.
    new.kill(0);
    assert_held(&client, &locks);
    let next = client.acquire("next").block().expect("free").token();
    assert!(next > locks.last().expect("a lock").token());
}

#[test]
fn unusable_directories_are_left_alone() {
    let cluster = stopped_with_lock(Mode::Raft);
    let dir = TempDir::new("recover");
    let refuse = |path: &Path, text| {
        assert_fails(&inspect(path), text);
        assert_fails(&outcome(recover_command(path, ADDRESS)), text);
    };

    // A missing directory, and an empty one.
    refuse(&dir.join("typo"), "No such file");
    refuse(dir.path(), "no cluster state");
    assert_eq!(fs::read_dir(dir.path()).expect("list").count(), 0);

    // A log with one flipped bit.
    let raft = cluster.data_dir(0).join("raft");
    let mut log = fs::read(raft.join("log")).expect("read");
    let middle = log.len() / 2;
    log[middle] ^= 1;
    fs::write(raft.join("log"), log).expect("write");
    let before = files(&raft);
    refuse(&cluster.data_dir(0), "`log` is damaged");
    assert_eq!(files(&raft), before);
}

/// A recovery cannot move `raft` if that is a mount point. It must then undo its changes.
#[test]
fn mount_point_is_left_alone() {
    let cluster = stopped_with_lock(Mode::Raft);
    let data = cluster.data_dir(0);
    let raft = data.join("raft");

    // Runs the arguments that follow in a private namespace, with `raft` mounted onto itself.
    let with_mount_point = || {
        let script = r#"mount --bind "$0" "$0" && exec "$@""#;
        let mut command = clean_command("unshare", ["-rm", "sh", "-c", script]);
        command.arg(&raft);
        command
    };

    let probe = with_mount_point().arg("true").status();
    if !probe.is_ok_and(|status| status.success()) {
        return skip("recovery of a mount point: needs user namespaces");
    }

    let before = files(&raft);
    let recover = recover_command(&data, ADDRESS);
    let mut command = with_mount_point();
    command.arg(binary()).args(recover.get_args());
    assert_fails(&outcome(command), "mount point");
    assert_eq!(files(&raft), before);
    assert!(!data.join("recovering").exists());

    // The directory is not refused as interrupted.
    let inspection = inspect(&data);
    assert!(row(&inspection, "last entry:").starts_with("Raft term "));
}

#[test]
fn root_leaves_the_files_to_their_owner() {
    // Any IDs other than root's will do.
    const USER: u32 = 1234;
    const GROUP: u32 = 5678;

    if !rustix::process::geteuid().is_root() {
        return skip("recovery of another user's directory: needs root");
    }

    let dir = TempDir::new("recover");
    let data = dir.join("data");
    let mut node = Node::with_data_dir(&data);
    node.connect().acquire("A k 600 5");
    node.kill();

    let mut chown = Command::new("chown");
    chown.arg("-R").arg(format!("{USER}:{GROUP}")).arg(&data);
    assert!(chown.status().expect("run chown").success());

    // Root recovers the directory, but the other user owns every file afterwards.
    let result = recover(&data, ADDRESS);
    assert_eq!(row(&result, "held keys:"), "1");
    for path in files(&data).into_keys().chain([data.join("raft")]) {
        let metadata = fs::metadata(&path).expect("stat");
        assert_eq!((metadata.uid(), metadata.gid()), (USER, GROUP), "{path:?}");
    }
}

/// Runs a recovery that is killed at its `count`th system call whose name starts with `call`.
fn kill_at(dir: &Path, call: &str, count: usize) -> Outcome {
    let inject = format!("inject=/^({call}):signal=KILL:when={count}");
    let mut command = clean_command("strace", ["-o", "/dev/null", "-e", &inject]);
    let recover = recover_command(dir, ADDRESS);
    command.arg(binary()).args(recover.get_args());
    outcome(command)
}

/// Asserts that an inspection and a server both refuse `data` because of an interrupted recovery.
fn assert_refused_as_interrupted(data: &Path, inspection: &Outcome) {
    assert_fails(inspection, "was interrupted");

    let mut server = serve();
    server.args(["--listen", "127.0.0.1:0", "--data-dir"]);
    server.arg(data);
    assert_fails(&outcome(server), "was interrupted");
}

/// Asserts that the recovered directory `data` has a backup of every original file in `source`.
fn assert_backed_up(source: &Path, data: &Path, step: &str) {
    let backup = Vec::from_iter(files(&data.join("raft/previous")).into_values());
    let staging = source.join("recovering");

    for (path, contents) in files(source) {
        // The lock file and the output of an earlier, interrupted run are not originals.
        if path.ends_with("lock") || path.parent() == Some(&staging) {
            continue;
        }
        assert!(backup.contains(&contents), "{step}: {path:?}");
    }
}

/// Kills the recovery of a copy of `source` at every step, and asserts that its one lock and its
/// files survive.
fn assert_survives_kill_at_every_step(source: &Path) {
    let mut refusals = 0;
    for call in ["mkdir", "write", "rename", "unlink", "rmdir", "fsync"] {
        // Kill at each such call in turn, until the recovery gets as far as its last rename.
        for count in 1.. {
            let step = format!("{call} {count}");
            let dir = TempDir::new("recover");
            let data = dir.join("data");
            copy(source, &data);

            let killed = kill_at(&data, call, count);
            assert!(matches!(killed.code, 0 | KILLED), "{killed:?}");
            let had_finished = data.join("raft/previous").exists();

            // The directory is either usable, or refused as interrupted.
            let inspection = inspect(&data);
            if inspection.code == 0 {
                assert_eq!(row(&inspection, "held keys:"), "1", "{step}");
            } else {
                assert_refused_as_interrupted(&data, &inspection);
                refusals += 1;
            }

            // A second run completes the recovery.
            recover(&data, ADDRESS);
            assert_eq!(row(&inspect(&data), "held keys:"), "1", "{step}");
            assert_backed_up(source, &data, &step);

            if had_finished {
                break;
            }
        }
    }

    assert!(refusals > 0, "no kill interrupted the move of the files");
}

/// Returns a copy of `source`, in `dir`, whose recovery was killed after it had moved the journal.
fn interrupted_after_moving_journal(source: &Path, dir: &TempDir) -> PathBuf {
    let mut renames: usize = 1;
    loop {
        let data = dir.join(&renames.to_string());
        copy(source, &data);
        let killed = kill_at(&data, "rename", renames);
        assert_eq!(killed.code, KILLED);

        if !data.join("journal").exists() {
            return data;
        }
        renames += 1;
    }
}

in_both_modes!(kill_at_any_step_loses_nothing);

fn kill_at_any_step_loses_nothing(mode: Mode) {
    let probe = clean_command("strace", ["-o", "/dev/null", "true"]).status();
    if !probe.is_ok_and(|status| status.success()) {
        return skip("killed recovery: needs strace");
    }

    let cluster = stopped_with_lock(mode);
    let source = cluster.data_dir(0);
    assert_survives_kill_at_every_step(&source);

    if mode == Mode::Priority {
        // The second run can be killed too. This mode has several files to move back.
        let dir = TempDir::new("recover");
        let interrupted = interrupted_after_moving_journal(&source, &dir);
        assert_survives_kill_at_every_step(&interrupted);
    }
}
