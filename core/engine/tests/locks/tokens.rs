//! Token layout, terms and exhaustion.

use crate::fixture::*;

const EXHAUSTED: RejectReason = RejectReason::TokensExhausted;

fn start_term(f: &mut Fixture, number: u32, tokens_left: u32) {
    let term = Term {
        number,
        node: 15,
        first_counter: (1 << 28) - 1 - tokens_left,
    };
    f.engine.advance_term(f.now, term).unwrap();
}

#[test]
fn layout() {
    let (mut f, [a]) = setup();
    let term = Term {
        number: 5,
        node: 2,
        first_counter: 99,
    };
    f.engine.advance_term(f.now, term).unwrap();
    for (name, counter) in [("x", 100), ("y", 101)] {
        let token = f.hold(a, name).token;
        assert_eq!(token.get(), 5 << 32 | 2 << 28 | counter);
        assert_eq!((term_of(token), node_of(token)), (5, 2));
    }
}

#[test]
fn terms_only_increase() {
    let (mut f, []) = setup();
    let token = Token::new(9 << 32).unwrap();
    f.merge(&Grant {
        token,
        ..foreign(1, "k", 1)
    });
    f.release_holder("k");
    let mut standby = f.standby().engine;
    for number in [1, 9, 1 << 31] {
        let error = Err(TermError {
            term: number,
            current: 9,
        });
        assert_eq!(f.engine.advance_term(f.now, term(number)), error);
        assert_eq!(
            standby.promote(f.now, term(number), Leases::Exact, Millis(0)),
            error
        );
    }
    assert!(!standby.is_active());
}

#[test]
fn snapshot_keeps_the_term_of_a_merged_grant_that_has_ended() {
    let (mut f, []) = setup();
    f.merge(&Grant {
        token: Token::new(9 << 32).unwrap(),
        ..foreign(1, "k", 1)
    });
    f.advance(LEASE);
    let chunk = SnapshotCursor::default().next_chunk(f.engine.table(), f.now, usize::MAX);
    let mut loader = SnapshotLoader::default();
    loader.load_chunk(f.now, 1, &chunk.unwrap()).unwrap();
    let mut standby = Engine::new(EngineConfig::default(), 2);
    standby.install(loader.finish().unwrap());
    assert_eq!(standby.highest_term(), 9);
}

#[test]
fn requests_next_term_halfway() {
    let (mut f, [a]) = setup();
    for number in [2, 3] {
        start_term(&mut f, number, 4);
        for _ in 0..3 {
            assert!(!f.engine.needs_next_term());
            assert_eq!(term_of(f.hold(a, "k").token), number);
            f.release_holder("k");
        }
        assert!(f.engine.needs_next_term());
        assert_eq!(f.standby().engine.term(), number);
    }
}

#[test]
fn never_wraps() {
    let (mut f, [a]) = setup();
    start_term(&mut f, (1 << 31) - 1, 1);
    assert_eq!(f.hold(a, "k").token.get(), (1 << 63) - 1);
    f.release_holder("k");
    assert_eq!(f.try_acquire(a, "k"), Rejected(EXHAUSTED));
    f.assert_empty();
}

#[test]
fn exhaustion_rejects_in_batches() {
    let (mut f, clients) = setup_with::<7>(|config| config.cleanup_batch_size = 2);
    start_term(&mut f, 2, 1);
    for client in clients {
        f.request(client, "k", None);
    }
    let rejected = clients.map(|client| (client, WaitOutcome::Rejected(EXHAUSTED)));
    f.release_holder("k");
    assert_eq!(f.completions(), rejected[1..3]);
    assert_eq!(f.try_acquire(clients[0], "k"), WouldBlock);
    assert!(f.handle_timeout(8));
    assert_eq!(f.completions(), rejected[3..5]);
    start_term(&mut f, 3, 100);
    assert!(!f.handle_timeout(8));
    f.expect_grant(clients[5]);
}

#[test]
fn denied_waiter_of_stalled_queue_is_not_granted() {
    let (mut f, [a, b]) = setup_with(|config| config.cleanup_batch_size = 2);
    start_term(&mut f, 2, 1);
    f.hold(a, "k");
    (0..10).for_each(|_| f.queue(b, "k", None));
    f.release_holder("k");
    f.completions();
    start_term(&mut f, 3, 100);
    f.deny(b, |_| false);
    assert_eq!(
        f.completions(),
        [(b, WaitOutcome::Rejected(RejectReason::Denied)); 8]
    );
    f.advance(0);
    f.assert_empty();
}
