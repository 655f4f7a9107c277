//! Workloads, faults and checks for black-box tests of the server binary.

pub mod bystander;
pub mod history;
pub mod load;
pub mod network;

use fairlock_test_support::Node;
use std::fs;
use std::time::Duration;

/// Returns the CPU time of a node's event loop. Unlike a process's, it is not rounded to 10 ms.
#[must_use]
pub fn event_loop_time(node: &Node) -> Duration {
    let tasks = format!("/proc/{}/task", node.pid().as_raw_nonzero());
    let threads = fs::read_dir(tasks).expect("list threads").flatten();
    let thread = threads.map(|thread| thread.path()).find(|thread| {
        fs::read_to_string(thread.join("comm")).is_ok_and(|name| name == "fairlock-node\n")
    });

    let path = thread.expect("the event loop's thread").join("schedstat");
    let statistics = fs::read_to_string(path).expect("read the statistics");

    let nanos = statistics
        .split(' ')
        .next()
        .and_then(|nanos| nanos.parse().ok());
    Duration::from_nanos(nanos.expect("a number"))
}
