//! Shared locks and semaphores.

use crate::fixture::*;
use Mode::{Exclusive, Shared};

fn permit(limit: u32) -> Mode {
    Mode::Permit(limit.try_into().unwrap())
}

fn terms(mode: Mode) -> GrantTerms {
    GrantTerms {
        mode,
        ..Millis(LEASE).into()
    }
}

fn request(f: &mut Fixture, from: ConnectionId, mode: Mode, tag: Option<Tag>) -> AcquireResult {
    let result = f
        .engine
        .acquire(f.now, from, key("k"), terms(mode), Wait::Forever, tag);
    f.engine.check_invariants();
    result
}

fn recipients(f: &mut Fixture) -> Vec<ConnectionId> {
    let grants = f
        .completions()
        .into_iter()
        .filter(|(_, outcome)| matches!(outcome, Outcome::Granted(_)));
    grants.map(|(to, _)| to).collect()
}

#[test]
fn readers_do_not_overtake_writer() {
    let (mut f, [a, b, c, d]) = setup();
    let readers = [a, b].map(|from| granted(request(&mut f, from, Shared, None)));
    for (from, mode) in [
        (c, Exclusive),
        (d, Shared),
        (a, Shared),
        (b, Exclusive),
        (c, Shared),
    ] {
        assert_eq!(request(&mut f, from, mode, None), Queued);
    }
    f.release("k", readers[1]);
    assert_eq!(f.completions(), []);
    f.release("k", readers[0]);
    let writer = f.expect_grant(c);
    f.release("k", writer);
    assert_eq!(recipients(&mut f), [d, a]);
}

#[test]
fn departing_head_unblocks_readers() {
    let departures: [fn(&mut Fixture, ConnectionId); 4] = [
        |f, writer| assert!(f.cancel(writer, "k", tag(1, 1))),
        |f, _| f.advance(1000),
        |f, writer| {
            f.disconnect(writer, &[]);
            f.advance(GRACE);
        },
        |f, writer| _ = f.engine.deny_waiters(f.now, writer, |_| false),
    ];
    for depart in departures {
        let (mut f, [a, b, writer]) = setup();
        request(&mut f, a, Shared, None);
        f.acquire(writer, "k", LEASE, wait(1000), tag(1, 0));
        request(&mut f, b, Shared, None);
        request(&mut f, a, Shared, None);
        depart(&mut f, writer);
        assert_eq!(recipients(&mut f), [b, a]);
    }
}

#[test]
fn disconnected_reader_keeps_its_turn() {
    let (mut f, [a, b]) = setup();
    let writer = f.hold(b, "k");
    request(&mut f, a, Shared, tag(1, 0));
    request(&mut f, b, Shared, None);
    f.disconnect(a, &[]);
    f.release("k", writer);
    assert_eq!(f.completions(), []);
    let a = f.connect(1);
    let first = granted(request(&mut f, a, Shared, tag(1, 1)));
    assert!(f.expect_grant(b).token > first.token);
    assert_eq!(request(&mut f, a, Shared, tag(1, 2)), Granted(first));
}

#[test]
fn conflict_changes_nothing() {
    for (used, other, number) in [
        (permit(2), permit(3), 2),
        (permit(1), Exclusive, 2),
        (Shared, permit(2), 2),
        (Shared, Exclusive, 1),
    ] {
        let (mut f, [a]) = setup();
        let grant = granted(request(&mut f, a, used, tag(1, 0)));
        f.engine.take_records();
        assert_eq!(
            request(&mut f, a, other, tag(number, 1)),
            Rejected(RejectReason::Conflict(used))
        );
        assert!(!f.engine.has_records());
        f.release("k", grant);
        granted(request(&mut f, a, other, None));
    }
}

#[test]
fn retained_permit_counts() {
    let (mut f, [a, b]) = setup();
    let terms = GrantTerms {
        min_hold: Millis(100),
        ..terms(permit(2))
    };
    let first = granted(
        f.engine
            .acquire(f.now, a, key("k"), terms, Wait::No, tag(1, 0)),
    );
    granted(request(&mut f, a, permit(2), tag(2, 0)));
    f.release("k", first);
    request(&mut f, b, permit(2), None);
    f.expect_grant_after(100, b);
}

