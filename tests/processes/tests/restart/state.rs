//! The locks, queues and terms that a restart keeps.
//!
//! A request with the tag `#1.2` is the second attempt of request `#1`. From the same client ID, it
//! takes over that request's position in the queue. After a restart, the node keeps each position
//! for a grace period of 5 s (`RESTART_GRACE`).

use crate::{Setup, assert_held, list};
use fairlock_processes::history::{FaultWindow, Outcome, check, now};
use fairlock_processes::load::{Load, LockQueue};
use fairlock_test_support::{Node, RawClient, TIMEOUT, TempDir, token, until_waiting};
use rustix::process::Signal;
use std::time::{Duration, Instant};

#[test]
fn kill_under_load_loses_nothing() {
    // The exact values do not matter, as long as every kill hits busy clients.
    const CLIENTS: usize = 3;
    const THREADS: usize = 4;
    const WAITERS: usize = 10;
    const KILLS: usize = 5;
    const GRANTS_PER_CLIENT: usize = 50;
    /// Keeps an empty history from passing. The waits around the kills ensure more.
    const MIN_GRANTS: usize = 600;
    /// The index of the only node in `servers`.
    const NODE: usize = 0;
    // Both outlast a restart on a loaded machine.
    const RETRY_FOR: Duration = Duration::from_secs(30);
    const LEASE: Duration = Duration::from_secs(20);

    let setup = Setup::new("restart-load", &[]);
    let mut node = setup.start();
    let servers = [setup.address.clone()];
    let load = Load::start_with_retry(&servers, CLIENTS, THREADS, RETRY_FOR);
    let wait_for_grants = || {
        load.recorder()
            .wait_for_grants_per_client(CLIENTS, GRANTS_PER_CLIENT)
    };

    // Waiters queue behind a holder.
    let queue = LockQueue::hold_with_retry(&servers, "queue", LEASE, RETRY_FOR);
    for position in 1..=WAITERS {
        // The client has two connections, so wait for each request to be queued.
        queue.enqueue(1);
        until_waiting(&mut node.connect(), "queue", position);
    }

    // Kill and restart the node. Every client is served before and after each kill.
    let mut crashes = Vec::new();
    for _ in 0..KILLS {
        wait_for_grants();
        crashes.push(FaultWindow::crash(NODE, now()));
        node.kill();
        node = setup.start();
    }
    wait_for_grants();

    // These waiters were queued before the first kill, so their order must be exact.
    let queue_history = queue.finish();
    check(&queue_history, &[]).assert_valid(WAITERS);

    let mut history = load.finish();
    // Calls with a short wait can fail while the node is down.
    history.retain(|attempt| {
        !matches!(&attempt.outcome, Outcome::Failed(text) if text.starts_with("ConnectionFailed"))
    });

    let report = check(&history, &crashes);
    // The only permitted anomaly: a request in flight during a kill is retried behind others.
    let tolerated: Vec<_> = report.tolerated.keys().copied().collect();
    assert!(
        tolerated.is_empty() || tolerated == ["FIFO violation"],
        "{report:?}"
    );
    report.assert_valid(MIN_GRANTS);
}

/// Acquires and releases a block of long keys, which fill the journal quickly.
fn grow_journal(client: &mut RawClient) {
    /// The number of requests in flight.
    const KEYS: usize = 1000;
    /// With its number, a key stays just below the limit of 512 bytes.
    const PADDING_BYTES: usize = 480;

    let padding = "k".repeat(PADDING_BYTES);
    let acquires: String = (0..KEYS)
        .map(|number| format!("A {padding}-{number} 600 5\n"))
        .collect();
    client.send(acquires.as_bytes());

    let mut releases = String::new();
    for number in 0..KEYS {
        let token = token(&client.read_line());
        releases.push_str(&format!("R {padding}-{number} {token}\n"));
    }

    client.send(releases.as_bytes());
    for _ in 0..KEYS {
        assert!(client.read_line().ends_with(" ok"));
    }
}

