//! New clusters from the files of one member.

use super::world::{FOREVER, TestHost, World, empty_files, restore};
use crate::types::lock;
use crate::{Host, Storage, Survivor};

/// Replaces a stopped node's files with those of a new cluster, and returns its state.
fn recover(world: &mut World, index: usize, term: u32) -> Vec<u64> {
    let old = std::mem::replace(&mut world.nodes[index].files, empty_files());

    // Reading must leave the old files unchanged.
    let before = old.files();
    let survivor = Survivor::read_disk(old.clone()).unwrap();
    assert_eq!(old.files(), before);

    let chunks = TestHost::default().compact(&survivor.history).unwrap();
    let files = world.nodes[index].files.clone();
    let storage = Storage::open_disk(files, &survivor.address, world.rng.u64(..)).unwrap();
    storage
        .create_cluster(survivor.cluster_id.unwrap(), term, chunks)
        .unwrap();
    restore(&survivor.history)
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn any_member_can_start_a_new_cluster() {
    const LEADER: usize = 0;
    const FOLLOWER: usize = 2;
    const LEARNER: usize = 3;

    for survivor in [LEADER, FOLLOWER, LEARNER] {
        let mut world = World::running(3, survivor as u64).await;

        // A member that cannot dial is never promoted.
        lock(&world.network).dial_times.insert(LEARNER, FOREVER);
        world.add_node();
        world.start(LEARNER);
        world.add(LEADER, LEARNER).await.unwrap();

        // A node compacts after about ten entries, so this gives each one a snapshot.
        world
            .until(|world| world.nodes[LEARNER].app.list.len() > 30)
            .await;

        // The follower falls behind, and then the leader proposes an entry that it cannot commit.
        world.isolate(FOLLOWER);
        world.run_for(3000).await;
        world.isolate(LEADER);
        world.run_for(300).await;

        let status = world.nodes[survivor].app.status.clone();
        assert!(status.snapshot_index > 0);
        assert!(!status.members[LEARNER].is_voter());
        let known = world.nodes[survivor].app.list.clone();

        world.kill_all().await;
        world.heal();
        lock(&world.network).dial_times.clear();

        // The new cluster has everything that the survivor has stored, whether committed or not.
        let list = recover(&mut world, survivor, 100);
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
    for order in [[0, 1], [1, 0]] {
        let mut world = World::running(3, 1).await;
        world.kill_all().await;
        world.heal();

        // Node 1 is recovered with the higher term.
        recover(&mut world, 0, 100);
        recover(&mut world, 1, 101);

        // Both start, in either order, without knowing of each other.
        world.isolate(0);
        for index in order {
            // The world expects a single history, so neither may be extended.
            world.nodes[index].app.idle = true;
            world.start(index);
            world.run_for(3000).await;
        }

        // Node 0 stops once the two are in contact.
        world.heal();
        let error = world.failure(0).await.to_string();
        assert!(error.contains("with that of 1;"), "{error}");
        world.until(|world| world.leader() == Some(1)).await;
    }
}
