//! Followers that catch up through the log or a snapshot, and how much log is retained for them.

use crate::tests::world::{PREEMPT_DELAY_MS, World};
use crate::types::lock;

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn follower_is_not_synced_until_it_has_applied_the_log() {
    let mut world = World::running(3, 0).await;
    world.kill(0).await;
    world.settle(1, 2).await;
    let epoch = world.nodes[1].app.epoch;

    world.start(0);
    // Node 0 stores its entries but does not apply them, so it must not preempt node 1.
    world.nodes[0].app.busy = true;
    world.run_for(5 * PREEMPT_DELAY_MS).await;
    assert_eq!(world.nodes[1].app.epoch, epoch);
    assert!(!world.nodes[1].app.status.members[0].is_synced());

    world.nodes[0].app.busy = false;
    world.settle(0, 3).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn follower_catches_up_if_the_sender_of_its_snapshot_fails() {
    // Node 2 stops before its snapshot reaches `OLD_INDEX`. The others compact beyond `NEW_INDEX`.
    const OLD_INDEX: u64 = 30;
    const NEW_INDEX: u64 = 40;
    /// A snapshot of about `NEW_INDEX` entries has more chunks than this.
    const MAX_DELIVERED_CHUNKS: usize = 8;

    for seed in 0..3 {
        let mut world = World::running(3, seed).await;

        // Node 2 misses so many entries that it needs a snapshot.
        world.kill(2).await;
        world
            .until(|world| world.nodes[1].app.status.snapshot_index > NEW_INDEX)
            .await;

        // Wait until the transfer has begun.
        world.start(2);
        let delivered = world.rng.usize(1..MAX_DELIVERED_CHUNKS);
        let chunks = lock(&world.network).chunks_sent + delivered;
        world
            .until(|world| lock(&world.network).chunks_sent >= chunks)
            .await;
        assert!(world.nodes[2].app.status.snapshot_index < OLD_INDEX);
        assert!(!world.nodes[2].app.status.synced);
        assert!(world.nodes[1].app.status.synced);

        // The sender fails in the middle of the transfer.
        world.isolate(0);
        world.settle(1, 2).await;

        world.heal();
        world.settle(0, 3).await;
    }
}

/// A transfer that outlasts the failure timeout must cause neither a timeout nor an election.
#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn large_entry_crosses_slow_link() {
    for seed in 0..3 {
        let mut world = World::running(3, seed).await;
        let epoch = world.nodes[0].app.epoch;

        // A link carries 4 KiB per latency of 10 to 50 ms, depending on the seed. That is about 80
        // to 400 kB/s, so the entry takes one to five failure timeouts.
        world.nodes[0].app.padding = 400_000;
        world.settle(0, 3).await;
        assert_eq!(world.nodes[0].app.epoch, epoch);
    }
}

#[tokio::test(start_paused = true)]
async fn retention_is_bounded_in_bytes() {
    /// Far more than the world's `compaction_bytes` and `retained_bytes`.
    const ENTRY_BYTES: usize = 20_000;

    let mut world = World::running(3, 0).await;

    // A member that is down must not hold back the purge of a large entry.
    world.kill(2).await;
    world.nodes[0].app.padding = ENTRY_BYTES;
    let log_bytes = |world: &World, node: usize| world.nodes[node].files.files()["log"].len();
    world.until(|world| log_bytes(world, 1) > ENTRY_BYTES).await;

    // Both running nodes purge it, which leaves only a few small entries.
    let small = |world: &World| log_bytes(world, 0) + log_bytes(world, 1) < ENTRY_BYTES / 10;
    world.until(small).await;

    world.start(2);
    world.settle(0, 3).await;
}