#[test]
fn compaction_under_load_keeps_locks() {
    /// A margin for writing two segments of 64 MiB on a loaded machine.
    const FILL_TIMEOUT: Duration = TIMEOUT.saturating_mul(4);

    // A holder and a waiter exist before the compactions.
    let setup = Setup::new("restart-compaction", &[]);
    let mut node = setup.start();
    let mut holder = RawClient::with_id(node.address(), '1');
    let held = holder.acquire("A held 600 5");
    let mut waiter = RawClient::with_id(node.address(), '2');
    waiter.send_line("A held 600 0 #1");
    until_waiting(&mut holder, "held", 1);

    // The first segment is number 1, so after two compactions the oldest file is number 3.
    let mut client = node.connect();
    let third_file = setup.journal().join("0000000003");
    let started = Instant::now();
    while list(&setup.journal())[0] < third_file {
        assert!(started.elapsed() < FILL_TIMEOUT, "too few compactions");
        grow_journal(&mut client);
        // Keep both connections from becoming idle.
        holder.request("P");
        waiter.request("P");
    }

    // A restart keeps the locks from before and after the compactions.
    let last = client.acquire("A last 600 5");
    node.kill();
    node = setup.start();
    let mut client = node.connect();
    assert_held(&mut client, "held", held);
    assert_held(&mut client, "last", last);

    // The waiter is still queued. It retries its request, and is granted the lock next.
    until_waiting(&mut client, "held", 1);
    let mut waiter = RawClient::with_id(node.address(), '2');
    waiter.send_line("A held 600 0 #1.2");
    assert_eq!(client.request(&format!("R held {held}")), "R held ok");
    assert!(token(&waiter.read_line()) > last);
}

/// Returns a row for each waiter of `key`. A row starts with `w`, the key and the position, which
/// counts from 1.
fn list_waiters(client: &mut RawClient, key: &str) -> Vec<String> {
    /// More rows than any queue here has waiters.
    const LIMIT: usize = 10;

    client.send_line(&format!("W {key} {LIMIT}"));

    // A line that starts with `W` ends the listing.
    let mut rows = Vec::new();
    loop {
        let line = client.read_line();
        if line.starts_with("W ") {
            return rows;
        }
        rows.push(line);
    }
}

#[test]
fn waiters_keep_positions_within_grace() {
    let setup = Setup::new("restart-grace", &[]);
    let mut node = setup.start();
    let mut holder = node.connect();
    let held = holder.acquire("A k 600 5");

    // Three waiters queue, and stay connected until the kill.
    let mut waiters = Vec::new();
    for digit in ['1', '2', '3'] {
        let mut waiter = RawClient::with_id(node.address(), digit);
        waiter.send_line("A k 600 0 #1");
        waiters.push(waiter);
        until_waiting(&mut holder, "k", waiters.len());
    }

    node.kill();
    node = setup.start();

    // The waiters retry in reverse order, and the first one never does.
    let mut third = RawClient::with_id(node.address(), '3');
    third.send_line("A k 600 0 #1.2");
    let mut second = RawClient::with_id(node.address(), '2');
    second.send_line("A k 600 0 #1.2");
    let mut client = node.connect();
    until_waiting(&mut client, "k", 3);

    // The listing has the first waiter too, unless the grace period has already ended.
    let rows = list_waiters(&mut client, "k");
    let is_within_grace = client.request("S").contains(" waiting=3 ");
    let min_rows = if is_within_grace { 3 } else { 2 };
    assert!((min_rows..=3).contains(&rows.len()), "{rows:?}");
    assert!(rows[0].starts_with("w k 1"), "{rows:?}");

    // When the grace period ends, the first waiter loses its position.
    until_waiting(&mut client, "k", 2);

    // The other two are granted in their original order.
    assert_eq!(client.request(&format!("R k {held}")), "R k ok");
    let next = token(&second.read_line());
    assert_eq!(client.request(&format!("R k {next}")), "R k ok");
    assert!(token(&third.read_line()) > next);
}

