//! Shared locks and semaphores.

use crate::fixture::*;
use Mode::{Exclusive, Shared};

/// One permit of a semaphore that has `limit` of them.
fn permit(limit: u32) -> Mode {
    permits(1, limit)
}

fn permits(weight: u32, limit: u32) -> Mode {
    Mode::Permit(fairlock_protocol::Permits::new(weight, limit).unwrap())
}

fn options(mode: Mode) -> GrantOptions {
    GrantOptions {
        mode,
        ..Millis(LEASE).into()
    }
}

fn request(node: &mut Fixture, from: ConnectionId, mode: Mode, tag: Option<Tag>) -> AcquireResult {
    let result = node.submit(from, "k", options(mode), Wait::Forever, tag);
    node.engine.check_invariants();
    result
}

/// Returns the connections that have been granted a key since the last call.
fn recipients(node: &mut Fixture) -> Vec<ConnectionId> {
    let mut completions = node.completions();
    completions.retain(|(_, outcome)| matches!(outcome, WaitOutcome::Granted(_)));
    completions.into_iter().map(|(to, _)| to).collect()
}

#[test]
fn readers_do_not_overtake_writer() {
    let (mut node, [a, b, c, d]) = setup();

    // Two readers hold the key, and two writers wait with readers behind each.
    let readers = [a, b].map(|from| granted(request(&mut node, from, Shared, None)));
    for (from, mode) in [
        (c, Exclusive),
        (d, Shared),
        (a, Shared),
        (b, Exclusive),
        (c, Shared),
    ] {
        assert_eq!(request(&mut node, from, mode, None), Queued);
    }

    // The first writer follows the last of the holders.
    node.release("k", readers[1]);
    assert_eq!(node.completions(), []);
    node.release("k", readers[0]);
    let writer = node.expect_grant(c);

    // The readers behind it are granted together, but not the one behind the second writer.
    node.release("k", writer);
    assert_eq!(recipients(&mut node), [d, a]);
}

#[test]
fn departing_head_unblocks_the_queue() {
    // Longer than `GRACE`, so that a disconnected head leaves before its wait times out.
    const WAIT: u64 = 1000;

    enum Departure {
        Cancel,
        Timeout,
        Disconnect,
        Denial,
    }
    use Departure::{Cancel, Denial, Disconnect, Timeout};

    for departure in [Cancel, Timeout, Disconnect, Denial] {
        for (light, heavy) in [(Shared, Exclusive), (permit(3), permits(3, 3))] {
            // Only the heavy request at the head keeps the two behind it from joining the holder.
            let (mut node, [a, b, head]) = setup();
            request(&mut node, a, light, None);
            node.submit(head, "k", options(heavy), wait(WAIT), tag(1, 0));
            request(&mut node, b, light, None);
            request(&mut node, a, light, None);

            match departure {
                Cancel => assert!(node.cancel(head, "k", tag(1, 1))),
                Timeout => node.advance(WAIT),
                Disconnect => {
                    node.disconnect(head, &[]);
                    node.advance(GRACE);
                }
                Denial => {
                    node.deny(head, |_| false);
                }
            }
            assert_eq!(recipients(&mut node), [b, a]);
        }
    }
}

#[test]
fn disconnected_reader_keeps_its_turn() {
    let (mut node, [a, b]) = setup();
    let writer = node.hold(b, "k");
    request(&mut node, a, Shared, tag(1, 0));
    request(&mut node, b, Shared, None);

    // The second reader does not overtake the first while that is disconnected.
    node.disconnect(a, &[]);
    node.release("k", writer);
    assert_eq!(node.completions(), []);

    // The first reader's retry is granted, which unblocks the second.
    let a = node.connect(1);
    let first = granted(request(&mut node, a, Shared, tag(1, 1)));
    assert!(node.expect_grant(b).token > first.token);
    assert_eq!(request(&mut node, a, Shared, tag(1, 2)), Granted(first));
}

#[test]
fn light_requests_do_not_overtake_heavy_one() {
    let (mut node, [a, heavy, b]) = setup();

    // Two of three permits are held. A request for all three waits, with lighter ones behind it.
    let held = [a, a].map(|from| granted(request(&mut node, from, permit(3), None)));
    assert_eq!(request(&mut node, heavy, permits(3, 3), None), Queued);
    for (from, weight) in [(b, 1), (a, 2), (b, 1)] {
        assert_eq!(request(&mut node, from, permits(weight, 3), None), Queued);
    }

    node.release("k", held[0]);
    assert_eq!(node.completions(), []);
    node.release("k", held[1]);
    let all = node.expect_grant(heavy);

    // Weights 1 and 2 use up the limit, so the last request keeps waiting.
    node.release("k", all);
    assert_eq!(recipients(&mut node), [b, a]);
}

