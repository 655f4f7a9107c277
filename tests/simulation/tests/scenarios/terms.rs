//! Terms keep tokens increasing across failovers, restarts and lost disks.

use crate::{HIGH_TERM, Result, acquire, current_term, pair, release, start, token};
use fairlock_engine::journal;
use fairlock_engine::locks::term_of;
use fairlock_simulation::{Crash, DiskState, Fault, MS, Plan, SECOND, World};
use std::collections::BTreeSet;

/// Sends a hello that reports a token of `term`. The term is in a token's upper 32 bits.
fn report_term(world: &mut World, node: usize, term: u32) -> Result<String> {
    world.request(node, &format!("H 1 seen={}", u64::from(term) << 32))
}

/// An active node that cannot write its next term hands off. If the standby is not ready at first,
/// it must still take over later.
#[test]
fn full_disk_retries_failed_handoff() -> Result {
    let world = &mut pair()?;

    // Neither node can write a term above the reported one.
    world.inject(Fault::Disk(0, DiskState::Failing(journal::Fault::Full)));
    world.inject(Fault::Disk(1, DiskState::Stalled));
    report_term(world, 0, HIGH_TERM)?;
    world.run_for(2 * SECOND)?;
    assert!(world.serving().is_empty());

    world.inject(Fault::Disk(1, DiskState::Healthy));
    world.run_for(3 * SECOND)?;
    let token = acquire(world, 1)?;
    assert!(term_of(token) > HIGH_TERM);
    Ok(())
}

/// A node does not serve while it writes a new term, so it acts at most once per second on the terms
/// that clients report to its standbys.
#[test]
fn terms_reported_to_standby_rarely_freeze_active() -> Result {
    let world = &mut pair()?;

    // Report a higher term every 100 ms. Record the terms of node 0, and add up the time in which
    // no node serves.
    let started_at = world.now();
    let mut active_terms = BTreeSet::from([current_term(world, 0)]);
    let mut frozen = 0;
    let mut term = HIGH_TERM;
    for _ in 0..100 {
        term += 10;
        report_term(world, 1, term)?;
        for _ in 0..100 {
            world.run_for(MS)?;
            active_terms.insert(current_term(world, 0));
            if world.serving().is_empty() {
                frozen += MS;
            }
        }
    }
    assert!(frozen < SECOND, "frozen for {frozen} µs in 10 s");

    // The first advance is immediate, and each further one waits for a second.
    let advances = active_terms.len() as u64 - 1;
    let seconds = (world.now() - started_at) / SECOND;
    assert!(advances <= 1 + seconds, "{advances} terms in {seconds} s");

    // The last report still takes effect.
    world.run_for(SECOND)?;
    let token = acquire(world, 0)?;
    assert!(term_of(token) > term);
    Ok(())
}

#[test]
fn failover_exceeds_reported_term() -> Result {
    let world = &mut pair()?;

    // Node 1 receives the report before it has noticed the failure.
    world.inject(Fault::Crash(0, Crash::PowerLoss));
    report_term(world, 1, HIGH_TERM)?;
    world.run_for(2 * SECOND)?;

    let token = acquire(world, 1)?;
    assert!(term_of(token) > HIGH_TERM);
    Ok(())
}

#[test]
fn term_is_not_reused_after_journal_loses_it() -> Result {
    let world = &mut pair()?;
    world.inject(Fault::Crash(1, Crash::Kill));

    // The terms are ahead of the wall clock, and unsynced entries survive some power losses.
    for round in 1..=10 {
        report_term(world, 0, HIGH_TERM + 100 * round)?;
        let before = token(&world.request(0, "A key 1 5")?);

        world.inject(Fault::Crash(0, Crash::PowerLoss));
        world.inject(Fault::Start(0));
        world.run_for(20 * SECOND)?;

        // A longer lease could return if the next power loss destroyed its release.
        let after = token(&world.request(0, "A key 1 5")?);
        assert!(term_of(after) > term_of(before), "the term was reused");
    }
    Ok(())
}

#[test]
fn seen_token_replaces_lost_disk_and_clock() -> Result {
    let world = &mut start(Plan::scripted(1))?;
    let before = acquire(world, 0)?;

    // Neither the disk nor the wall clock tells the new process of the previous term.
    world.inject(Fault::Crash(0, Crash::PowerLoss));
    world.inject(Fault::WipeDisk(0));
    world.inject(Fault::StepWallClock(0, -1000));
    world.inject(Fault::Start(0));
    world.run_for(SECOND)?;

    let after = token(&world.request(0, &format!("H 1 seen={before}\nA key 60 5"))?);
    assert!(after > before);
    Ok(())
}

#[test]
fn term_used_by_two_nodes_ends_when_they_meet() -> Result {
    let world = &mut pair()?;

    // Ahead of the wall clock, a new term is simply the previous one plus 1.
    report_term(world, 0, HIGH_TERM)?;
    world.run_for(SECOND)?;

    // Node 1 takes over with the next term.
    world.inject(Fault::Crash(0, Crash::Kill));
    world.run_for(2 * SECOND)?;
    let earlier = acquire(world, 1)?;
    release(world, 1, earlier)?;

    // Node 0 restarts alone, and chooses the same term.
    world.inject(Fault::Crash(1, Crash::Kill));
    world.inject(Fault::Start(0));
    world.run_for(5 * SECOND)?;
    assert_eq!(current_term(world, 0), term_of(earlier));

    // Node 1 returns. Its token has the same term and a higher node index, so only a new term can
    // exceed it.
    world.inject(Fault::Start(1));
    world.run_for(2 * SECOND)?;
    let later = acquire(world, 0)?;
    assert!(later > earlier);
    Ok(())
}
