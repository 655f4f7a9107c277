//! A single server whose volume fails without a reboot (Durability 6, 8 and 9).

use crate::{POWER_LOSSES, Result, acquire_free, release, start, token};
use fairlock_engine::journal;
use fairlock_simulation::{Crash, DiskState, Fault, MS, Plan, SECOND};

/// A volume that accepts no write, and loses its cached ones when the process exits.
const LOST_VOLUME: DiskState = DiskState::Failing(journal::Fault::ReadOnly);

#[test]
fn long_grant_survives_power_loss_right_after_its_reply() -> Result {
    let world = &mut start(Plan::scripted(1))?;

    for _ in 0..POWER_LOSSES {
        let token = acquire_free(world, 0, 600)?;
        world.inject(Fault::Crash(0, Crash::PowerLoss));
        world.inject(Fault::Start(0));

        // Any pause of grants has ended by then.
        world.run_for(32 * SECOND)?;
        assert_eq!(release(world, 0, token)?, "R key ok");
    }
    Ok(())
}

#[test]
fn graceful_stop_without_volume_outlasts_the_last_short_lease() -> Result {
    let world = &mut start(Plan::scripted(1))?;
    let granted_at = world.now();
    acquire_free(world, 0, 30)?;

    // The write for the next request reveals the failure, and every later grant is refused.
    world.inject(Fault::Disk(0, LOST_VOLUME));
    world.request(0, "A first 1 -")?;
    let reply = world.request(0, "A second 30 -")?;
    assert!(reply.starts_with("E A second unavailable "), "{reply}");

    // The next process cannot know that a grant is missing, so this one waits for its lease.
    world.inject(Fault::Stop(0));
    while world.node(0).is_some() {
        assert!(world.now() < granted_at + 35 * SECOND, "still running");
        world.run_for(100 * MS)?;
    }
    assert!(world.now() >= granted_at + 30 * SECOND);

    world.inject(Fault::Disk(0, DiskState::Healthy));
    world.inject(Fault::Start(0));
    world.run_for(SECOND)?;
    token(&world.request(0, "A second 30 -")?);
    Ok(())
}