#[test]
fn merge_over_limit_blocks_grants() {
    let (mut f, [a, b]) = setup();
    let own = [a, a].map(|from| granted(request(&mut f, from, permit(2), None)));
    f.merge(&Grant {
        mode: permit(2),
        ..foreign(3, "k", 5)
    });
    request(&mut f, b, permit(2), None);
    f.release("k", own[0]);
    assert_eq!(f.completions(), []);
    f.release("k", own[1]);
    f.expect_grant(b);
}

#[test]
fn merged_mode_blocks_grants() {
    for (own, mode) in [(Shared, Exclusive), (permit(5), permit(6))] {
        let (mut f, [a, b]) = setup();
        f.engine.advance_term(f.now, term(2)).unwrap();
        request(&mut f, a, own, None);
        let theirs = Grant {
            mode,
            ..foreign(3, "k", 5)
        };
        f.merge(&theirs);
        assert_eq!(request(&mut f, b, own, None), Queued);
        f.expect_grant_after(theirs.remaining.0, b);
    }
}

#[test]
fn retry_needs_compatible_holders() {
    for (own, mode, compatible) in [
        (Shared, Shared, true),
        (permit(2), permit(2), true),
        (permit(1), permit(1), false),
        (Shared, Exclusive, false),
        (Exclusive, Shared, false),
    ] {
        let (mut f, [a]) = setup();
        let first = request(&mut f, a, own, tag(1, 0));
        f.merge(&Grant {
            mode,
            ..foreign(3, "k", 5)
        });
        let expected = if compatible { first } else { Queued };
        assert_eq!(request(&mut f, a, own, tag(1, 1)), expected);
    }
}

#[test]
fn full_key_queues_readers() {
    let (mut f, [a, b]) = setup_with(|config| config.max_holders_per_key = 2);
    let [first, _] = [a, a].map(|from| granted(request(&mut f, from, Shared, None)));
    assert_eq!(
        [b, a].map(|from| request(&mut f, from, Shared, None)),
        [Queued; 2]
    );
    f.release("k", first);
    f.expect_grant(b);
}

#[test]
fn keys_take_turns_granting_readers() {
    let (mut f, [a, b]) = setup_with(|config| config.cleanup_batch_size = 10);
    for (from, name) in [(a, "j"), (b, "k")] {
        f.hold(from, name);
        for _ in 0..30 {
            f.engine
                .acquire(f.now, from, key(name), terms(Shared), Wait::Forever, None);
        }
    }
    f.release_holder("j");
    f.release_holder("k");
    assert_eq!(recipients(&mut f).len(), 11);
    assert_eq!(request(&mut f, b, Shared, None), Queued);
    for next in [a, b, a, b, b] {
        f.handle_timeout(1000);
        assert_eq!(recipients(&mut f), [next; 10]);
    }
    assert_eq!(f.engine.stats().holders.shared, 61);
}

#[test]
fn snapshot_keeps_modes_and_values() {
    let (mut f, [a]) = setup();
    for value in [b"1", b"2", b"3"] {
        let terms = GrantTerms {
            value: Value::encode(value).ok(),
            ..terms(permit(2))
        };
        f.engine.acquire(
            f.now,
            a,
            key("k"),
            terms,
            Wait::Forever,
            tag(value[0].into(), 0),
        );
    }
    let chunk = SnapshotCursor::default().next_chunk(f.engine.table(), f.now, usize::MAX);
    let mut loader = SnapshotLoader::default();
    loader.load_chunk(f.now, 1, &chunk.unwrap()).unwrap();
    f.engine.install(loader.finish().unwrap());
    f.promote(Leases::Restart);
    f.release_holder("k");
    granted(request(&mut f, a, permit(2), tag(b'3'.into(), 1)));
    let rows = f.engine.table().holders(f.now, key("k"), None);
    assert!(rows.map(|row| row.value.unwrap().decode()).eq([b"1", b"3"]));
}
