//! A node whose journal cannot grow, and what it recovers afterwards.

use crate::{Setup, assert_reply, list};
use fairlock_test_support::{Node, free_address, until, until_waiting, wait_for};
use rustix::process::{Resource, Rlimit, prlimit};
use std::io::{Read, Write};
use std::net::TcpStream;

/// A file size limit that every write to the journal exceeds.
const FULL_DISK: Option<u64> = Some(10);

/// Sets or removes the limit on the size of the files that `node` writes.
fn limit_file_size(node: &Node, bytes: Option<u64>) {
    let limit = Rlimit {
        current: bytes,
        maximum: None,
    };
    prlimit(Some(node.pid()), Resource::Fsize, limit).expect("set soft limit");
}

fn http_get(admin: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(admin).expect("connect");
    let request = format!("GET {path} HTTP/1.0\r\nhost: {admin}\r\n\r\n");
    stream.write_all(request.as_bytes()).expect("send request");

    let mut response = String::new();
    stream.read_to_string(&mut response).expect("read response");
    assert!(
        response.starts_with("HTTP/1.0 200 ") || response.starts_with("HTTP/1.1 200 "),
        "{response}"
    );
    response
}

#[test]
fn full_disk_discards_journal_until_repaired() {
    let setup = Setup::new("restart-full", &[]);
    let admin = free_address().to_string();
    let mut node = setup.start_logged(&["--admin", &admin]);
    let mut client = node.connect();
    let before = client.acquire("A before 600 5");
    setup.segment();

    // With a full disk, the node discards its journal and keeps serving.
    limit_file_size(&node, FULL_DISK);
    for number in 0..100 {
        let token = client.acquire(&format!("A key-{number} 600 5"));
        assert_eq!(
            client.request(&format!("R key-{number} {token}")),
            format!("R key-{number} ok")
        );
    }
    wait_for("journal removal", || {
        list(&setup.journal()).is_empty().then_some(())
    });
    // The failure is logged once, and not for each request.
    assert_eq!(setup.wait_logged("journal write failed"), 1);

    // It reports the problem, but stays ready and healthy.
    let metrics = http_get(&admin, "/metrics");
    assert!(
        metrics.contains("\nfairlock_journal_healthy 0\n"),
        "{metrics}"
    );
    assert!(
        metrics.contains("\nfairlock_journal_errors_total "),
        "{metrics}"
    );
    assert!(
        !metrics.contains("\nfairlock_journal_errors_total 0\n"),
        "{metrics}"
    );

    let ready = http_get(&admin, "/readyz");
    assert!(
        ready.contains("ready: active, but journal writes are failing"),
        "{ready}"
    );
    assert!(http_get(&admin, "/healthz").ends_with("ok\n"));
    assert!(client.request("S").contains(" problem=journal"));

    let after = client.acquire("A after 600 5");

    // After the repair, the journal also covers the locks from the outage.
    limit_file_size(&node, None);
    setup.wait_logged("journal writes resumed");
    assert!(!client.request("S").contains(" problem="));
    assert!(http_get(&admin, "/metrics").contains("\nfairlock_journal_healthy 1\n"));
    assert!(http_get(&admin, "/readyz").ends_with("ready: active\n"));
    let last = client.acquire("A last 600 5");

    node.kill();
    let node = setup.start();
    let mut client = node.connect();

    for (key, token) in [("before", before), ("after", after), ("last", last)] {
        assert_reply(
            &mut client,
            &format!("I {key}"),
            &format!("I {key} held {token} "),
        );
    }
}

#[test]
fn full_disk_rejects_grants_in_batch_mode() {
    let setup = Setup::new("restart-full-batch", &["--journal-sync", "batch"]);
    let mut node = setup.start_logged(&[]);
    let mut client = node.connect();
    let mut waiter = node.connect();
    let before = client.acquire("A before 600 5");
    let released = client.acquire("A released 600 5");
    waiter.send_line("A released 600 0");
    until_waiting(&mut client, "released", 1);
    setup.segment();

    // With a full disk, grants and renewals fail. The first grant is already in the table when its
    // write fails.
    limit_file_size(&node, FULL_DISK);
    assert_reply(&mut client, "A first 600 5", "E A first unavailable");
    assert_reply(&mut client, "A second 600 5", "E A second unavailable");
    assert_reply(
        &mut client,
        &format!("K before {before} 900"),
        "E K before unavailable",
    );

    // A release succeeds, but the waiter cannot be granted the key.
    assert_reply(
        &mut client,
        &format!("R released {released}"),
        "R released ok",
    );
    assert!(waiter.read_line().starts_with("E A released unavailable"));

    setup.wait_logged("journal write failed, rejecting grants and renewals");
    assert!(client.request("S").contains(" problem=journal"));

    // Rejected grants are revoked after the reconnect grace.
    for request in ["I first", "I released"] {
        until(&mut client, request, |reply| reply.contains(" free "));
    }

    limit_file_size(&node, None);
    setup.wait_logged("journal writes resumed");
    let after = client.acquire("A after 600 5");

    // A restart during a failure keeps every acknowledged grant.
    limit_file_size(&node, FULL_DISK);
    assert_reply(
        &mut client,
        &format!("K after {after} 900"),
        "E K after unavailable",
    );
    node.kill();
    let node = setup.start();
    let mut client = node.connect();
    assert_reply(&mut client, "I before", &format!("I before held {before} "));
    assert_reply(&mut client, "I after", &format!("I after held {after} "));
    assert_reply(&mut client, "I released", "I released free ");
}
