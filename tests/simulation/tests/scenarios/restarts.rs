//! What a restarted node recovers, and how long it waits for its peers (Clustering 3).

use crate::{
    HIGH_TERM, POWER_LOSSES, Result, acquire, acquire_free, current_term, first_token_of, held,
    held_on, plan_with_users, release, renew, start, token, user, with_journal_sync,
};
use fairlock_engine::acl::Permission;
use fairlock_protocol::{Millis, Token};
use fairlock_simulation::{Crash, Fault, Host, MS, Micros, Plan, SECOND, World};

/// The default `discovery_timeout` (Clustering 3).
const DISCOVERY_SECONDS: u64 = 30;
/// How long a starting node still waits for its peers once a client has returned (Clustering 3).
const RETURNING_CLIENT_SECONDS: u64 = 5;

/// Starts a pair with the default `discovery_timeout`. Clients log in as the restricted user `app`
/// or as `admin`.
fn pair_with_users() -> Result<World> {
    let mut plan = plan_with_users(vec![
        user("app", &[Permission::Lock]),
        user("admin", &Permission::ALL),
    ]);
    plan.config.cluster.timing.discovery_timeout = Millis(DISCOVERY_SECONDS * 1000);
    start(plan)
}

/// Acquires `key` on node 0, with a lease that outlasts the test.
fn acquire_as_app(world: &mut World, key: &str) -> Result<Token> {
    let reply = world.request(0, &format!("H 1 auth=app:pw\nA {key} 600 5"))?;
    Ok(token(&reply))
}

/// Starts `node`, sends each hello on a connection of its own, and returns after how many whole
/// seconds the node serves.
fn seconds_until_serving(world: &mut World, node: usize, hellos: &[String]) -> Result<u64> {
    world.inject(Fault::Start(node));
    let started_at = world.now();
    for hello in hellos {
        world.request(node, hello)?;
    }

    let deadline = started_at + 2 * DISCOVERY_SECONDS * SECOND;
    while world.serving().is_empty() {
        assert!(world.now() < deadline, "node {node} does not serve");
        world.run_for(100 * MS)?;
    }
    Ok((world.now() - started_at) / SECOND)
}

#[test]
fn synced_renewal_survives_power_loss() -> Result {
    let world = &mut with_journal_sync(1)?;

    for _ in 0..POWER_LOSSES {
        let token = acquire_free(world, 0, 1)?;
        assert_eq!(renew(world, 0, token, 60)?, "K key ok");

        world.inject(Fault::Crash(0, Crash::PowerLoss));
        world.inject(Fault::Start(0));

        // Without the renewal, the lease of 1 s would have ended by then.
        world.run_for(2 * SECOND)?;
        assert_eq!(release(world, 0, token)?, "R key ok");
    }
    Ok(())
}

#[test]
fn power_loss_pauses_grants_and_keeps_long_ones() -> Result {
    for nodes in [1, 3] {
        let world = &mut start(Plan::scripted(nodes))?;
        let long = acquire_free(world, 0, 600)?;
        world.run_for(SECOND)?;
        token(&world.request(0, "A short 30 -")?);

        for node in 0..nodes {
            world.inject(Fault::Crash(node, Crash::PowerLoss));
        }
        for node in 0..nodes {
            world.inject(Fault::Start(node));
        }

        // By now, any preemption has returned the role to node 0, with the pause.
        world.run_for(29 * SECOND)?;
        let reply = world.request(0, "A other 30 -")?;
        assert!(reply.starts_with("E A other unavailable "), "{reply}");
        assert_eq!(renew(world, 0, long, 600)?, "K key ok");

        world.run_for(2 * SECOND)?;
        token(&world.request(0, "A short 30 -")?);
    }
    Ok(())
}

/// The rebooted node could become active just as its standby fails over from the silent old
/// process. The standby must restart its timeout when the new process answers (Clustering 6).
#[test]
fn reboot_just_before_failover_causes_no_split_brain() -> Result {
    /// Twice the `failure_timeout`, so that the standby's timeout can start again and expire.
    const OBSERVED_TIME: Micros = 2 * SECOND;

    // The downtimes, in milliseconds, surround the `failure_timeout` of 1 s.
    for downtime in (500..1100).step_by(20) {
        let world = &mut with_journal_sync(2)?;

        // Only node 0's journal gets this grant, so its next process has the newest state.
        world.inject(Fault::Cut(Host::Node(0), Host::Node(1)));
        acquire(world, 0)?;

        world.inject(Fault::Crash(0, Crash::PowerLoss));
        world.run_for(downtime * MS)?;
        world.inject(Fault::Heal);
        world.inject(Fault::Start(0));

        // Check every millisecond, because the checkers would excuse a split brain after the cut.
        for _ in 0..OBSERVED_TIME / MS {
            world.run_for(MS)?;
            assert!(world.serving().len() < 2, "down for {downtime} ms");
        }
        assert_eq!(world.serving().len(), 1);
    }
    Ok(())
}