/// A request is granted if the held weight, with its own, is within the limit that it names.
#[test]
fn each_request_has_its_own_limit() {
    let (mut node, [a, b]) = setup();

    // The first holder's limit of 1 does not bind the second request, for which 1 + 3 <= 4.
    granted(request(&mut node, a, permit(1), None));
    let raised = granted(request(&mut node, a, permits(3, 4), None));

    // The third request waits, because 4 + 1 > 2. The fourth would fit, as 4 + 1 <= 8, but it must
    // not overtake the third.
    assert_eq!(request(&mut node, b, permit(2), None), Queued);
    assert_eq!(request(&mut node, a, permit(8), None), Queued);

    // The held weight falls to 1, so both fit in turn: 1 + 1 <= 2, and then 2 + 1 <= 8.
    node.release("k", raised);
    assert_eq!(recipients(&mut node), [b, a]);
}

#[test]
fn retry_and_attach_do_not_check_the_limit_again() {
    let (mut node, [a, b]) = setup();
    let old = granted(request(&mut node, a, permits(2, 2), tag(1, 0)));
    // The held weight is now 8, which is far above the first holder's limit.
    granted(request(&mut node, b, permits(6, 8), None));

    assert_eq!(
        request(&mut node, a, permits(2, 2), tag(1, 1)),
        Granted(old)
    );

    let attached = node.attach(b, "k", old.token);
    let holders = node.engine.table().holders(node.now, key("k"), None);
    let row = holders.last().unwrap();
    assert_eq!(attached, Some(row.token));
    assert_eq!((row.mode, row.held_weight), (permits(2, 2), 8));
}

/// After the merge, two holders each have a limit of 1. The retry of the one here must wait, while
/// the holder with a limit of 8 keeps its grant.
#[test]
fn higher_limit_does_not_hide_merge_over_lower_limit() {
    let (mut node, [a]) = setup();
    let first = granted(request(&mut node, a, permit(1), tag(1, 0)));
    let high = granted(request(&mut node, a, permit(8), tag(2, 0)));
    node.merge(&Grant {
        mode: permit(1),
        ..foreign(3, "k", 5)
    });

    assert_eq!(request(&mut node, a, permit(8), tag(2, 1)), Granted(high));
    assert_eq!(request(&mut node, a, permit(1), tag(1, 1)), Queued);
    assert!(!node.engine.table().holds(first));
}

#[test]
fn held_weight_does_not_overflow() {
    let (mut node, [a]) = setup();
    let mode = permits(u32::MAX, u32::MAX);
    granted(request(&mut node, a, mode, None));
    assert_eq!(request(&mut node, a, permit(u32::MAX), None), Queued);

    node.merge(&Grant {
        mode,
        ..foreign(3, "k", 5)
    });
    assert_eq!(node.row("k").held_weight, 2 * u64::from(u32::MAX));
}

#[test]
fn request_with_conflicting_mode_is_rejected_without_effect() {
    // Number 1 makes the second request a retry of the first, and number 2 a new request.
    for (used, other, number) in [
        (permit(2), permit(3), 1),
        (permit(2), permits(2, 2), 1),
        (permit(1), Exclusive, 2),
        (Shared, permit(2), 2),
        (Shared, Exclusive, 1),
    ] {
        let (mut node, [a]) = setup();
        let grant = granted(request(&mut node, a, used, tag(1, 0)));
        node.engine.take_records();

        assert_eq!(
            request(&mut node, a, other, tag(number, 1)),
            Rejected(RejectReason::Conflict(used))
        );
        assert!(!node.engine.has_records());

        // The other mode is accepted once the key is free.
        node.release("k", grant);
        granted(request(&mut node, a, other, None));
    }
}

#[test]
fn retained_permit_counts() {
    const MIN_HOLD: u64 = 100;
    let (mut node, [a, b]) = setup();
    let options = GrantOptions {
        min_hold: Millis(MIN_HOLD),
        ..options(permits(2, 3))
    };
    let first = granted(node.submit(a, "k", options, Wait::No, tag(1, 0)));
    granted(request(&mut node, a, permit(3), tag(2, 0)));

    // The released permits are retained, so all three are still in use.
    node.release("k", first);
    request(&mut node, b, permit(3), None);
    node.expect_grant_after(MIN_HOLD, b);
}

