//! A node whose journal cannot grow, and what it recovers afterwards.

use crate::{Setup, assert_held, assert_reply, list};
use fairlock_test_support::{Node, eventually, free_address, until, until_waiting};
use rustix::process::{Resource, Rlimit, prlimit};
use std::io::{Read, Write};
use std::net::TcpStream;

/// A file size limit that every write to the journal exceeds.
pub(crate) const FULL_DISK: Option<u64> = Some(10);

/// Sets or removes the limit on the size of the files that `node` writes.
pub(crate) fn limit_file_size(node: &Node, bytes: Option<u64>) {
    let limit = Rlimit {
        current: bytes,
        maximum: None,
    };
    prlimit(Some(node.pid()), Resource::Fsize, limit).expect("set soft limit");
}

/// Returns the whole response, whose status must be 200.
pub(crate) fn http_get(admin: &str, path: &str) -> String {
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

/// Asserts that the admin endpoints report a failing journal, but a ready and healthy node.
fn assert_reports_failing_journal(admin: &str) {
    let metrics = http_get(admin, "/metrics");
    assert!(
        metrics.contains("\nfairlock_journal_healthy 0\n"),
        "{metrics}"
    );

    let errors = metrics
        .lines()
        .find_map(|line| line.strip_prefix("fairlock_journal_errors_total "));
    assert!(errors.is_some_and(|count| count != "0"), "{metrics}");

    let ready = http_get(admin, "/readyz");
    assert!(
        ready.contains("ready: active, but journal writes are failing"),
        "{ready}"
    );
    assert!(http_get(admin, "/healthz").ends_with("ok\n"));
}

/// In the default `journal_sync` mode, a full disk costs short grants their durability, but not
/// their availability.
#[test]
fn full_disk_discards_journal_until_repaired() {
    /// The locks to acquire and release while the disk is full. The exact number does not matter.
    const LOCKS: usize = 100;

    let setup = Setup::new("restart-full", &[]);
    let admin = free_address().to_string();
    let mut node = setup.start_logged(&["--admin", &admin]);
    let mut client = node.connect();
    let before = client.acquire("A before 30 5");
    setup.wait_for_compaction();

    // With a full disk and no long grant, the node discards its journal and keeps serving.
    limit_file_size(&node, FULL_DISK);
    for number in 0..LOCKS {
        let token = client.acquire(&format!("A key-{number} 30 5"));
        assert_eq!(
            client.request(&format!("R key-{number} {token}")),
            format!("R key-{number} ok")
        );
    }
    eventually("journal removal", || list(&setup.journal()).is_empty());

    // It logs the failure once, and not for each request, and reports it in its status.
    setup.wait_logged("journal write failed");
    assert_eq!(setup.count_logged("journal write failed"), 1);
    assert_reports_failing_journal(&admin);
    assert!(client.request("S").contains(" problem=journal"));

    // No pause after a restart would protect a long grant.
    let refusal = client.request("A during 600 5");
    assert!(refusal.contains("use the default lease"), "{refusal}");
    let during = client.acquire("A during 30 5");

    // Once the disk has room again, the node reports no problem.
    limit_file_size(&node, None);
    setup.wait_logged("journal writes resumed");
    assert!(!client.request("S").contains(" problem="));
    assert!(http_get(&admin, "/metrics").contains("\nfairlock_journal_healthy 1\n"));
    assert!(http_get(&admin, "/readyz").ends_with("ready: active\n"));
    let after = client.acquire("A after 600 5");

    // The new journal also covers the locks from before the repair.
    node.kill();
    let node = setup.start();
    let mut client = node.connect();
    assert_held(&mut client, "before", before);
    assert_held(&mut client, "during", during);
    assert_held(&mut client, "after", after);
}

/// Batch mode promises that every acknowledged grant is durable, so it has to stop granting.
#[test]
fn full_disk_rejects_grants_in_batch_mode() {
    let setup = Setup::new("restart-full-batch", &["--journal-sync", "batch"]);
    let mut node = setup.start_logged(&[]);

    // Two keys are held, and one of them has a waiter.
    let mut client = node.connect();
    let mut waiter = node.connect();
    let before = client.acquire("A before 600 5");
    let released = client.acquire("A released 600 5");
    waiter.send_line("A released 600 0");
    until_waiting(&mut client, "released", 1);
    setup.wait_for_compaction();

    // With a full disk, grants and renewals fail. The first grant is already in the table when its
    // write fails. The renewal would extend the lease from 600 s to 900 s.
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

    // Once the disk has room again, grants succeed.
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
    assert_held(&mut client, "before", before);
    assert_held(&mut client, "after", after);
    assert_reply(&mut client, "I released", "I released free ");
}
