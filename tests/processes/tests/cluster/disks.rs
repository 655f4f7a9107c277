//! Failover and handoff when a standby cannot write its term file.

use fairlock_processes::history::{FaultWindow, check, now};
use fairlock_processes::load::Load;
use fairlock_test_support::{Cluster, fairlock, field, outcome, skip};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The size of the load. It only has to keep the cluster busy.
const CLIENTS: usize = 2;
const THREADS: usize = 4;

/// The number of grants that show that the clients are served in one stage of a test. The value is
/// arbitrary. A history must have at least the grants of all its stages.
const GRANTS_PER_STAGE: usize = 200;

/// A small tmpfs. Mounting it needs root.
struct Disk(PathBuf);

impl Disk {
    /// Mounts the disk at `path`. Without the privileges, records a skip and returns `None`.
    fn mount(path: &Path) -> Option<Disk> {
        fs::create_dir_all(path).expect("create mount point");
        let mount = Command::new("mount")
            .args(["-t", "tmpfs", "-o", "size=64k", "fairlock-test"])
            .arg(path)
            .status();
        if !mount.is_ok_and(|status| status.success()) {
            skip("full and read-only disks: mounting needs root");
            return None;
        }

        Some(Disk(path.to_owned()))
    }

    /// Grows a file until a write fails.
    fn fill(&self) {
        let mut file = fs::File::create(self.0.join("filler")).expect("create filler");
        // The input is endless, so the copy ends with an error.
        let _ = io::copy(&mut io::repeat(b'x'), &mut file);
    }

    fn free_space(&self) {
        fs::remove_file(self.0.join("filler")).expect("remove filler");
    }

    /// Mounts a read-only file system on top.
    fn make_read_only(&self) {
        let status = Command::new("mount")
            .args(["-t", "tmpfs", "-o", "ro", "fairlock-test"])
            .arg(&self.0)
            .status();
        assert!(status.expect("run command").success());
    }

    /// Removes the read-only file system again.
    fn make_writable(&self) {
        let status = Command::new("umount").arg(&self.0).status();
        assert!(status.expect("run command").success());
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Unmount lazily, because a node may still have a file open on it.
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

/// Breaks the disk of node 1, kills node 0, waits for its `successor`, then repairs the disk.
fn check_failover(inject_fault: impl Fn(&Disk), successor: usize, repair: impl Fn(&Disk)) {
    let mut cluster = Cluster::stopped(3, &[]);
    let Some(disk) = Disk::mount(&cluster.data_dir(1)) else {
        return;
    };

    // On the small disk, the node would make room for its term by discarding its journal.
    let journal = cluster.data_dir(1).with_extension("journal");
    fs::create_dir(&journal).expect("create journal directory");
    std::os::unix::fs::symlink(journal, disk.0.join("journal")).expect("link journal");

    for index in 0..3 {
        cluster.start_node(index);
    }
    cluster.until_synced(0);
    let servers = cluster.servers();
    let load = Load::start(&servers, CLIENTS, THREADS);
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

    // Node 1 is next in priority, but must persist a new term.
    inject_fault(&disk);
    let crash = FaultWindow::crash(0, now());
    cluster.kill(0);
    cluster.until(successor, |status| field(status, "role") == "active");
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);
    if successor != 1 {
        cluster.until_logged(1, "cannot persist term");
        assert_eq!(field(&cluster.status(1), "role"), "standby");
    }

    // Once node 1 can write again, it preempts any other successor.
    repair(&disk);
    cluster.until_synced(1);
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

    let history = load.finish();
    check(&history, &[crash]).assert_valid(3 * GRANTS_PER_STAGE);
}

#[test]
fn node_with_full_disk_overwrites_its_term_and_takes_over() {
    check_failover(Disk::fill, 1, Disk::free_space);
}

#[test]
fn failover_skips_node_with_read_only_disk() {
    check_failover(Disk::make_read_only, 2, Disk::make_writable);
}

#[test]
fn handoff_command_skips_node_that_cannot_write_its_term() {
    let cluster = Cluster::start(3);
    // A directory in place of the temporary file fails the write, and needs no root.
    fs::create_dir(cluster.data_dir(1).join("term.tmp")).expect("create directory");

    // The command names no target. Node 1 is next in priority, but node 2 becomes active.
    let servers = cluster.servers();
    let handoff = outcome(fairlock(["handoff", "--servers", &servers[0]]));
    assert_eq!(handoff.code, 0, "{handoff:?}");
    assert_eq!(handoff.out, format!("{} is active\n", servers[2]));
    cluster.until_logged(1, "cannot persist term");
}
