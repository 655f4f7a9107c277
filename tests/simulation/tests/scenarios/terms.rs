//! Terms keep tokens increasing across failovers, restarts and lost disks.

use crate::{
    HIGH_TERM, POWER_LOSSES, Result, acquire, current_term, first_token_of, pair, release, start,
    token,
};
use fairlock_engine::journal;
use fairlock_engine::locks::term_of;
use fairlock_simulation::{Crash, DiskState, Fault, MS, Micros, Plan, SECOND, World};
use std::collections::BTreeSet;

/// Sends a hello that reports a token of `term`.
fn report_term(world: &mut World, node: usize, term: u32) -> Result<String> {
    world.request(node, &format!("H 1 seen={}", first_token_of(term)))
}

/// An active node that cannot write its next term hands off. If the standby is not ready at first,
/// it must still take over later.
#[test]
fn read_only_disk_retries_failed_handoff() -> Result {
    let world = &mut pair()?;

    // Neither node can write a term above the reported one.
    world.inject(Fault::Disk(0, DiskState::Failing(journal::Fault::ReadOnly)));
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

/// A node does not serve while it writes a new term, so it acts at most once per second on the
/// terms that clients report to its standbys.
#[test]
fn terms_reported_to_standby_rarely_freeze_active() -> Result {
    const REPORT_INTERVAL: Micros = 100 * MS;
    const DURATION: Micros = 10 * SECOND;
    /// A generous margin, because a simulated disk operation takes less than 1 ms.
    const MAX_FROZEN: Micros = DURATION / 10;
    /// Keeps each report above the term that the previous one has made node 0 start.
    const TERM_STEP: u32 = 10;

    let world = &mut pair()?;

    // Report ever higher terms to the standby. Record the terms of node 0, and add up the time in
    // which no node serves.
    let started_at = world.now();
    let mut active_terms = BTreeSet::from([current_term(world, 0)]);
    let mut frozen = 0;
    let mut term = HIGH_TERM;
    for _ in 0..DURATION / REPORT_INTERVAL {
        term += TERM_STEP;
        report_term(world, 1, term)?;

        for _ in 0..REPORT_INTERVAL / MS {
            world.run_for(MS)?;
            active_terms.insert(current_term(world, 0));
            if world.serving().is_empty() {
                frozen += MS;
            }
        }
    }
    assert!(frozen < MAX_FROZEN, "frozen for {frozen} µs");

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
    /// Keeps each report above the terms that the previous round has started.
    const TERM_STEP: u32 = 100;
    /// Asks for a lease of 1 s, and waits for at most 5 s. The lease ends by itself, whereas a
    /// longer one could return if the next power loss destroyed its release.
    const SHORT_ACQUIRE: &str = "A key 1 5";

    // Node 0 runs alone, so no peer can remind it of a term.
    let world = &mut pair()?;
    world.inject(Fault::Crash(1, Crash::Kill));

    for round in 1..=POWER_LOSSES {
        // The term is ahead of the wall clock, so only the disk can prevent its reuse.
        report_term(world, 0, HIGH_TERM + TERM_STEP * round)?;
        let before = token(&world.request(0, SHORT_ACQUIRE)?);

        // The wait is ample for the node to stop waiting for its peer, and to resume its grants.
        world.inject(Fault::Crash(0, Crash::PowerLoss));
        world.inject(Fault::Start(0));
        world.run_for(35 * SECOND)?;

        let after = token(&world.request(0, SHORT_ACQUIRE)?);
        assert!(term_of(after) > term_of(before), "the term was reused");
    }
    Ok(())
}

#[test]
fn seen_token_replaces_lost_disk_and_clock() -> Result {
    let world = &mut start(Plan::scripted(1))?;
    let before = acquire(world, 0)?;

    // The new process cannot derive the previous term from its empty disk, or from a wall clock
    // that is set back to well before the start of the test.
    world.inject(Fault::Crash(0, Crash::PowerLoss));
    world.inject(Fault::WipeDisk(0));
    world.inject(Fault::StepWallClock(0, -1000));
    world.inject(Fault::Start(0));
    world.run_for(SECOND)?;

    let reply = world.request(0, &format!("H 1 seen={before}\nA key 60 5"))?;
    let after = token(&reply);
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
