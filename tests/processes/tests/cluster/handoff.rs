//! Graceful shutdown, preemption and `fairlock handoff`, which must cause no client errors or
//! anomalies. The clients therefore keep their default `retry_for` in both modes, and no fault
//! window excuses anything.

use crate::Mode;
use fairlock_processes::history::check;
use fairlock_processes::load::{Load, LockQueue};
use fairlock_test_support::{fairlock, field, outcome};
use std::time::Duration;

const LEASE: Duration = Duration::from_secs(20);

in_both_modes!(
    shutdown_preserves_locks_and_queues,
    rolling_restart_does_not_affect_clients,
    higher_priority_node_preempts,
    preemption_can_be_disabled,
    command_moves_the_role,
);

fn shutdown_preserves_locks_and_queues(mode: Mode) {
    let mut cluster = mode.start(mode.size_to_survive(2), &[]);
    let servers = cluster.servers();
    let load = Load::start(&servers, 3, 4).with_python(&servers);
    let queue = LockQueue::hold(&servers, "queue", LEASE);
    queue.enqueue(20);
    load.recorder().wait_for_grants(300);

    // The active node stops twice, and more waiters join the queue on each successor.
    for index in [0, 1] {
        let took = cluster.stop(index);
        println!("node {index} stopped in {took:?}");
        queue.enqueue(10);
        load.recorder().wait_for_grants(300);
        cluster.until(index + 1, |status| field(status, "role") == "active");
    }

    let mut history = queue.finish();
    history.extend(load.finish());
    check(&history, &[]).assert_valid(500);
}

fn rolling_restart_does_not_affect_clients(mode: Mode) {
    let mut cluster = mode.start(3, &[]);
    let servers = cluster.servers();
    let load = Load::start(&servers, 3, 4).with_python(&servers);
    let queue = LockQueue::hold(&servers, "queue", LEASE);
    queue.enqueue(10);

    // The standbys restart first, and the active node last.
    for index in [2, 1, 0] {
        load.recorder().wait_for_grants(150);
        cluster.stop(index);
        load.recorder().wait_for_grants(150);
        cluster.start_node(index);
        queue.enqueue(5);
        // Node 0 becomes active again, and the others rejoin as standbys.
        cluster.until_synced(0);
    }
    load.recorder().wait_for_grants(150);

    let mut history = queue.finish();
    history.extend(load.finish());
    check(&history, &[]).assert_valid(800);
}

fn higher_priority_node_preempts(mode: Mode) {
    let mut cluster = mode.start(3, &[]);
    let servers = cluster.servers();
    cluster.stop(0);
    cluster.until_synced(1);

    // The clients start while node 1 is active.
    let load = Load::start(&servers, 3, 4);
    let queue = LockQueue::hold(&servers, "queue", LEASE);
    queue.enqueue(20);
    load.recorder().wait_for_grants(200);

    // Node 0 returns and takes over.
    cluster.start_node(0);
    cluster.until_synced(0);
    load.recorder().wait_for_grants(200);

    let mut history = queue.finish();
    history.extend(load.finish());
    check(&history, &[]).assert_valid(400);
}

fn preemption_can_be_disabled(mode: Mode) {
    let mut cluster = mode.start(mode.size_to_survive(1), &["--preempt=false"]);
    cluster.stop(0);
    cluster.until_synced(1);

    // Node 0 returns, and remains a standby.
    cluster.start_node(0);
    cluster.until_synced(1);
    // Longer than the preemption delay, which is 2 s by default.
    std::thread::sleep(Duration::from_secs(3));
    cluster.until_synced(1);

    // It still takes over when the active node stops.
    cluster.stop(1);
    cluster.until(0, |status| field(status, "role") == "active");
}

fn command_moves_the_role(mode: Mode) {
    let cluster = mode.start(3, &[]);
    let servers = cluster.servers();
    let load = Load::start(&servers, 3, 4);
    let queue = LockQueue::hold(&servers, "queue", LEASE);

    // Runs a command that knows only the address of node 1, whichever node is active.
    let run = |arguments: &[&str]| {
        let mut command = fairlock(arguments);
        command.args(["--servers", &servers[1]]);
        let outcome = outcome(command);
        assert_eq!(outcome.code, 0, "{arguments:?}: {outcome:?}");
        outcome.out
    };

    // Without a target, the command chooses the standby with the highest priority. The third round
    // names the node that is already active.
    for (target, active) in [(None, 1), (Some(2), 2), (Some(2), 2), (None, 0)] {
        queue.enqueue(5);
        load.recorder().wait_for_grants(100);

        let mut arguments = vec!["handoff"];
        arguments.extend(target.map(|index: usize| servers[index].as_str()));
        assert_eq!(run(&arguments), format!("{} is active\n", servers[active]));
        assert_eq!(field(&cluster.status(active), "role"), "active");

        // Preemption is suspended while another node is active, or node 0 would take the role back.
        let suspended = run(&["status"]).contains("preemption: suspended");
        assert_eq!(suspended, active != 0);
        cluster.until_synced(active);
    }

    let mut history = queue.finish();
    history.extend(load.finish());
    check(&history, &[]).assert_valid(400);
}
