//! When a lease ends after failovers, handoffs and merges.

use crate::{
    Result, acquire, acquire_free, heal, held_on, isolate, release, renew, start, token,
    with_journal_sync,
};
use fairlock_simulation::{Crash, DiskState, Fault, MS, Micros, Plan, SECOND, World};

/// Runs until the simulated time is `time`.
fn run_until(world: &mut World, time: Micros) -> Result {
    world.run_for(time - world.now())
}

/// An offline standby takes over and restarts its copy of every lease. If each merge kept that
/// later deadline, the lock of a dead holder would never expire.
#[test]
fn standby_that_keeps_going_offline_does_not_keep_a_lease_alive() -> Result {
    const LEASE_SECONDS: u64 = 30;
    /// The standby is offline for a part of every cycle of this many seconds.
    const CYCLE: u64 = 10;
    const OFFLINE_AT: u64 = 3;
    /// One `failure_timeout` later.
    const TAKES_OVER_AT: u64 = OFFLINE_AT + 1;
    const ONLINE_AT: u64 = 6;

    for (active, standby) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
        let mut plan = Plan::scripted(3);
        plan.config.cluster.timing.preempt = false;
        let world = &mut start(plan)?;

        world.inject(Fault::Handoff(0, active));
        world.run_for(3 * SECOND)?;
        assert_eq!(world.serving(), [active]);
        acquire_free(world, active, LEASE_SECONDS)?;

        // A node with a higher priority stays active after the merge. That is a real failover,
        // which restarts the lease (Clustering 8).
        let last_restart = match (active, standby) {
            // Node 1 takes over, and then node 0 does when node 1 is next offline.
            (2, 1) => CYCLE + TAKES_OVER_AT,
            (_, 0) => TAKES_OVER_AT,
            _ => 0,
        };
        let latest_end = last_restart + LEASE_SECONDS;

        let case = format!("active {active}, standby {standby}");
        for second in 1..=2 * LEASE_SECONDS {
            world.run_for(SECOND)?;
            match second % CYCLE {
                OFFLINE_AT => isolate(world, standby, (0..3).filter(|node| *node != standby)),
                ONLINE_AT => {
                    assert_eq!(world.serving().len(), 2);
                    world.inject(Fault::Heal);
                }
                _ => {}
            }

            // Of two serving nodes, the one with the higher priority wins the merge.
            let winner = world.serving().first().copied().unwrap_or(active);
            if held_on(world, winner) == 1 {
                assert!(second <= latest_end, "{case}: still held after {second} s");
            } else {
                assert!(second >= LEASE_SECONDS, "{case}: ended after {second} s");
            }
        }
    }
    Ok(())
}

/// Node 2 merges into node 1 and loads its snapshot. Then either of them merges into node 0.
#[test]
fn standbys_that_meet_while_offline_do_not_extend_a_lease() -> Result {
    const LEASE_SECONDS: u64 = 30;

    for crashed in [1, 2] {
        let world = &mut start(Plan::scripted(3))?;
        let token = acquire_free(world, 0, LEASE_SECONDS)?;
        let expiry = world.now() + LEASE_SECONDS * SECOND;

        // A restart after this wait moves the deadline far beyond the tolerance of 1 s below.
        world.run_for(10 * SECOND)?;

        // Both standbys take over, and restart their copies of the lease.
        isolate(world, 0, [1, 2]);
        isolate(world, 1, [2]);
        world.run_for(4 * SECOND)?;
        assert_eq!(world.serving(), [0, 1, 2]);

        // They meet, but still cannot reach node 0.
        world.inject(Fault::Heal);
        isolate(world, 0, [1, 2]);
        world.run_for(4 * SECOND)?;
        assert_eq!(world.serving(), [0, 1]);

        // One of them crashes, and the other merges into node 0.
        world.inject(Fault::Crash(crashed, Crash::PowerLoss));
        world.inject(Fault::Heal);

        // The lease ends within a second of its original deadline.
        run_until(world, expiry - SECOND)?;
        assert_eq!(held_on(world, 0), 1);
        run_until(world, expiry + SECOND)?;
        assert_eq!(world.serving(), [0]);
        assert_eq!(
            release(world, 0, token)?,
            "R key stale",
            "node {crashed} crashed"
        );
    }
    Ok(())
}

