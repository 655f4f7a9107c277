//! Multi-row replies: `L` and `W`.
//!
//! The lines are those of `docs/protocol.md`: `L prefix limit` lists held keys, and `W key limit`
//! lists waiters. Each row starts with the lower-case opcode, and the last line with the upper-case
//! one. `A key lease wait` acquires a lock.

use crate::nodes::{server, server_with};
use fairlock::__internal::protocol::limits::ROWS_MAX;
use fairlock::server::ByteSize;
use fairlock_test_support::{RawClient, token, until_waiting};
use std::collections::BTreeSet;

/// The largest row limit that a request may have.
const ALL_ROWS: u32 = ROWS_MAX;

/// The length of a long key, without its number.
const PADDING: usize = 400;

/// Far more than the 64 rows that the server writes per step, so that a listing resumes often.
const MANY_ROWS: usize = 5000;

/// Acquires `count` long keys, which all start with `x`.
fn hold_long_keys(client: &mut RawClient, count: usize) {
    const BATCH_SIZE: usize = 1000;

    let pad = "x".repeat(PADDING);
    let acquires = Vec::from_iter((0..count).map(|key| format!("A {pad}{key} 3600 5\n")));

    // Read the grants in between, so that they do not fill the buffers and block the sender.
    for batch in acquires.chunks(BATCH_SIZE) {
        client.send(batch.concat().as_bytes());
        for _ in batch {
            token(&client.read_line());
        }
    }
}

/// Reads exactly `count` rows, followed by `last_line`.
fn assert_listing(reader: &mut RawClient, count: usize, last_line: &str) {
    for _ in 0..count {
        let reply = reader.read_line();
        assert!(reply.starts_with("l "), "{reply}");
    }
    assert_eq!(reader.read_line(), last_line);
}

/// Sends a list request and returns the listed keys.
fn rows(client: &mut RawClient, line: &str) -> Vec<String> {
    client.send_line(line);
    let mut keys = Vec::new();
    loop {
        let reply = client.read_line();
        let fields: Vec<&str> = reply.split(' ').collect();
        match fields[0] {
            "l" => {
                // The opcode, key, token, remaining time, waiters, name, address and age.
                assert_eq!(fields.len(), 8, "{reply}");
                keys.push(fields[1].to_owned());
            }
            "L" => {
                assert_eq!(fields[2], keys.len().to_string());
                return keys;
            }
            _ => panic!("{reply}"),
        }
    }
}

#[test]
fn list_filters_by_prefix() {
    let server = server();
    let mut client = RawClient::connect(server.address());
    let held = ["a", "ab", "abc", "b", "-", "-x", "%20"];
    for key in held {
        client.acquire(&format!("A {key} 30 5"));
    }

    let listed = |client: &mut RawClient, line| BTreeSet::from_iter(rows(client, line));
    let keys = |keys: [&str; 2]| BTreeSet::from(keys.map(str::to_owned));
    assert_eq!(listed(&mut client, "L ab 100"), keys(["ab", "abc"]));
    // A plain `-` would be the empty prefix.
    assert_eq!(listed(&mut client, "L %2D 100"), keys(["-", "-x"]));
    assert_eq!(rows(&mut client, "L - 100").len(), held.len());

    // A limit cuts the listing short, and an unused prefix lists nothing.
    assert_eq!(rows(&mut client, "L - 2").len(), 2);
    assert_eq!(rows(&mut client, "L zzz 2").len(), 0);
}

#[test]
fn pages_cover_every_key_once() {
    const KEYS: usize = 1000;
    // This does not divide the number of keys, so the last page is partial.
    const PAGE_SIZE: usize = 77;

    let server = server();
    let mut client = RawClient::connect(server.address());
    let mut lines = String::new();
    for number in 0..KEYS {
        lines.push_str(&format!("A key{number} 3600 5\n"));
    }
    client.send(lines.as_bytes());
    for _ in 0..KEYS {
        token(&client.read_line());
    }

    // Each page continues after the last key of the previous one.
    let mut seen = BTreeSet::new();
    let mut after = String::new();
    loop {
        let page = rows(&mut client, &format!("L key {PAGE_SIZE}{after}"));
        let Some(last) = page.last() else { break };
        after = format!(" after={last}");
        for key in page {
            assert!(!seen.contains(&key), "{key} twice");
            seen.insert(key);
        }
    }
    assert_eq!(seen.len(), KEYS);
}

