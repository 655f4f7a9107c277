//! How a node without peers advances its term.

use super::*;
use crate::locks::term_of;

/// The milliseconds between two term advances for clients, and between retries of a failed disk.
const INTERVAL: u64 = 1000;

/// Returns a node that has restarted with term 4 on disk, and serves in term 5.
fn start(first_counter: u32) -> (Priority, Host) {
    let mut host = Host::new(0);
    let config = ClusterConfig {
        first_counter,
        ..ClusterConfig::default()
    };
    let mut cluster = Priority::new(
        config,
        1,
        NonceSource::new([0; 32]),
        4,
        false,
        &mut host.cx(),
    );

    assert_eq!(term_writes(&mut cluster, &mut host), [5]);
    assert_eq!(cluster.mode(), ServingMode::Defer);

    cluster.handle(&mut host.cx(), ClusterInput::TermWritten(5));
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

/// A client's report of a token from `term`, which is in a token's upper 32 bits.
fn seen(term: u64) -> ClusterInput<'static> {
    seen_token(term << 32)
}

fn seen_token(token: u64) -> ClusterInput<'static> {
    ClusterInput::TokenSeen {
        token: Token::new(token).unwrap(),
        trusted: true,
    }
}

#[test]
fn idle_node_has_no_timer() {
    let (mut cluster, mut host) = start(0);
    cluster.flush(&mut host.cx());
    assert_eq!(cluster.poll_timeout(), None);
}

#[test]
fn clients_advance_term_once_per_second() {
    let (mut cluster, mut host) = start(0);

    cluster.handle(&mut host.cx(), seen(10));
    assert_eq!(cluster.mode(), ServingMode::Freeze);
    assert_eq!(term_writes(&mut cluster, &mut host), [11]);

    cluster.handle(&mut host.cx(), ClusterInput::TermWritten(11));
    // Journals are ranked by position, so it must reflect the new term.
    assert_eq!(host.log.last().term, 11);

    // The next report waits for the interval, and the node serves meanwhile.
    cluster.handle(&mut host.cx(), seen(20));
    assert_eq!(cluster.mode(), ServingMode::Serve);
    host.sleep(INTERVAL - 1);
    assert!(term_writes(&mut cluster, &mut host).is_empty());

    host.sleep(1);
    assert_eq!(term_writes(&mut cluster, &mut host), [21]);
}

/// A cluster that has lost its state can start a term for the second time (Fencing tokens 6).
#[test]
fn higher_token_of_same_term_advances_term() {
    // The higher token has a later counter, or is from a later node. The node starts at bit 28.
    for lead in [1, 1 << 28] {
        let (mut cluster, mut host) = start(0);
        let issued = host.acquire("a").get();
        cluster.handle(&mut host.cx(), seen_token(issued));
        assert!(term_writes(&mut cluster, &mut host).is_empty());

        cluster.handle(&mut host.cx(), seen_token(issued + lead));
        assert_eq!(cluster.mode(), ServingMode::Freeze);

        for term in term_writes(&mut cluster, &mut host) {
            cluster.handle(&mut host.cx(), ClusterInput::TermWritten(term));
        }
        assert!(host.acquire("b").get() > issued + lead);
    }
}

#[test]
fn token_of_term_being_written_advances_term_again() {
    let (mut cluster, mut host) = start(0);
    // The term that the node is about to write already has this token.
    let reported = (11 << 32) + 100;
    cluster.handle(&mut host.cx(), seen(10));
    assert_eq!(term_writes(&mut cluster, &mut host), [11]);

    cluster.handle(&mut host.cx(), seen_token(reported));
    cluster.handle(&mut host.cx(), ClusterInput::TermWritten(11));

    host.sleep(INTERVAL);
    for term in term_writes(&mut cluster, &mut host) {
        cluster.handle(&mut host.cx(), ClusterInput::TermWritten(term));
    }
    assert!(host.acquire("a").get() > reported);
}

#[test]
fn implausible_term_is_ignored() {
    const YEAR: u64 = 365 * 24 * 60 * 60;
    let (mut cluster, mut host) = start(0);

    // Terms count seconds. Without a wall clock, the limit is a year after the term on disk, 4.
    cluster.handle(&mut host.cx(), seen(4 + YEAR + 1));
    assert_eq!(cluster.mode(), ServingMode::Serve);
    cluster.handle(&mut host.cx(), seen(4 + YEAR));
    assert_eq!(cluster.mode(), ServingMode::Freeze);
}

#[test]
fn half_used_term_is_replaced_while_serving() {
    // The counter in a token has 28 bits. This leaves six tokens, so the fourth is past the half.
    let (mut cluster, mut host) = start((1 << 28) - 7);
    for name in ["a", "b", "c", "d"] {
        assert!(term_writes(&mut cluster, &mut host).is_empty());
        host.acquire(name);
    }
    assert_eq!(term_writes(&mut cluster, &mut host), [6]);

    cluster.handle(&mut host.cx(), ClusterInput::TermFailed(6));
    assert!(term_writes(&mut cluster, &mut host).is_empty());

    // The node tests its disk with the persisted term before it tries again.
    host.sleep(INTERVAL);
    assert_eq!(term_writes(&mut cluster, &mut host), [5]);
    cluster.handle(&mut host.cx(), ClusterInput::TermWritten(5));
    assert_eq!(term_writes(&mut cluster, &mut host), [6]);

    // It keeps granting in the old term until the new one is written.
    assert_eq!(cluster.mode(), ServingMode::Serve);
    assert_eq!(term_of(host.acquire("e")), 5);
    cluster.handle(&mut host.cx(), ClusterInput::TermWritten(6));
    assert_eq!(term_of(host.acquire("f")), 6);

    host.sleep(INTERVAL);
    assert!(term_writes(&mut cluster, &mut host).is_empty());
    assert_eq!(cluster.mode(), ServingMode::Serve);
}