#[test]
fn graceful_stop_keeps_locks_and_queues() {
    let setup = Setup::new("restart-graceful", &["--journal-sync", "batch"]);
    let mut node = setup.start();
    let mut holder = RawClient::with_id(node.address(), '1');
    let held = holder.acquire("A k 600 5 #1");
    let mut waiter = RawClient::with_id(node.address(), '2');
    waiter.send_line("A k 600 0 #1");
    until_waiting(&mut holder, "k", 1);

    // The node fails the waiter's request, and exits once its clients have disconnected.
    node.signal(Signal::INT);
    assert!(waiter.read_line().starts_with("E A k unavailable #1"));
    drop((holder, waiter));
    assert!(node.status().success());

    // After the restart, a new waiter arrives before the old one retries.
    let node = setup.start();
    let mut late = RawClient::with_id(node.address(), '3');
    late.send_line("A k 600 0 #1");
    let mut client = node.connect();
    until_waiting(&mut client, "k", 2);

    let mut waiter = RawClient::with_id(node.address(), '2');
    waiter.send_line("A k 600 0 #1.2");

    // The old waiter has retried within the grace period, so it is still first.
    assert_eq!(client.request(&format!("R k {held}")), "R k ok");
    assert!(token(&waiter.read_line()) > held);
    late.expect_no_reply();
}

/// Returns the keys in one page of a listing.
fn list_page(node: &Node, request: &str) -> Vec<String> {
    let mut client = node.connect();
    client.send_line(request);

    // Each row starts with `l` and its key. Any other line ends the page.
    let mut keys = Vec::new();
    loop {
        let line = client.read_line();
        let words: Vec<&str> = line.split(' ').collect();
        let ["l", key, ..] = words[..] else {
            return keys;
        };
        keys.push(key.to_owned());
    }
}

/// Listings are not sorted, so paging depends on a restart keeping the order of the keys.
#[test]
fn paging_continues_across_restarts() {
    const PAGE: usize = 100;
    /// One page before the restarts, and one after each of the two.
    const KEYS: usize = 3 * PAGE;
    /// A limit that lists all keys at once.
    const ALL: usize = 1000;

    let setup = Setup::new("restart-paging", &[]);
    let mut node = setup.start();
    let mut client = node.connect();
    for number in 0..KEYS {
        client.acquire(&format!("A k{number} 600 5"));
    }

    let all = list_page(&node, &format!("L - {ALL}"));
    let mut paged = list_page(&node, &format!("L - {PAGE}"));

    // The first restart reads the keys from the segment, and the second from a snapshot.
    for listed in [PAGE, 2 * PAGE] {
        setup.wait_for_compaction();
        node.kill();
        node = setup.start();

        let last = &paged[listed - 1];
        let page = list_page(&node, &format!("L - {PAGE} after={last}"));
        paged.extend(page);
    }

    assert_eq!(paged, all);
}

#[test]
fn advanced_term_survives_kill() {
    /// The distance between tokens of consecutive terms.
    const TERM: u64 = 1 << 32;
    /// Terms also follow the wall clock in seconds, which must not catch up during the test.
    const TERMS_AHEAD: u64 = 1000;
    /// Every round but the first checks a restart. The exact number does not matter.
    const ROUNDS: usize = 5;

    let dir = TempDir::new("raise");
    let mut last = 0_u64;
    for round in 0..ROUNDS {
        let mut node = Node::with_data_dir(dir.path());

        // No client has reported a token yet, so only the disk can supply the advanced term.
        let first = node.connect().acquire(&format!("A first{round} 30 5"));
        assert!(first > last, "{first} after {last}");

        // A hello with a token from a later term makes the node advance its own.
        let mut client = node.connect();
        let seen = first + TERMS_AHEAD * TERM;
        let reply = client.request(&format!("H 1 seen={seen}"));
        assert!(reply.starts_with("H 1 "), "{reply}");

        let token = client.acquire(&format!("A k{round} 30 5"));
        assert!(token > seen, "{token} after {seen}");
        last = token;
        node.kill();
    }
}