#[test]
fn long_list_reaches_slow_reader() {
    // Each listing exceeds 1.2 MB, far more than the socket buffers and the output buffer hold.
    const KEYS: usize = 3000;
    // Enough steps of 64 rows to write a whole listing, if the buffers had room for it.
    const ROUND_TRIPS: u32 = 50;

    let server = server_with(|settings| settings.max_output_buffer = ByteSize(256 << 10));
    let mut client = RawClient::connect(server.address());
    hold_long_keys(&mut client, KEYS);

    let mut reader = RawClient::with_small_buffers(server.address());
    reader.send_line(&format!(
        "L - {ALL_ROWS} #1\nP #2\nL - {ALL_ROWS} #3\nL x {ALL_ROWS}"
    ));

    // Other clients are served while the reader is stalled. Each round trip also lets the server
    // write more rows, until the buffers are full.
    for _ in 0..ROUND_TRIPS {
        client.expect_no_reply();
    }

    // Each reply is complete before the next one starts.
    assert_listing(&mut reader, KEYS, &format!("L - {KEYS} #1"));
    assert_eq!(reader.read_line(), "P #2");
    assert_listing(&mut reader, KEYS, &format!("L - {KEYS} #3"));
    assert_listing(&mut reader, KEYS, &format!("L x {KEYS}"));
}

#[test]
fn waiters_are_listed_in_order() {
    const WAITERS: usize = 5;
    const ROW_LIMIT: usize = 3;

    let server = server();
    let mut client = RawClient::connect(server.address());
    client.acquire("A k 30 5");

    let mut waiters = Vec::new();
    for number in 1..=WAITERS {
        let mut waiter = RawClient::connect(server.address());
        waiter.request(&format!("H 1 name=n{number}"));
        waiter.send_line("A k 30 0");
        until_waiting(&mut client, "k", number);
        waiters.push(waiter);
    }

    // The limit cuts the rows short, but the last line counts all waiters.
    client.send_line(&format!("W k {ROW_LIMIT} #9"));
    for number in 1..=ROW_LIMIT {
        let reply = client.read_line();
        let fields: Vec<&str> = reply.split(' ').collect();
        let position = number.to_string();
        let name = format!("n{number}");
        let address = waiters[number - 1].local().to_string();

        // A row is `w key position waited name address #tag`.
        assert_eq!(fields[..3], ["w", "k", &position]);
        assert!(fields[3].parse::<f64>().is_ok(), "{reply}");
        assert_eq!(fields[4..], [&name, &address, "#9"]);
    }
    assert_eq!(client.read_line(), format!("W k {WAITERS} #9"));
}

#[test]
fn long_queue_is_listed_completely() {
    let server = server();
    let mut client = RawClient::connect(server.address());
    client.acquire("A k 3600 5");

    let mut waiter = RawClient::connect(server.address());
    let lines: String = (0..MANY_ROWS)
        .map(|number| format!("A k 60 0 #{number}\n"))
        .collect();
    waiter.send(lines.as_bytes());
    until_waiting(&mut client, "k", MANY_ROWS);

    client.send_line(&format!("W k {ALL_ROWS}"));
    for number in 1..=MANY_ROWS {
        let reply = client.read_line();
        assert!(reply.starts_with(&format!("w k {number} ")), "{reply}");
    }
    assert_eq!(client.read_line(), format!("W k {MANY_ROWS}"));
}

#[test]
fn list_completes_after_half_close() {
    let server = server();
    let mut client = RawClient::connect(server.address());
    hold_long_keys(&mut client, MANY_ROWS);

    // The server sees the end of the input long before it writes the last row.
    let mut reader = RawClient::connect(server.address());
    reader.send_line(&format!("L - {ALL_ROWS}"));
    reader.shutdown_write();

    assert_listing(&mut reader, MANY_ROWS, &format!("L - {MANY_ROWS}"));
    reader.expect_eof();
}
