//! Shared locks and semaphores: keys with many holders, restarts and changes of the active node.

use super::connections::HELLO;
use super::harness::{FAILURE_TIMEOUT, Harness, Pair, STARTUP, assert_prefix, asynchronous};
use super::merge::REPLICATION;
use crate::journal::{self, JournalConfig};
use crate::{Config, Input, Node};

/// The tokens of the holders that [`verify`] releases.
struct Tokens {
    first_reader: u64,
    second_reader: u64,
    first_permit: u64,
}

/// Gives the read-write lock `rw` and the semaphore `sem` two holders each, and waiters.
fn populate(server: &mut Harness) -> Tokens {
    let client = server.connect();
    server.request(client, HELLO);

    let first_reader = server.acquire(client, "A rw 60 0 mode=shared #1");
    let second_reader = server.acquire(client, "A rw 60 0 mode=shared #2");
    let first_permit = server.acquire(client, "A sem 60 0 limit=2 #3");
    server.acquire(client, "A sem 60 0 limit=5 weight=3 #4");

    // A writer waits, and a reader behind it. The semaphore holds a weight of 1 + 3, so 2 more
    // exceed the limit of 5.
    server.request(client, "A rw 60 0 value=writer campaign=1 #5");
    server.request(client, "A rw 60 0 mode=shared #6");
    server.request(client, "A sem 60 0 limit=5 weight=2 #7");

    Tokens {
        first_reader,
        second_reader,
        first_permit,
    }
}

/// Checks that the holders and waiters of [`populate`] are intact.
fn verify(server: &mut Harness, tokens: Tokens) {
    let Tokens {
        first_reader,
        second_reader,
        first_permit,
    } = tokens;
    let client = server.connect();
    let mut request = |line: &str| server.request(client, line);
    request(HELLO);

    // Retries find their grant, or their position in the queue. `#1.1` is a retry of `#1`.
    assert_eq!(
        request("A rw 60 0 mode=shared #1.1"),
        format!("A rw {first_reader} #1.1")
    );
    assert_eq!(request("A rw 60 0 mode=shared #6.1"), "");
    assert_eq!(
        request("A rw 60 0 #5.1\nA sem 60 0 limit=5 weight=2 #7.1"),
        ""
    );

    // The key `sem` is still a semaphore, so it cannot be acquired as a lock.
    assert_prefix(&request("A sem 60 0"), "E A sem conflict ");

    // The writer is granted the lock once both readers have left, and keeps its value.
    assert_eq!(request(&format!("R rw {first_reader}")), "R rw ok");
    let replies = request(&format!("R rw {second_reader}"));
    assert!(
        replies.starts_with("R rw ok\nA rw ") && replies.ends_with(" #5.1"),
        "{replies}"
    );
    let leader = request("O rw #8");
    assert!(leader.ends_with(" value=writer #8"), "{leader}");

    // The semaphore's waiter fits once the first permit is released.
    let replies = request(&format!("R sem {first_permit}"));
    assert!(
        replies.starts_with("R sem ok\nA sem ") && replies.ends_with(" #7.1"),
        "{replies}"
    );

    // Requests 4 and 7 now hold weights of 3 and 2. `limit` and `weight` describe the older one.
    let state = request("I sem");
    let expected = " limit=5 weight=3 holders=2 held_weight=5 ";
    assert!(state.contains(expected), "{state}");

    server.node.engine().check_invariants();
}

#[test]
fn holders_and_waiters_survive_restart() {
    /// Enough milliseconds for a restarted node to become active and to write its snapshot.
    const RECOVERY: u64 = 100;

    let mut server = Harness::start(|_| {});
    let tokens = populate(&mut server);

    // The first restart replays the log, and the second loads a snapshot.
    for seed in [1, 2] {
        let files = server.disk.files();
        let recovered = journal::recover(JournalConfig::default(), server.now, &files);
        let recovered = recovered.expect("valid journal");
        server.node = Node::new(Config::default(), server.now, recovered, [seed; 32]);
        server.sockets.clear();
        server.advance(RECOVERY);
    }

    verify(&mut server, tokens);
}

#[test]
fn holders_and_waiters_survive_handoff_and_failover() {
    /// Enough milliseconds for a failover, but less than the `failover_grace` of 2 s, for which
    /// waiters keep their positions.
    const TAKEOVER: u64 = FAILURE_TIMEOUT + 800;

    for graceful in [true, false] {
        let mut pair = Pair::new(asynchronous);
        pair.run(STARTUP);
        let tokens = populate(&mut pair.nodes[0]);
        pair.run(REPLICATION);

        if graceful {
            pair.nodes[0].input(Input::Shutdown);
        } else {
            pair.isolate(0);
        }
        pair.run(TAKEOVER);

        verify(&mut pair.nodes[1], tokens);
    }
}

#[test]
fn attach_and_its_retry_report_the_mode() {
    let mut server = Harness::start(|_| {});
    let client = server.connect();
    server.request(client, HELLO);

    // The exclusive mode is the default, which replies omit.
    for (key, mode) in [("a", ""), ("b", " mode=shared"), ("c", " limit=5 weight=2")] {
        let old = server.acquire(client, &format!("A {key} 60 0{mode}"));
        let new = old + 1;

        for tag in ["#1", "#1.1"] {
            let reply = server.request(client, &format!("D {key} {old} 60 {tag}"));
            assert_eq!(reply, format!("D {key} {new}{mode} {tag}"));
        }

        let reply = server.request(client, &format!("D {key} {old} 60 #2"));
        assert_eq!(reply, format!("D {key} stale #2"));
    }
}

#[test]
fn grants_and_lists_many_readers() {
    /// The default `cleanup_batch_size`.
    const BATCH: usize = 256;
    /// Several batches, of which the last is not full.
    const READERS: usize = 1000;
    /// The readers that the listing skips.
    const SKIPPED: u64 = 10;
    /// The limit of the listing. It is more than the 64 rows that the node lists in one step.
    const ROWS: usize = 200;

    let mut server = Harness::start(|_| {});
    let client = server.connect();
    let writer = server.acquire(client, "A k 30 0");
    for _ in 0..READERS {
        server.request(client, "A k 30 0 mode=shared");
    }

    // The release grants one batch, and later steps grant the rest.
    let replies = server.request(client, &format!("R k {writer}"));
    assert_eq!(
        replies.lines().position(|line| line == "R k ok"),
        Some(BATCH)
    );
    assert_eq!(replies.lines().count(), READERS + 1);

    // The readers have the tokens after the writer's. A listing ends with the number of them all.
    let after = writer + SKIPPED;
    let listing = server.request(client, &format!("B k {ROWS} after={after}"));
    let rows = listing
        .strip_suffix(&format!("B k {READERS}"))
        .expect("last line");
    assert_eq!(rows.lines().count(), ROWS);
    for (row, token) in rows.lines().zip(after + 1..) {
        assert_prefix(row, &format!("b k {token} "));
    }
}
