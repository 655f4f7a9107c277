//! Nodes whose event loop has stopped, while their other threads run.

use crate::Mode;
use fairlock::__internal::Block;
use fairlock::Client;
use fairlock_test_support::{Node, TIMEOUT, field};
use nix::sys::ptrace;
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use std::fs;

in_both_modes!(stalled_active_node_is_replaced);

/// Keeps a node's event loop stopped until it is dropped.
struct Stall(Pid);

impl Stall {
    /// Stops the thread with ptrace, because SIGSTOP would stop the whole process.
    fn new(node: &Node) -> Self {
        let tasks = format!("/proc/{}/task", node.pid().as_raw_nonzero());
        let threads = fs::read_dir(tasks).expect("list threads").flatten();
        let thread = threads
            .filter(|thread| {
                let name = fs::read_to_string(thread.path().join("comm"));
                name.is_ok_and(|name| name == "fairlock-node\n")
            })
            .find_map(|thread| thread.file_name().to_str()?.parse().ok())
            .map(Pid::from_raw)
            .expect("the event loop's thread");

        ptrace::seize(thread, ptrace::Options::empty()).expect("trace the thread");
        ptrace::interrupt(thread).expect("stop the thread");
        waitpid(thread, Some(WaitPidFlag::__WALL)).expect("wait for the stop");
        Self(thread)
    }
}

impl Drop for Stall {
    fn drop(&mut self) {
        let _ = ptrace::detach(self.0, None);
    }
}

/// The threads that still run must not make the node appear healthy to its peers.
fn stalled_active_node_is_replaced(mode: Mode) {
    // Node 0 is active, and has replicated a lock to its successor.
    let cluster = mode.start(3, &[]);
    let builder = Client::builder().servers(cluster.servers());
    let client = builder.retry_for(TIMEOUT).build().expect("a client");
    let lock = client.acquire("held").keep_alive().block().expect("free");
    cluster.until(1, |status| field(status, "held") == "1");

    // Node 1 takes over. It grants new locks, and has kept the old one.
    let stall = Stall::new(cluster.node(0));
    cluster.until(1, |status| field(status, "role") == "active");
    drop(client.acquire("other").block().expect("free"));
    lock.renew().block().expect("still held");

    // Node 0 has the highest priority, so it becomes active again, and the lock survives that too.
    drop(stall);
    cluster.until(0, |status| field(status, "role") == "active");
    lock.renew().block().expect("still held");
}
