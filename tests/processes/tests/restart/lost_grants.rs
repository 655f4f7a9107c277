//! Restarts that may have lost grants, and those that have not (Durability 8 and 9).

use crate::full_disk::{FULL_DISK, http_get, limit_file_size};
use crate::{Setup, assert_held, assert_reply};
use fairlock_test_support::{Node, eventually, free_address};
use rustix::process::Signal;
use std::fs;

#[track_caller]
fn assert_paused(node: &Node) {
    let expected = "E A free unavailable grants are paused for ";
    assert_reply(&mut node.connect(), "A free 30 -", expected);
}

/// Makes the next start believe that the machine has rebooted.
fn change_boot_id(setup: &Setup) {
    let marker = setup.dir.join("running");
    if marker.exists() {
        fs::write(marker, "an earlier boot\n").expect("write marker");
    }
}

#[test]
fn reboot_after_kill_pauses_grants() {
    let setup = Setup::new("restart-reboot", &[]);
    let mut node = setup.start();
    let token = node.connect().acquire("A kept 600 5");
    node.kill();

    change_boot_id(&setup);
    let admin = free_address().to_string();
    let node = setup.start_logged(&["--admin", &admin]);
    assert_paused(&node);
    assert_held(&mut node.connect(), "kept", token);

    // The operator can see the pause and its end, and the node stays ready.
    setup.wait_logged("pausing grants remaining_ms=");
    assert!(node.connect().request("S").contains(" problem=grants"));
    assert!(http_get(&admin, "/readyz").ends_with("ready: active\n"));

    let metrics = http_get(&admin, "/metrics");
    let remaining = metrics
        .lines()
        .find_map(|line| line.strip_prefix("fairlock_grant_pause_remaining_seconds "));
    let remaining: f64 = remaining.expect("gauge").parse().expect("number");
    assert!(remaining > 0.0 && remaining <= 30.0, "{remaining}");
}

#[test]
fn reboot_after_graceful_stop_pauses_nothing() {
    let setup = Setup::new("restart-clean", &[]);
    let mut node = setup.start();
    node.connect().acquire("A kept 30 5");
    node.signal(Signal::TERM);
    assert!(node.status().success());

    change_boot_id(&setup);
    let node = setup.start();
    node.connect().acquire("A free 30 5");
}

#[test]
fn kill_on_full_disk_keeps_long_grant_and_pauses() {
    let setup = Setup::new("restart-full-kill", &[]);
    let mut node = setup.start_logged(&[]);
    let mut client = node.connect();
    let token = client.acquire("A long 600 5");
    setup.wait_for_compaction();

    limit_file_size(&node, FULL_DISK);
    client.acquire("A lost 30 5");
    node.kill();

    let node = setup.start();
    assert_held(&mut node.connect(), "long", token);
    assert_paused(&node);
}

#[test]
fn graceful_stop_rewrites_failed_journal() {
    let setup = Setup::new("restart-full-stop", &[]);
    let mut node = setup.start_logged(&[]);
    let mut client = node.connect();
    client.acquire("A before 30 5");
    setup.wait_for_compaction();

    limit_file_size(&node, FULL_DISK);
    let token = client.acquire("A during 30 5");
    limit_file_size(&node, None);
    node.signal(Signal::TERM);
    assert!(node.status().success());

    let node = setup.start();
    assert_held(&mut node.connect(), "during", token);
    node.connect().acquire("A free 30 5");
}

#[test]
fn unrecorded_failure_refuses_all_grants() {
    let setup = Setup::new("restart-unrecorded", &[]);
    let node = setup.start_logged(&[]);
    let mut client = node.connect();
    client.acquire("A before 30 5");
    setup.wait_for_compaction();

    // A directory in its place keeps the node from emptying the file, as a lost volume would.
    let marker = setup.dir.join("running");
    fs::remove_file(&marker).expect("remove marker");
    fs::create_dir(&marker).expect("block marker");
    limit_file_size(&node, FULL_DISK);
    assert_reply(&mut client, "A first 30 -", "E A first unavailable journal");
    setup.wait_logged("cannot record the journal's failure");

    // The journal still fails, but the next start is now certain to pause grants.
    fs::remove_dir(&marker).expect("unblock marker");
    eventually("a grant", || {
        client.request("A second 30 -").starts_with("A ")
    });
    assert_eq!(fs::read(&marker).expect("read marker"), b"");
}