#[test]
fn merge_over_limit_blocks_grants() {
    let (mut node, [a, b]) = setup();
    let own = [a, a].map(|from| granted(request(&mut node, from, permit(2), None)));
    node.merge(&Grant {
        mode: permit(2),
        ..foreign(3, "k", 5)
    });

    // Three permits are held under a limit of two, so one release is not enough.
    request(&mut node, b, permit(2), None);
    node.release("k", own[0]);
    assert_eq!(node.completions(), []);
    node.release("k", own[1]);
    node.expect_grant(b);
}

/// A second request in the own mode would be granted, if it were not for the merged grant.
#[test]
fn merged_mode_blocks_grants() {
    // With permits, the merged weight of 4 raises the held weight to 5. That is within the merged
    // grant's limit of 6, but leaves no room for a request with a limit of 5.
    for (own, mode) in [(Shared, Exclusive), (permit(5), permits(4, 6))] {
        let (mut node, [a, b]) = setup();

        // The own grant is from a later term, so the merged one does not outrank it.
        node.advance_term();
        request(&mut node, a, own, None);

        let theirs = Grant {
            mode,
            ..foreign(3, "k", 5)
        };
        node.merge(&theirs);
        assert_eq!(request(&mut node, b, own, None), Queued);
        node.expect_grant_after(theirs.remaining.0, b);
    }
}

/// A retry gets its grant back only if a merge has not added an incompatible holder.
///
/// Holders are compatible if they could all have been admitted, in some order. For two permits,
/// this means that their total weight is within the higher of their limits.
#[test]
fn retry_needs_compatible_holders() {
    // The mode of the own grant, that of the merged one, and whether they can coexist.
    for (own, mode, compatible) in [
        (Shared, Shared, true),
        // A total weight of 2 fits a limit of 2, but not a limit of 1.
        (permit(2), permit(2), true),
        (permit(1), permit(1), false),
        // It may exceed the own limit, because the own grant could have been admitted first.
        (permit(1), permit(2), true),
        // A total weight of 4 exceeds both limits.
        (permit(3), permits(3, 3), false),
        (permit(2), permits(3, 3), false),
        // An exclusive holder is compatible with no other.
        (Shared, Exclusive, false),
        (Exclusive, Shared, false),
    ] {
        let (mut node, [a]) = setup();
        let first = request(&mut node, a, own, tag(1, 0));
        node.merge(&Grant {
            mode,
            ..foreign(3, "k", 5)
        });

        let expected = if compatible { first } else { Queued };
        let retry = request(&mut node, a, own, tag(1, 1));
        assert_eq!(retry, expected, "own {own:?}, merged {mode:?}");
    }
}

#[test]
fn keys_take_turns_granting_readers() {
    const BATCH: usize = 10;
    const READERS: usize = 3 * BATCH;

    // The readers of `a` wait for one key, and those of `b` for another.
    let (mut node, [a, b]) = setup_with(|config| config.cleanup_batch_size = BATCH as u32);
    for (from, name) in [(a, "j"), (b, "k")] {
        node.hold(from, name);
        for _ in 0..READERS {
            node.submit(from, name, options(Shared), Wait::Forever, None);
        }
    }

    // The first key fills a batch of replies at once, so the second grants only one reader.
    node.release_holder("j");
    node.release_holder("k");
    assert_eq!(recipients(&mut node).len(), BATCH + 1);

    // A late reader does not overtake the queue. The keys now have two and three batches left.
    assert_eq!(request(&mut node, b, Shared, None), Queued);

    // Each step grants one batch, and the keys alternate while both have waiters.
    for next in [a, b, a, b, b] {
        node.handle_timeout(STEP_BUDGET);
        assert_eq!(recipients(&mut node), [next; BATCH]);
    }
    assert_eq!(node.engine.stats().holders.shared, 2 * READERS as u64 + 1);
}

#[test]
fn snapshot_keeps_modes_and_values() {
    let (mut node, [a]) = setup();
    // Two holders and a waiter, each with its own value and tag.
    for (number, value) in [(1, b"1"), (2, b"2"), (3, b"3")] {
        let options = GrantOptions {
            value: Some(Value::new(value).unwrap()),
            ..options(permit(2))
        };
        node.submit(a, "k", options, Wait::Forever, tag(number, 0));
    }

    let table = node.table_from_snapshot();
    node.engine.install(table);
    node.promote(Leases::Restart);

    // The first holder leaves, and the waiter's retry takes its place.
    node.release_holder("k");
    granted(request(&mut node, a, permit(2), tag(3, 1)));
    let rows = node.engine.table().holders(node.now, key("k"), None);
    let values: Vec<_> = rows.map(|row| row.value.unwrap().decode()).collect();
    assert_eq!(values, [b"2", b"3"]);
}
