//! Shared locks and semaphores across restarts and changes of the active node.

use super::harness::{FAILURE_TIMEOUT, Harness, Pair, STARTUP, assert_prefix};
use crate::journal::{self, JournalConfig};
use crate::{Config, Input, Node};

const HELLO: &str = "H 1 id=00112233445566778899aabbccddeeff";

/// Gives a read-write lock and a semaphore two holders each, and waiters. Returns the first token.
fn populate(server: &mut Harness) -> u64 {
    let client = server.connect();
    server.request(client, HELLO);
    let first = server.acquire(client, "A rw 60 0 mode=shared #1");
    for line in [
        "A rw 60 0 mode=shared #2",
        "A sem 60 0 limit=2 #3",
        "A sem 60 0 limit=5 weight=3 #4",
        "A rw 60 0 value=writer campaign=1 #5",
        "A rw 60 0 mode=shared #6",
        "A sem 60 0 limit=5 weight=2 #7",
    ] {
        server.request(client, line);
    }
    first
}

/// Checks that the holders and waiters of [`populate`] are intact. Their tokens are consecutive.
fn verify(server: &mut Harness, first: u64) {
    let client = server.connect();
    let mut request = |line: &str| server.request(client, line);
    request(HELLO);

    // Retries find their grant, or their position in the queue.
    assert_eq!(
        request("A rw 60 0 mode=shared #1.1"),
        format!("A rw {first} #1.1")
    );
    assert_eq!(request("A rw 60 0 mode=shared #6.1"), "");
    assert_eq!(
        request("A rw 60 0 #5.1\nA sem 60 0 limit=5 weight=2 #7.1"),
        ""
    );
    assert_prefix(&request("A sem 60 0"), "E A sem conflict ");

    // The writer is granted the lock once both readers have left, and keeps its value.
    assert_eq!(request(&format!("R rw {first}")), "R rw ok");
    assert!(request(&format!("R rw {}", first + 1)).ends_with(" #5.1\nR rw ok"));
    assert!(request("O rw #8").ends_with(" value=writer #8"));

    // The semaphore's waiter fits once the first permit is released.
    assert!(request(&format!("R sem {}", first + 2)).ends_with(" #7.1\nR sem ok"));
    assert!(request("I sem").contains(" limit=5 weight=3 holders=2 held_weight=5 "));
    server.node.engine().check_invariants();
}

#[test]
fn holders_and_waiters_survive_restart() {
    let mut server = Harness::start(|_| {});
    let first = populate(&mut server);

    // The first restart replays the log, and the second loads a snapshot.
    for seed in [1, 2] {
        let recovered =
            journal::recover(JournalConfig::default(), server.now, &server.disk.files());
        server.node = Node::new(
            Config::default(),
            server.now,
            recovered.expect("valid journal"),
            [seed; 32],
        );
        server.sockets.clear();
        server.advance(100);
    }

    verify(&mut server, first);
}

#[test]
fn holders_and_waiters_survive_handoff_and_failover() {
    for graceful in [true, false] {
        let mut pair = Pair::new(|_| {});
        pair.run(STARTUP);
        let first = populate(&mut pair.nodes[0]);
        pair.run(50);

        if graceful {
            pair.nodes[0].input(Input::Shutdown);
        } else {
            pair.isolate(0);
        }

        // This is long enough for a failover, but within the `failover_grace` of 2 s for waiters.
        pair.run(FAILURE_TIMEOUT + 800);

        verify(&mut pair.nodes[1], first);
    }
}

#[test]
fn grants_and_lists_many_readers() {
    /// The default `cleanup_batch_size`.
    const BATCH: usize = 256;
    const READERS: usize = 1000;

    let mut server = Harness::start(|_| {});
    let client = server.connect();
    let writer = server.acquire(client, "A k 60 0");
    for _ in 0..READERS {
        server.request(client, "A k 60 0 mode=shared");
    }

    // The release grants one batch, and later steps grant the rest.
    let replies = server.request(client, &format!("R k {writer}"));
    assert_eq!(
        replies.lines().position(|line| line == "R k ok"),
        Some(BATCH)
    );
    assert_eq!(replies.lines().count(), READERS + 1);

    // A listing skips the first ten readers, and ends with the number of all holders.
    let rows = server.request(client, &format!("B k 200 after={}", writer + 10));
    let rows = rows
        .strip_suffix(&format!("B k {READERS}"))
        .expect("last line");
    assert_eq!(rows.lines().count(), 200);
    for (row, token) in rows.lines().zip(writer + 11..) {
        assert_prefix(row, &format!("b k {token} "));
    }
}
