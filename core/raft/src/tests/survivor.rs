//! New clusters from the files of one member.

use super::world::{FAILURE_TIMEOUT_MS, FOREVER, TestHost, World, empty_files, restore};
use crate::types::lock;
use crate::{Host, Storage, Survivor};

/// The term of a recovered cluster. It is higher than any that the old cluster reaches.
const TERM: u32 = 100;

/// Replaces a stopped node's files with those of a new cluster, and returns its state.
fn recover(world: &mut World, index: usize, term: u32) -> Vec<u64> {
    // Reading must leave the old files unchanged.
    let old = world.nodes[index].files.clone();
    let before = old.files();
    let survivor = Survivor::read_disk(old.clone()).unwrap();
    assert_eq!(old.files(), before);

    let chunks = TestHost::default().compact(&survivor.history).unwrap();
    let files = empty_files();
    let storage = Storage::open_disk(files.clone(), &survivor.address, world.rng.u64(..)).unwrap();
    storage
        .create_cluster(survivor.cluster_id.unwrap(), term, chunks)
        .unwrap();
    world.nodes[index].files = files;

    restore(&survivor.history)
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn any_member_can_start_a_new_cluster() {
    const LEADER: usize = 0;
    const FOLLOWER: usize = 2;
    const LEARNER: usize = 3;
    /// A node compacts after about ten entries, so this gives each one a snapshot.
    const ENTRIES: usize = 30;
    /// Enough for many commits.
    const LAG_MS: u64 = 3000;
    /// Enough for a proposal, but too short for the leader to step down.
    const PROPOSAL_MS: u64 = FAILURE_TIMEOUT_MS * 3 / 10;

    for survivor in [LEADER, FOLLOWER, LEARNER] {
        let mut world = World::running(3, survivor as u64).await;

        // A member that cannot dial is never promoted.
        lock(&world.network).dial_times.insert(LEARNER, FOREVER);
        world.add_node();
        world.start(LEARNER);
        world.add(LEADER, LEARNER).await.unwrap();
        world
            .until(|world| world.nodes[LEARNER].app.list.len() > ENTRIES)
            .await;

        // The follower falls behind, and then the leader proposes an entry that it cannot commit.
        world.isolate(FOLLOWER);
        world.run_for(LAG_MS).await;
        world.isolate(LEADER);
        world.run_for(PROPOSAL_MS).await;

        let status = world.nodes[survivor].app.status.clone();
        assert!(status.snapshot_index > 0);
        assert!(!status.members[LEARNER].is_voter());
        let known = world.nodes[survivor].app.list.clone();

        world.kill_all().await;
        world.heal();
        lock(&world.network).dial_times.clear();

        // The new cluster has everything that the survivor has stored, whether committed or not.
        let list = recover(&mut world, survivor, TERM);
        assert!(list.starts_with(&known));
        match survivor {
            LEADER => assert!(list.len() > world.committed.len()),
            FOLLOWER => assert!(list.len() < world.committed.len()),
            _ => {}
        }

        // The survivor leads alone, and a node with an empty disk joins it.
        world.committed = list;
        world.start(survivor);
        world.settle(survivor, 1).await;

        world.nodes[1].files = empty_files();
        world.start(1);
        world.add(survivor, 1).await.unwrap();
        world.settle(survivor, 2).await;
        assert_eq!(world.nodes[1].app.status.cluster_id, status.cluster_id);
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_latest_recovery_keeps_running() {
    /// A recovered node first checks that its peers have stopped, and waits two failure timeouts
    /// for one that is silent. The third is a margin.
    const STARTUP_MS: u64 = 3 * FAILURE_TIMEOUT_MS;

    for order in [[0, 1], [1, 0]] {
        let mut world = World::running(3, 1).await;
        world.kill_all().await;

        // Node 1 is recovered with the higher term.
        recover(&mut world, 0, TERM);
        recover(&mut world, 1, TERM + 1);

        // Both start, in either order, without knowing of each other.
        world.isolate(0);
        for index in order {
            // The world expects a single history, so neither may be extended.
            world.nodes[index].app.idle = true;
            world.start(index);
            world.run_for(STARTUP_MS).await;
        }

        // Node 0 stops once the two are in contact. Its error names node 1 as the replacement.
        world.heal();
        let error = world.failure(0).await.to_string();
        assert!(error.contains("with that of 1;"), "{error}");
        world.until(|world| world.leader() == Some(1)).await;
    }
}
