//! Graceful shutdown, preemption and `fairlock handoff`, which must cause no client errors or
//! anomalies. The clients therefore keep their default `retry_for` in both modes, and no fault
//! window excuses anything.

use crate::Mode;
use fairlock_processes::history::check;
use fairlock_processes::load::{Load, LockQueue};
use fairlock_test_support::{fairlock, field, outcome};
use std::time::Duration;

/// The size of the load. It only has to keep the cluster busy.
const CLIENTS: usize = 3;
const THREADS: usize = 4;

/// The number of grants that show that the clients are served in one stage of a test. The value is
/// arbitrary. A history must have at least the grants of all its stages.
const GRANTS_PER_STAGE: usize = 300;

/// The lease of a lock that is held across the handoffs. It outlasts each of them.
const LEASE: Duration = Duration::from_secs(20);
/// The number of requests that wait for that lock at first, and that join them around a handoff.
const WAITERS: usize = 20;
const MORE_WAITERS: usize = 10;

in_both_modes!(
    shutdown_loses_no_lock_and_fails_no_waiter,
    rolling_restart_does_not_affect_clients,
    higher_priority_node_preempts,
    preemption_can_be_disabled,
    handoff_command_changes_the_active_node,
);

fn shutdown_loses_no_lock_and_fails_no_waiter(mode: Mode) {
    let mut cluster = mode.start(mode.size_to_survive(2), &[]);
    let servers = cluster.servers();
    let load = Load::start(&servers, CLIENTS, THREADS).with_python(&servers);
    let queue = LockQueue::hold(&servers, "queue", LEASE);
    queue.enqueue(WAITERS);
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

    // The active node stops twice, and more waiters join the queue on each successor.
    for index in [0, 1] {
        let took = cluster.stop(index);
        println!("node {index} stopped in {took:?}");
        queue.enqueue(MORE_WAITERS);
        load.recorder().wait_for_grants(GRANTS_PER_STAGE);
        cluster.until(index + 1, |status| field(status, "role") == "active");
    }

    let mut history = queue.finish();
    history.extend(load.finish());
    check(&history, &[]).assert_valid(3 * GRANTS_PER_STAGE);
}

fn rolling_restart_does_not_affect_clients(mode: Mode) {
    let mut cluster = mode.start(3, &[]);
    let servers = cluster.servers();
    let load = Load::start(&servers, CLIENTS, THREADS).with_python(&servers);
    let queue = LockQueue::hold(&servers, "queue", LEASE);
    queue.enqueue(WAITERS);

    // The standbys restart first, and the active node last.
    for index in [2, 1, 0] {
        load.recorder().wait_for_grants(GRANTS_PER_STAGE);
        cluster.stop(index);
        load.recorder().wait_for_grants(GRANTS_PER_STAGE);
        cluster.start_node(index);
        queue.enqueue(MORE_WAITERS);
        // Node 0 becomes active again, and the others rejoin as standbys.
        cluster.until_synced(0);
    }
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

    // There were two stages for each of the three nodes, and a final one.
    let mut history = queue.finish();
    history.extend(load.finish());
    check(&history, &[]).assert_valid(7 * GRANTS_PER_STAGE);
}

fn higher_priority_node_preempts(mode: Mode) {
    let mut cluster = mode.start(3, &[]);
    let servers = cluster.servers();
    cluster.stop(0);
    cluster.until_synced(1);

    // The clients start while node 1 is active.
    let load = Load::start(&servers, CLIENTS, THREADS);
    let queue = LockQueue::hold(&servers, "queue", LEASE);
    queue.enqueue(WAITERS);
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

    // Node 0 returns and takes over.
    cluster.start_node(0);
    cluster.until_synced(0);
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

    let mut history = queue.finish();
    history.extend(load.finish());
    check(&history, &[]).assert_valid(2 * GRANTS_PER_STAGE);
}

fn preemption_can_be_disabled(mode: Mode) {
    /// Longer than the preemption delay, which is 2 s by default.
    const OBSERVATION: Duration = Duration::from_secs(3);

    let mut cluster = mode.start(mode.size_to_survive(1), &["--preempt=false"]);
    cluster.stop(0);
    cluster.until_synced(1);

    // Node 0 returns, and remains a standby.
    cluster.start_node(0);
    cluster.until_synced(1);
    std::thread::sleep(OBSERVATION);
    cluster.until_synced(1);

    // It still takes over when the active node stops.
    cluster.stop(1);
    cluster.until(0, |status| field(status, "role") == "active");
}

fn handoff_command_changes_the_active_node(mode: Mode) {
    let cluster = mode.start(3, &[]);
    let servers = cluster.servers();
    let load = Load::start(&servers, CLIENTS, THREADS);
    let queue = LockQueue::hold(&servers, "queue", LEASE);

    // Runs a command that knows only the address of node 1, whichever node is active.
    let run = |arguments: &[&str]| {
        let mut command = fairlock(arguments);
        command.args(["--servers", &servers[1]]);
        let outcome = outcome(command);
        assert_eq!(outcome.code, 0, "{arguments:?}: {outcome:?}");
        outcome.out
    };

    // Hands off to `target`, and checks that the node `active` takes over.
    let hand_off = |target: Option<usize>, active: usize| {
        queue.enqueue(MORE_WAITERS);
        load.recorder().wait_for_grants(GRANTS_PER_STAGE);

        let mut arguments = vec!["handoff"];
        if let Some(target) = target {
            arguments.push(servers[target].as_str());
        }
        assert_eq!(run(&arguments), format!("{} is active\n", servers[active]));
        assert_eq!(field(&cluster.status(active), "role"), "active");

        // Preemption is suspended while another node is active, or node 0 would take the role back.
        let suspended = run(&["status"]).contains("preemption: suspended");
        assert_eq!(suspended, active != 0);
        cluster.until_synced(active);
    };

    // Without a target, the command chooses the standby with the highest priority.
    hand_off(None, 1);
    // A named target takes over, and naming it again changes nothing.
    hand_off(Some(2), 2);
    hand_off(Some(2), 2);
    // The standby with the highest priority is now node 0.
    hand_off(None, 0);

    let mut history = queue.finish();
    history.extend(load.finish());
    check(&history, &[]).assert_valid(4 * GRANTS_PER_STAGE);
}
