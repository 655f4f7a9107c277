//! The locks, queues and terms that a restart keeps.

use crate::{Setup, assert_reply, list};
use fairlock_processes::history::{FaultWindow, Outcome, check, now};
use fairlock_processes::load::{Load, LockQueue};
use fairlock_test_support::{Node, RawClient, TIMEOUT, TempDir, token, until_waiting};
use rustix::process::Signal;
use std::time::{Duration, Instant};

#[test]
fn kill_under_load_loses_nothing() {
    let setup = Setup::new("restart-load", &[]);
    let mut node = setup.start();
    let servers = [setup.address.clone()];
    let retry_for = Duration::from_secs(30);
    let load = Load::start_with_retry(&servers, 3, 4, retry_for);

    // Ten waiters queue behind a holder.
    let line = LockQueue::hold_with_retry(&servers, "line", Duration::from_secs(20), retry_for);
    for position in 1..=10 {
        // The client has two connections, so wait for each request to be queued.
        line.enqueue(1);
        until_waiting(&mut node.connect(), "line", position);
    }

    // Kill and restart the node five times.
    let mut crashes = Vec::new();
    for _ in 0..5 {
        load.recorder().wait_for_grants_per_client(3, 50);
        crashes.push(FaultWindow::crash(0, now()));
        node.kill();
        node = setup.start();
    }
    load.recorder().wait_for_grants_per_client(3, 50);

    // These waiters were queued before the first kill, so their order must be exact.
    check(&line.finish(), &[]).assert_valid(10);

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
    report.assert_valid(600);
}

#[test]
fn compaction_under_load_keeps_locks() {
    let setup = Setup::new("restart-compaction", &[]);
    let mut node = setup.start();
    let mut holder = RawClient::with_id(node.address(), '1');
    let held = holder.acquire("A held 600 5");
    let mut waiter = RawClient::with_id(node.address(), '2');
    waiter.send_line("A held 600 0 #1");
    until_waiting(&mut holder, "held", 1);

    // Long keys fill the journal quickly.
    let mut client = node.connect();
    let pad = "k".repeat(480);
    let started = Instant::now();
    // The first segment is number 1, so this takes two compactions.
    while list(&setup.journal())[0] < setup.journal().join("0000000003") {
        assert!(started.elapsed() < 4 * TIMEOUT, "too few compactions");
        let lines: String = (0..1000)
            .map(|number| format!("A {pad}-{number} 600 5\n"))
            .collect();
        client.send(lines.as_bytes());

        let mut release = String::new();
        for number in 0..1000 {
            let token = token(&client.read_line());
            release.push_str(&format!("R {pad}-{number} {token}\n"));
        }

        client.send(release.as_bytes());
        (0..1000).for_each(|_| assert!(client.read_line().ends_with(" ok")));
        // Keep the holder's connection from becoming idle.
        holder.request("P");
    }

    let last = client.acquire("A last 600 5");
    node.kill();
    node = setup.start();
    let mut client = node.connect();
    assert_reply(&mut client, "I held", &format!("I held held {held} "));
    assert_reply(&mut client, "I last", &format!("I last held {last} "));

    // The waiter retries its request, and is granted the lock next.
    let mut waiter = RawClient::with_id(node.address(), '2');
    waiter.send_line("A held 600 0 #1.2");
    assert_eq!(client.request(&format!("R held {held}")), "R held ok");
    assert!(token(&waiter.read_line()) > last);
}

#[test]
fn waiters_keep_positions_within_grace() {
    let setup = Setup::new("restart-grace", &[]);
    let mut node = setup.start();
    let mut holder = node.connect();
    let held = holder.acquire("A k 600 5");
    for (position, digit) in ['1', '2', '3'].into_iter().enumerate() {
        let mut waiter = RawClient::with_id(node.address(), digit);
        waiter.send_line("A k 600 0 #1");
        until_waiting(&mut holder, "k", position + 1);
        // Keep the connection open until the kill.
        std::mem::forget(waiter);
    }

    node.signal(Signal::KILL);
    node.status();
    node = setup.start();

    // The waiters retry in reverse order, and the first one never does.
    let mut third = RawClient::with_id(node.address(), '3');
    third.send_line("A k 600 0 #1.2");
    let mut second = RawClient::with_id(node.address(), '2');
    second.send_line("A k 600 0 #1.2");
    let mut client = node.connect();
    until_waiting(&mut client, "k", 3);

    // The listing has the first waiter too, unless its `failover_grace` has already run out.
    assert_reply(&mut client, "W k 10", "w k 1");
    let mut rows = 1;
    while !client.read_line().starts_with("W ") {
        rows += 1;
    }
    assert!((2..=3).contains(&rows));

    // The first waiter loses its position.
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

    // The old waiter is still first.
    assert_eq!(client.request(&format!("R k {held}")), "R k ok");
    token(&waiter.read_line());
    late.expect_no_reply();
}

#[test]
fn paging_continues_across_restarts() {
    // Returns the keys in one page of a listing.
    let page = |node: &Node, request: &str| -> Vec<String> {
        let mut client = node.connect();
        client.send_line(request);
        std::iter::from_fn(|| {
            let line = client.read_line();
            let key = line.strip_prefix("l ")?.split(' ').next()?;
            Some(key.to_owned())
        })
        .collect()
    };

    let setup = Setup::new("restart-paging", &[]);
    let mut node = setup.start();
    let mut client = node.connect();
    for number in 0..300 {
        client.acquire(&format!("A k{number} 600 5"));
    }

    let all = page(&node, "L - 1000");
    let mut paged = page(&node, "L - 100");

    // The first restart reads the keys from the segment, and the second from a snapshot.
    for listed in [100, 200] {
        setup.segment();
        node.kill();
        node = setup.start();

        let last = &paged[listed - 1];
        paged.extend(page(&node, &format!("L - 100 after={last}")));
    }

    assert_eq!(paged, all);
}

#[test]
fn advanced_term_survives_kill() {
    /// The distance between tokens of consecutive terms.
    const TERM: u64 = 1 << 32;

    let dir = TempDir::new("raise");
    let mut last = 0_u64;
    for round in 0..5 {
        let mut node = Node::with_data_dir(dir.path());

        // No client has reported a token yet, so only the disk can supply the advanced term.
        let first = node.connect().acquire(&format!("A first{round} 30 5"));
        assert!(first > last, "{first} after {last}");

        // A token from 1,000 terms ahead makes the node advance its term.
        let mut client = node.connect();
        let seen = first + 1000 * TERM;
        let reply = client.request(&format!("H 1 seen={seen}"));
        assert!(reply.starts_with("H 1 "), "{reply}");

        let token = client.acquire(&format!("A k{round} 30 5"));
        assert!(token > seen, "{token} after {seen}");
        last = token;
        node.kill();
    }
}