/// Node 2 restarts the lease when it takes over, but the merge ignores that (Clustering 13). Only a
/// renewal on node 2 keeps the lock beyond its original deadline.
#[test]
fn holder_must_restore_a_renewal_that_neither_side_of_a_merge_has() -> Result {
    const LEASE_SECONDS: u64 = 30;
    // These times are in seconds since the grant.
    const RENEWED_AT: u64 = 10;
    const RESTORED_AT: u64 = 13;
    const RENEWED_UNTIL: u64 = RENEWED_AT + LEASE_SECONDS;

    for restores in [false, true] {
        let world = &mut start(Plan::scripted(3))?;

        // The grant has a second to replicate.
        let token = acquire_free(world, 0, LEASE_SECONDS)?;
        world.run_for(SECOND)?;

        // Node 1 takes over.
        isolate(world, 0, [1, 2]);
        world.run_for((RENEWED_AT - 1) * SECOND)?;

        // It renews the lease, and crashes with the only copy.
        isolate(world, 1, [2]);
        assert_eq!(renew(world, 1, token, LEASE_SECONDS)?, "K key ok");
        world.inject(Fault::Crash(1, Crash::PowerLoss));
        world.run_for((RESTORED_AT - RENEWED_AT) * SECOND)?;

        if restores {
            // The holder repeats the renewal on node 2, with the same deadline.
            let remaining = RENEWED_UNTIL - RESTORED_AT;
            assert_eq!(renew(world, 2, token, remaining)?, "K key ok");
        }
        heal(world)?;

        // `heal` takes 3 s, so this ends at second 36, between `LEASE_SECONDS` and `RENEWED_UNTIL`.
        world.run_for(20 * SECOND)?;
        let expected = if restores { "R key ok" } else { "R key stale" };
        assert_eq!(release(world, 0, token)?, expected);
    }
    Ok(())
}

#[test]
fn handoff_keeps_deadline_of_delayed_grant() -> Result {
    const LEASE_SECONDS: u64 = 4;
    /// A margin for the latency of the replies and the handoff. It is far below the second by which
    /// the grant is delayed.
    const TOLERANCE: Micros = 5 * MS;

    let world = &mut with_journal_sync(2)?;

    // The grant waits a second for its fsync.
    world.inject(Fault::Disk(0, DiskState::Stalled));
    let client = world.connect(0);
    world.send(client, &format!("A key {LEASE_SECONDS} 0"));
    assert_eq!(world.receive(client, SECOND)?, None);

    // Its lease counts from the reply.
    world.inject(Fault::Disk(0, DiskState::Healthy));
    let grant = world.receive(client, SECOND)?.expect("a grant");
    assert!(grant.starts_with("A key "), "{grant}");
    let expiry = world.now() + LEASE_SECONDS * SECOND;

    // Node 0 hands off.
    world.run_for(SECOND)?;
    world.inject(Fault::Stop(0));
    world.run_for(SECOND)?;

    // Node 1 grants the key again as soon as the lease has expired.
    acquire(world, 1)?;
    assert!(
        world.now().abs_diff(expiry) <= TOLERANCE,
        "{} instead of {expiry}",
        world.now()
    );
    Ok(())
}

#[test]
fn release_after_disconnect_applies_on_the_node_that_the_client_has_reached() -> Result {
    const HELLO: &str = "H 1 id=11111111111111111111111111111111";
    /// The value of `release_after_disconnect` in the requests below.
    const DELAY: Micros = SECOND;
    /// A margin for the next grant to commit.
    const COMMIT_TIME: Micros = 100 * MS;

    let faults: [fn(usize) -> Fault; 2] = [Fault::Stop, |node| Fault::Crash(node, Crash::Kill)];
    for raft in [false, true] {
        for fault in faults {
            // `start` expects node 0 to serve, but any node can win a Raft election.
            let plan = Plan::scripted(3);
            let plan = if raft { plan.with_raft(3) } else { plan };
            let world = &mut World::new(plan, 0);
            world.run_for(10 * SECOND)?;
            let old = world.serving()[0];

            // The client acquires the lock with the option, and stays connected.
            let holder = world.connect(old);
            world.send(holder, HELLO);
            world.receive(holder, SECOND)?.expect("a hello");
            world.send(holder, "A key 60 5 release_after_disconnect=1");
            let grant = world.receive(holder, SECOND)?.expect("a grant");
            let held = token(&grant);
            world.run_for(SECOND)?;

            // Another node takes over.
            world.inject(fault(old));
            world.run_for(5 * SECOND)?;
            world.close(holder);
            let new = world.serving()[0];
            assert_ne!(new, old);

            // Neither the failover nor a connection without the option starts the timer, or the
            // renewal below would be stale.
            world.request(new, HELLO)?;
            world.run_for(3 * DELAY)?;

            // A renewal with the option does, when `request` closes its connection. A renewal never
            // shortens a lease, so the duration of 1 ms does not end the lock.
            let renewal = format!("{HELLO}\nK key {held} 0.001 release_after_disconnect=1");
            assert_eq!(world.request(new, &renewal)?, "K key ok");
            let closed_at = world.now();

            acquire(world, new)?;
            let waited = world.now() - closed_at;
            assert!((DELAY..DELAY + COMMIT_TIME).contains(&waited), "{waited}");
        }
    }
    Ok(())
}
