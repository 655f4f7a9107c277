//! How a node without peers advances its term.

use super::*;
use crate::locks::term_of;

/// The least number of milliseconds between two term advances that clients cause.
const ADVANCE_INTERVAL: u64 = 1000;
/// The milliseconds after which a disk that failed to persist a term is tested again.
const DISK_RETRY_INTERVAL: u64 = 1000;

/// A token has 32 bits of term, 4 bits of node and 28 bits of counter.
const TERM_SHIFT: u32 = 32;
const NODE_SHIFT: u32 = 28;
const MAX_COUNTER: u32 = (1 << NODE_SHIFT) - 1;

/// The term on disk when the node starts.
const DISK_TERM: u32 = 4;
/// The term in which it then serves.
const FIRST_TERM: u32 = DISK_TERM + 1;

/// Returns a node that has restarted, and serves in `FIRST_TERM`.
fn start() -> (Priority, Host) {
    start_with(ClusterConfig::default())
}

fn start_with(config: ClusterConfig) -> (Priority, Host) {
    let mut host = Host::new(0);
    let incarnation = 1;
    let nonces = NonceSource::new([0; 32]);
    let has_journal = false;
    let cx = &mut host.cx();
    let mut cluster = Priority::new(config, incarnation, nonces, DISK_TERM, has_journal, cx);

    assert_eq!(term_writes(&mut cluster, &mut host), [FIRST_TERM]);
    assert_eq!(cluster.mode(), ServingMode::Defer);

    cluster.handle(&mut host.cx(), ClusterInput::TermWritten(FIRST_TERM));
    assert_eq!(cluster.mode(), ServingMode::Serve);
    (cluster, host)
}

/// Runs the cluster's timers, and returns the terms that it asks to persist.
fn term_writes(cluster: &mut Priority, host: &mut Host) -> Vec<u32> {
    cluster.tick(&mut host.cx());
    cluster.flush(&mut host.cx());
    std::iter::from_fn(|| cluster.poll_output())
        .filter_map(|output| match output {
            ClusterOutput::WriteTerm(term) => Some(term),
            _ => None,
        })
        .collect()
}

/// Runs the cluster's timers, and reports every term that it asks to persist as written.
fn complete_term_writes(cluster: &mut Priority, host: &mut Host) {
    for term in term_writes(cluster, host) {
        cluster.handle(&mut host.cx(), ClusterInput::TermWritten(term));
    }
}

/// A client's report of the lowest token of `term`.
fn seen(term: u64) -> ClusterInput<'static> {
    seen_token(term << TERM_SHIFT)
}

fn seen_token(token: u64) -> ClusterInput<'static> {
    ClusterInput::TokenSeen {
        token: Token::new(token).unwrap(),
        trusted: true,
    }
}

#[test]
fn idle_node_has_no_timer() {
    let (mut cluster, mut host) = start();
    cluster.flush(&mut host.cx());
    assert_eq!(cluster.poll_timeout(), None);
}

#[test]
fn clients_advance_term_once_per_second() {
    let (mut cluster, mut host) = start();

    // The reported term is above `FIRST_TERM`, so the node freezes and persists the one after it.
    cluster.handle(&mut host.cx(), seen(10));
    assert_eq!(cluster.mode(), ServingMode::Freeze);
    assert_eq!(term_writes(&mut cluster, &mut host), [11]);

    cluster.handle(&mut host.cx(), ClusterInput::TermWritten(11));
    // Journals are ranked by position, so it must reflect the new term.
    assert_eq!(host.log.last().term, 11);

    // The next report waits for the interval, and the node serves meanwhile.
    cluster.handle(&mut host.cx(), seen(20));
    assert_eq!(cluster.mode(), ServingMode::Serve);
    host.sleep(ADVANCE_INTERVAL - 1);
    assert!(term_writes(&mut cluster, &mut host).is_empty());

    host.sleep(1);
    assert_eq!(term_writes(&mut cluster, &mut host), [21]);
}