#[test]
fn returning_client_ends_discovery_unless_it_reports_a_later_term() -> Result {
    /// The token that a returning client reports.
    #[derive(PartialEq)]
    enum Seen {
        Held,
        LaterTerm,
    }
    use Seen::{Held, LaterTerm};

    // The clients' reports, and how long the node then waits for its peer.
    let cases: [(&[Seen], u64); 3] = [
        (&[], DISCOVERY_SECONDS),
        (&[Held], RETURNING_CLIENT_SECONDS),
        (&[Held, LaterTerm, Held], DISCOVERY_SECONDS),
    ];

    for user in ["app", "admin"] {
        for (reports, expected) in cases {
            let world = &mut pair_with_users()?;
            let held = acquire_as_app(world, "key")?;
            world.run_for(SECOND)?;

            // Node 0 restarts while its peer stays silent.
            world.inject(Fault::Crash(1, Crash::PowerLoss));
            world.inject(Fault::Crash(0, Crash::Kill));

            // The first hello has no token, so it must not end the wait.
            let mut hellos = vec![format!("H 1 auth={user}:pw")];
            for report in reports {
                let seen = match report {
                    Held => held,
                    LaterTerm => first_token_of(HIGH_TERM),
                };
                hellos.push(format!("H 1 seen={seen} auth={user}:pw"));
            }

            let waited = seconds_until_serving(world, 0, &hellos)?;
            assert_eq!(waited, expected);

            // Only an unrestricted user can raise the term.
            let raises_term = user == "admin" && reports.contains(&LaterTerm);
            assert_eq!(current_term(world, 0) > HIGH_TERM, raises_term);
        }
    }
    Ok(())
}

#[test]
fn returning_client_does_not_end_wait_for_last_active_node() -> Result {
    let world = &mut pair_with_users()?;
    let held = acquire_as_app(world, "key")?;
    world.run_for(SECOND)?;

    world.inject(Fault::Crash(1, Crash::Kill));
    world.inject(Fault::Crash(0, Crash::Kill));

    // Node 0 wrote the last entry of node 1, so it may have newer state.
    let hello = format!("H 1 seen={held} auth=app:pw");
    let waited = seconds_until_serving(world, 1, &[hello])?;
    assert_eq!(waited, DISCOVERY_SECONDS);
    Ok(())
}

/// Node 0 loses a grant with power, and restarts while only the journal of node 1 has it.
#[test]
fn grant_lost_with_power_returns_with_a_late_peer() -> Result {
    /// Enough for a power loss to destroy only some of them, which the test asserts.
    const NEW_LOCKS: usize = 24;
    const ALL_LOCKS: usize = 1 + NEW_LOCKS;
    /// How late the network of node 1 comes up. It is between the two limits on the wait of node 0,
    /// `RETURNING_CLIENT_SECONDS` and `DISCOVERY_SECONDS`.
    const NETWORK_DELAY: Micros = 20 * SECOND;

    for fails_over in [false, true] {
        let world = &mut pair_with_users()?;
        let mut last = acquire_as_app(world, "key")?;
        world.run_for(SECOND)?;

        // Longer leases would be fsynced (Durability 8).
        for key in 0..NEW_LOCKS {
            last = token(&world.request(0, &format!("H 1 auth=app:pw\nA {key} 30 5"))?);
        }
        world.run_for(SECOND)?;

        // Node 0 loses power. Node 1 stops gracefully, so its journal keeps every grant.
        world.inject(Fault::Crash(0, Crash::PowerLoss));
        if fails_over {
            world.run_for(3 * SECOND)?;
            assert_eq!(world.serving(), [1]);
        }
        world.inject(Fault::Stop(1));
        world.run_for(5 * SECOND)?;

        // The journal of node 0 has lost the latest grants, but not all of them.
        world.inject(Fault::Start(0));
        let recovered = held_on(world, 0);
        assert!((1..ALL_LOCKS).contains(&recovered), "{recovered}");

        // The client's token keeps node 0 waiting until the network of node 1 comes up.
        world.inject(Fault::Boot(1, NETWORK_DELAY));
        world.request(0, &format!("H 1 seen={last} auth=app:pw"))?;
        world.run_for(NETWORK_DELAY - SECOND)?;
        assert!(world.serving().is_empty());

        // The nodes meet, and recover from the journal of node 1.
        world.run_for(6 * SECOND)?;
        assert_eq!(held(world), [ALL_LOCKS; 2]);
    }
    Ok(())
}

/// Node 0 serves without knowing that node 1 has taken over from it, so their journals diverge.
/// When both restart, only the terms tell which journal is newer (Durability 7), and those come
/// from the wall clocks (Fencing tokens 5).
#[test]
fn wall_clocks_decide_between_diverged_journals() -> Result {
    /// Far longer than the time between the two nodes' terms.
    const CLOCK_ERROR_SECONDS: i64 = 3600;

    for is_clock_ahead in [false, true] {
        let world = &mut pair_with_users()?;
        let seen = acquire_as_app(world, "old")?;
        if is_clock_ahead {
            world.inject(Fault::StepWallClock(1, CLOCK_ERROR_SECONDS));
        }
        world.run_for(SECOND)?;

        // Node 1 takes over, and stops before any client has learned its term.
        world.inject(Fault::Crash(0, Crash::Kill));
        world.run_for(2 * SECOND)?;
        assert_eq!(world.serving(), [1]);
        world.inject(Fault::Stop(1));
        world.run_for(5 * SECOND)?;

        // A returning client ends the wait of node 0, which grants a second lock after its pause.
        let hello = format!("H 1 seen={seen} auth=app:pw");
        let waited = seconds_until_serving(world, 0, &[hello])?;
        assert_eq!(waited, RETURNING_CLIENT_SECONDS);
        world.run_for(DISCOVERY_SECONDS * SECOND)?;
        acquire_as_app(world, "new")?;

        // The nodes meet only after node 0 has restarted too.
        world.inject(Fault::Stop(0));
        world.run_for(5 * SECOND)?;
        world.inject(Fault::Start(0));
        world.inject(Fault::Start(1));
        world.run_for(5 * SECOND)?;

        // The journal of node 1 has only the first lock.
        let expected = if is_clock_ahead { 1 } else { 2 };
        assert_eq!(held(world), [expected; 2], "clock ahead: {is_clock_ahead}");
    }
    Ok(())
}
