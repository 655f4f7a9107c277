//! When a lease ends after failovers, handoffs and merges.

use crate::{
    Result, acquire, heal, held_on, isolate, release, renew, start, token, with_journal_sync,
};
use fairlock_simulation::{Crash, DiskState, Fault, MS, Plan, SECOND, World};

/// An offline standby takes over and restarts its copy of every lease. If each merge kept that later
/// deadline, the lock of a dead holder would never expire.
#[test]
fn standby_that_keeps_going_offline_does_not_keep_a_lease_alive() -> Result {
    for (active, standby) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
        let mut plan = Plan::scripted(3);
        plan.config.cluster.timing.preempt = false;
        let world = &mut start(plan)?;

        world.inject(Fault::Handoff(0, active));
        world.run_for(3 * SECOND)?;
        assert_eq!(world.serving(), [active]);
        token(&world.request(active, "A key 30 -")?);

        // A node with a higher priority stays active after the merge. That is a real failover,
        // which restarts the lease of 30 s (Clustering 8).
        let latest_end = match (active, standby) {
            // Node 1 takes over at 4 s, and node 0 when node 1 is next offline.
            (2, 1) => 45,
            // Node 0 takes over at 4 s.
            (_, 0) => 35,
            _ => 31,
        };

        // The standby is offline for three seconds out of every ten.
        for second in 1..=60 {
            world.run_for(SECOND)?;
            match second % 10 {
                3 => isolate(world, standby, (0..3).filter(|node| *node != standby)),
                6 => {
                    assert_eq!(world.serving().len(), 2);
                    world.inject(Fault::Heal);
                }
                _ => {}
            }

            let winner = world.serving().first().copied().unwrap_or(active);
            let case = format!("active {active}, standby {standby}");
            if held_on(world, winner) == 1 {
                assert!(second < latest_end, "{case}: still held after {second} s");
            } else {
                assert!(second >= 30, "{case}: ended after only {second} s");
            }
        }
    }
    Ok(())
}

/// Node 2 merges into node 1 and loads its snapshot. Then either of them merges into node 0.
#[test]
fn standbys_that_meet_while_offline_do_not_extend_a_lease() -> Result {
    for crashed in [1, 2] {
        let world = &mut start(Plan::scripted(3))?;
        let token = token(&world.request(0, "A key 30 -")?);
        world.run_for(10 * SECOND)?;

        isolate(world, 0, [1, 2]);
        isolate(world, 1, [2]);
        world.run_for(4 * SECOND)?;
        assert_eq!(world.serving(), [0, 1, 2]);

        world.inject(Fault::Heal);
        isolate(world, 0, [1, 2]);
        world.run_for(4 * SECOND)?;
        assert_eq!(world.serving(), [0, 1]);

        world.inject(Fault::Crash(crashed, Crash::PowerLoss));
        world.inject(Fault::Heal);

        // The lease of 30 s is still held 29 s after the grant, and has ended at 31 s.
        world.run_for(11 * SECOND)?;
        assert_eq!(held_on(world, 0), 1);
        world.run_for(2 * SECOND)?;
        assert_eq!(world.serving(), [0]);
        assert_eq!(release(world, 0, token)?, "R key stale", "{crashed}");
    }
    Ok(())
}

/// Node 2 restarts the lease when it takes over, but the merge ignores that (Clustering 13). Only a
/// renewal on node 2 keeps the lock beyond its original deadline.
#[test]
fn holder_must_restore_a_renewal_that_neither_side_of_a_merge_has() -> Result {
    for restores in [false, true] {
        let world = &mut start(Plan::scripted(3))?;
        let token = token(&world.request(0, "A key 30 -")?);
        world.run_for(SECOND)?;

        // Node 1 takes over, and is lost with the only copy of a renewal until second 40.
        isolate(world, 0, [1, 2]);
        world.run_for(9 * SECOND)?;
        isolate(world, 1, [2]);
        assert_eq!(renew(world, 1, token, 30)?, "K key ok");
        world.inject(Fault::Crash(1, Crash::PowerLoss));
        world.run_for(3 * SECOND)?;

        if restores {
            // 13 s have passed, so this renewal has the same deadline.
            assert_eq!(renew(world, 2, token, 27)?, "K key ok");
        }
        heal(world)?;

        // Second 36 is after the end of the original lease, and before that of the renewal.
        world.run_for(20 * SECOND)?;
        let expected = if restores { "R key ok" } else { "R key stale" };
        assert_eq!(release(world, 0, token)?, expected);
    }
    Ok(())
}

#[test]
fn handoff_keeps_deadline_of_delayed_grant() -> Result {
    let world = &mut with_journal_sync(2)?;

    // The grant waits a second for its fsync. Its lease of 4 s counts from the reply.
    world.inject(Fault::Disk(0, DiskState::Stalled));
    let client = world.connect(0);
    world.send(client, "A key 4 0");
    assert_eq!(world.receive(client, SECOND)?, None);
    world.inject(Fault::Disk(0, DiskState::Healthy));
    token(&world.receive(client, SECOND)?.unwrap());
    let expiry = world.now() + 4 * SECOND;

    // Node 1 grants the key again as soon as that lease has expired.
    world.run_for(SECOND)?;
    world.inject(Fault::Stop(0));
    world.run_for(SECOND)?;
    acquire(world, 1)?;
    assert!(
        world.now().abs_diff(expiry) <= 5 * MS,
        "{} instead of {expiry}",
        world.now()
    );
    Ok(())
}

#[test]
fn release_after_disconnect_applies_on_the_node_that_the_client_has_reached() -> Result {
    const HELLO: &str = "H 1 id=11111111111111111111111111111111";

    for raft in [false, true] {
        for fault in [Fault::Stop, |node| Fault::Crash(node, Crash::Kill)] {
            let mut plan = Plan::scripted(3);
            plan.config.raft = raft;
            let world = &mut World::new(plan, 0);
            world.run_for(10 * SECOND)?;

            let old = world.serving()[0];
            let holder = world.connect(old);
            world.send(holder, HELLO);
            world.receive(holder, SECOND)?;
            world.send(holder, "A key 60 5 release_after_disconnect=1");
            let held = token(&world.receive(holder, SECOND)?.expect("a grant"));
            world.run_for(SECOND)?;

            world.inject(fault(old));
            world.run_for(5 * SECOND)?;
            world.close(holder);

            // Neither the failover nor a visit without the option starts the timer.
            let new = world.serving()[0];
            assert_ne!(new, old);
            world.request(new, HELLO)?;
            world.run_for(3 * SECOND)?;

            // A renewal with the option does, when `request` closes its connection. A renewal never
            // shortens a lease, so the duration of 1 ms does not end the lock.
            let renewal = format!("{HELLO}\nK key {held} 0.001 release_after_disconnect=1");
            assert_eq!(world.request(new, &renewal)?, "K key ok");
            let closed_at = world.now();
            acquire(world, new)?;

            // The option's delay is 1 s, and the rest allows for the grant to commit.
            let waited = world.now() - closed_at;
            assert!((SECOND..1100 * MS).contains(&waited), "{waited}");
        }
    }
    Ok(())
}