/// A cluster that has lost its state can start a term for the second time (Fencing tokens 6).
#[test]
fn higher_token_of_same_term_advances_term() {
    // The higher token has a later counter, or is from a later node.
    for lead in [1, 1 << NODE_SHIFT] {
        let (mut cluster, mut host) = start();

        // A token that the node has issued itself changes nothing.
        let issued = host.acquire("a").get();
        cluster.handle(&mut host.cx(), seen_token(issued));
        assert!(term_writes(&mut cluster, &mut host).is_empty());

        cluster.handle(&mut host.cx(), seen_token(issued + lead));
        assert_eq!(cluster.mode(), ServingMode::Freeze);

        complete_term_writes(&mut cluster, &mut host);
        let next = host.acquire("b").get();
        assert!(next > issued + lead);
    }
}

#[test]
fn token_of_term_being_written_advances_term_again() {
    let (mut cluster, mut host) = start();

    // A report of a term above `FIRST_TERM` starts a write of the one after it.
    cluster.handle(&mut host.cx(), seen(10));
    assert_eq!(term_writes(&mut cluster, &mut host), [11]);

    // While the write is in flight, a client reports a token from further into that term.
    let reported = (11 << TERM_SHIFT) + 100;
    cluster.handle(&mut host.cx(), seen_token(reported));
    cluster.handle(&mut host.cx(), ClusterInput::TermWritten(11));

    host.sleep(ADVANCE_INTERVAL);
    complete_term_writes(&mut cluster, &mut host);
    let next = host.acquire("a").get();
    assert!(next > reported);
}

#[test]
fn implausible_term_is_ignored() {
    const YEAR: u64 = 365 * 24 * 60 * 60;
    let (mut cluster, mut host) = start();

    // Terms count seconds. Without a wall clock, the limit is a year after the term on disk.
    let limit = u64::from(DISK_TERM) + YEAR;
    cluster.handle(&mut host.cx(), seen(limit + 1));
    assert_eq!(cluster.mode(), ServingMode::Serve);
    cluster.handle(&mut host.cx(), seen(limit));
    assert_eq!(cluster.mode(), ServingMode::Freeze);
}

#[test]
fn half_used_term_is_replaced_while_serving() {
    const NEXT_TERM: u32 = FIRST_TERM + 1;

    // The term has six tokens, so the fourth is past the half.
    let (mut cluster, mut host) = start_with(ClusterConfig {
        first_counter: MAX_COUNTER - 6,
        ..ClusterConfig::default()
    });
    for name in ["a", "b", "c", "d"] {
        assert!(term_writes(&mut cluster, &mut host).is_empty());
        host.acquire(name);
    }
    assert_eq!(term_writes(&mut cluster, &mut host), [NEXT_TERM]);

    // The write fails, and is not repeated at once.
    cluster.handle(&mut host.cx(), ClusterInput::TermFailed(NEXT_TERM));
    assert!(term_writes(&mut cluster, &mut host).is_empty());

    // The node tests its disk with the persisted term before it tries again.
    host.sleep(DISK_RETRY_INTERVAL);
    assert_eq!(term_writes(&mut cluster, &mut host), [FIRST_TERM]);
    cluster.handle(&mut host.cx(), ClusterInput::TermWritten(FIRST_TERM));
    assert_eq!(term_writes(&mut cluster, &mut host), [NEXT_TERM]);

    // It keeps granting in the old term until the new one is written.
    assert_eq!(cluster.mode(), ServingMode::Serve);
    assert_eq!(term_of(host.acquire("e")), FIRST_TERM);
    cluster.handle(&mut host.cx(), ClusterInput::TermWritten(NEXT_TERM));
    assert_eq!(term_of(host.acquire("f")), NEXT_TERM);

    // No further write follows.
    host.sleep(DISK_RETRY_INTERVAL);
    assert!(term_writes(&mut cluster, &mut host).is_empty());
    assert_eq!(cluster.mode(), ServingMode::Serve);
}
