//! Split brains, and what the merge of two sides keeps (Clustering 13 to 19).

use crate::{
    Result, acquire, cut_link, heal, heal_link, held, held_on, isolate, pair, plan_with_users,
    release, renew, split, start, token, user,
};
use fairlock_engine::acl::Permission;
use fairlock_simulation::{Crash, DiskState, Fault, Host, MS, Micros, Plan, SECOND, World};

/// Runs for `duration`, and checks that a node never serves without the only lock.
fn assert_served_with_lock(world: &mut World, duration: Micros) -> Result {
    /// Shorter than the latency of any packet.
    const STEP: Micros = MS / 20;

    for _ in 0..duration / STEP {
        world.run_for(STEP)?;
        for node in world.serving() {
            assert_eq!(held_on(world, node), 1, "node {node} is serving");
        }
    }

    assert_eq!(world.serving().len(), 1);
    Ok(())
}

#[test]
fn release_on_either_side_survives_merge() -> Result {
    // `None` stands for a grant that both sides have.
    for granted_on in [None, Some(0), Some(1)] {
        for released_on in [0, 1] {
            let world = &mut pair()?;
            let token = if let Some(node) = granted_on {
                split(world)?;
                acquire(world, node)?
            } else {
                // The grant is replicated before the split.
                let token = acquire(world, 0)?;
                world.run_for(SECOND)?;
                split(world)?;
                token
            };

            // A side without the grant replies `stale`, but keeps a tombstone (Clustering 14).
            release(world, released_on, token)?;
            heal(world)?;

            assert_eq!(
                held(world),
                [0, 0],
                "granted on {granted_on:?}, released on {released_on}"
            );
        }
    }
    Ok(())
}

/// A known limitation: the active node resolves a conflict without waiting for further merges.
#[test]
fn released_grant_outranks_if_an_outdated_copy_merges_first() -> Result {
    let world = &mut start(Plan::scripted(3))?;
    cut_link(world, 0, 2);
    split(world)?;

    // Node 2 replicates a grant of node 1, but not its release.
    let released = acquire(world, 1)?;
    world.run_for(SECOND)?;
    cut_link(world, 1, 2);
    assert_eq!(release(world, 1, released)?, "R key ok");

    // Node 0 grants the key too, with a lower token because its term is older. It then merges with
    // node 2 before node 1.
    let holder = acquire(world, 0)?;
    heal_link(world, 0, 2);
    world.run_for(5 * SECOND)?;
    heal(world)?;

    // The released grant has outranked the holder, and its release has then ended it too.
    for token in [released, holder] {
        assert_eq!(renew(world, 0, token, 60)?, "K key stale");
    }
    Ok(())
}

#[test]
fn split_brain_ends_through_a_standby() -> Result {
    let world = &mut start(Plan::scripted(3))?;
    cut_link(world, 1, 2);
    split(world)?;
    let token = acquire(world, 1)?;

    // Nodes 0 and 1 still cannot reach each other, but node 2 reaches both.
    heal_link(world, 1, 2);
    world.run_for(3 * SECOND)?;
    assert_served_with_lock(world, 10 * SECOND)?;

    // Node 1 has stepped down, and node 0 has its grant.
    let redirect = release(world, 1, token)?;
    assert!(redirect.starts_with("M R key "), "{redirect}");
    assert_eq!(release(world, 0, token)?, "R key ok");

    heal(world)?;
    assert_eq!(held(world), [0, 0]);
    Ok(())
}

/// A stale release leaves a tombstone (Clustering 14), which must not let a user end a grant that
/// it could not have released directly.
#[test]
fn remembered_release_needs_key_and_permission() -> Result {
    let plan = plan_with_users(vec![
        user("owner", &[Permission::Lock]),
        user("other", &[Permission::Lock]),
        user("admin", &Permission::ALL),
    ]);

    // The releasing user, the key that it names, and the number of held keys after the merge.
    let cases = [
        ("owner", "key", 0),
        ("admin", "key", 0),
        ("other", "key", 1),
        ("admin", "wrong", 1),
    ];
    for (user, key, remaining) in cases {
        for node in [0, 1] {
            let world = &mut start(plan.clone())?;
            split(world)?;

            let grant = world.request(node, "H 1 auth=owner:pw\nA key 60 -")?;
            let token = token(&grant);

            let other_side = 1 - node;
            let request = format!("H 1 auth={user}:pw\nR {key} {token}");
            let reply = world.request(other_side, &request)?;
            assert_eq!(reply, format!("R {key} stale"));

            heal(world)?;
            assert_eq!(
                held(world),
                [remaining; 2],
                "{user} released {key}, granted on {node}"
            );
        }
    }
    Ok(())
}

