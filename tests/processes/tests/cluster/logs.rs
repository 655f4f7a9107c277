//! The debug log must be usable in production: it explains a failover, does not grow with the
//! traffic, and reveals no secret.

use crate::Mode;
use fairlock_test_support::{RawClient, TempDir, field};
use std::time::Duration;

/// Part of every secret, so that the test can search the log for all of them.
const NEEDLE: &str = "needle";

/// The traffic, which lasts at least three seconds, or twelve heartbeat intervals.
const REQUEST_PAIRS: usize = 300;
const PAIR_INTERVAL: Duration = Duration::from_millis(10);

/// A margin for periodic summaries during the traffic. A line for each request would make 600.
const MAX_ADDED_LINES: usize = 30;

in_both_modes!(debug_log_is_informative_short_and_safe);

fn debug_log_is_informative_short_and_safe(mode: Mode) {
    let dir = TempDir::new("debug-log");
    let path = dir.write("secret", &format!("{NEEDLE}-secret"));
    let secret = format!("--cluster-secret-file={path}");
    let mut cluster = mode.start(3, &[&secret, "--log-level=debug"]);

    // Node 1 takes over.
    cluster.kill(0);
    cluster.until(1, |status| field(status, "role") == "active");
    cluster.until_synced(1);

    // A client sends a password, and a name with a newline and an escape character.
    let mut client = RawClient::connect(cluster.address(1));
    client.request(&format!("H 1 name=worker%0A%1B auth={NEEDLE}-password"));
    let identified = cluster.until_logged(1, "client identified");
    assert!(identified.contains("worker"), "{identified}");

    // The node does not log every heartbeat, request or attempt to reconnect to node 0.
    let before = cluster.log(1).lines().count();
    for _ in 0..REQUEST_PAIRS {
        let token = client.acquire("A key 60 -");
        client.request(&format!("R key {token}"));
        std::thread::sleep(PAIR_INTERVAL);
    }
    let log = cluster.log(1);
    let added: Vec<_> = log.lines().skip(before).collect();
    assert!(added.len() < MAX_ADDED_LINES, "{added:#?}");

    // The log shows the steps of the failover.
    let mode_events: &[&str] = match mode {
        Mode::Priority => &["persisting term", "replica is synced", "standby accepted"],
        Mode::Raft => &["epoch began", " openraft::"],
    };
    for event in [mode_events, &["peer status changed", "connection accepted"]].concat() {
        assert!(log.contains(event), "{event:?} is missing: {log}");
    }

    // Secrets and the client's control characters never reach the log.
    assert!(!log.contains(NEEDLE), "{log}");
    assert!(
        !log.contains(|c: char| c.is_control() && c != '\n'),
        "{log:?}"
    );
}