/// Both sides have the same request, which waits on node 0 and was granted on node 1. The merge
/// must not deliver that grant, because the key has another holder (Clustering 17).
#[test]
fn merge_does_not_give_held_key_to_waiter() -> Result {
    let world = &mut pair()?;
    split(world)?;
    let holder = acquire(world, 0)?;

    // The client ID and the tag `#1` identify the request on both nodes. Its wait is unlimited.
    let request = format!("H 1 id={:032x}\nA key 60 0 #1", 1);
    let waiter = world.connect(0);
    world.send(waiter, &request);
    world.receive(waiter, SECOND)?.expect("a hello");

    // The client has followed a redirect with the same attempt, and has not seen this grant.
    let unseen = world.request(1, &request)?;
    assert!(unseen.starts_with("A key "), "{unseen}");

    // A grant from the merge would have arrived by the time that `heal` returns.
    heal(world)?;
    assert_eq!(world.receive(waiter, MS)?, None, "granted a held key");

    // The request is still queued, and succeeds once the key is free.
    release(world, 0, holder)?;
    let grant = world.receive(waiter, SECOND)?.expect("a grant");
    assert!(grant.starts_with("A key "), "{grant}");
    Ok(())
}

/// A release that arrives with a merge frees the key for a waiter, whose token must exceed those of
/// the other side.
#[test]
fn merged_release_waits_for_new_term() -> Result {
    let world = &mut pair()?;
    let first = acquire(world, 0)?;
    let waiter = world.connect(0);
    world.send(waiter, "A key 60 0");
    world.run_for(SECOND)?;

    // Only node 1 learns of the release, and it issues a token in its own, later term.
    split(world)?;
    release(world, 1, first)?;
    let other = acquire(world, 1)?;
    release(world, 1, other)?;

    // Node 0 cannot start its next term while its disk is stalled. Wait for less than the
    // `failure_timeout` of 1 s, which limits how long it defers requests (Clustering 17).
    world.inject(Fault::Disk(0, DiskState::Stalled));
    world.inject(Fault::Heal);
    assert_eq!(world.receive(waiter, 900 * MS)?, None);
    assert!(world.serving().is_empty());

    world.inject(Fault::Disk(0, DiskState::Healthy));
    let grant = world.receive(waiter, SECOND)?.expect("a grant");
    assert!(token(&grant) > other);
    Ok(())
}

#[test]
fn node_with_newer_journal_waits_for_merge() -> Result {
    let world = &mut start(Plan::scripted(3))?;

    // Node 1 starts a term of its own behind a partition, and stops.
    isolate(world, 1, [0, 2]);
    world.run_for(3 * SECOND)?;
    world.inject(Fault::Crash(1, Crash::Kill));

    // Node 0 grants the lock, and replicates it to node 2.
    acquire(world, 0)?;
    world.run_for(SECOND)?;

    // Node 1 has the highest term, but only node 2 has the lock.
    world.inject(Fault::Crash(0, Crash::PowerLoss));
    world.inject(Fault::Heal);
    world.inject(Fault::Start(1));
    assert_served_with_lock(world, 3 * SECOND)
}

#[test]
fn resumed_node_waits_for_merge() -> Result {
    /// Longer than `failure_timeout`.
    const FAILOVER: Micros = 2 * SECOND;
    /// Covers the last second of node 1's pause, and its return to service.
    const RESUMPTION: Micros = 3 * SECOND;

    let world = &mut pair()?;

    // Node 1 takes over, and node 0 returns as its standby.
    world.inject(Fault::Crash(0, Crash::Kill));
    world.run_for(FAILOVER)?;
    world.inject(Fault::Start(0));
    world.run_for(SECOND)?;

    // Node 0 takes over while node 1 is paused. The cut hides that from node 1, which would
    // otherwise step down when it resumes (Clustering 15).
    world.inject(Fault::Cut(Host::Node(0), Host::Node(1)));
    world.inject(Fault::Pause(1, FAILOVER + SECOND));
    world.run_for(FAILOVER)?;
    assert_eq!(world.serving(), [0]);

    // Node 1 resumes while node 0 is paused.
    world.inject(Fault::Pause(0, RESUMPTION + SECOND));
    world.run_for(RESUMPTION)?;

    // Node 0 has the higher priority and was promoted later, but only node 1 has the lock.
    assert_eq!(world.serving(), [1]);
    acquire(world, 1)?;

    // Node 0 resumes in a second, and must not serve until it has merged that lock.
    world.inject(Fault::Heal);
    assert_served_with_lock(world, 3 * SECOND)
}

/// Once the nodes meet, they reject each other (Clustering 16), and only node 0 keeps serving.
#[test]
fn contradictory_list_stops_serving_after_partition() -> Result {
    for nodes in 2..=4 {
        for rotation in 1..nodes {
            let world = &mut start(Plan::scripted(nodes))?;
            let last = nodes - 1;

            // The last node restarts behind a partition, with its `peers` in another order.
            world.inject(Fault::Crash(last, Crash::Kill));
            for node in 0..last {
                cut_link(world, node, last);
            }
            world.inject(Fault::StartMisconfigured(last, rotation));
            world.run_for(5 * SECOND)?;
            assert_eq!(world.serving(), [0, last]);

            // `heal` checks that the last node stops serving.
            heal(world)?;

            // The lasting conflict does not keep node 0 from granting locks.
            world.run_for(10 * SECOND)?;
            acquire(world, 0)?;
        }
    }
    Ok(())
}
