//! The debug log.

use crate::Mode;
use fairlock_test_support::{RawClient, TempDir, field};
use std::time::Duration;

in_both_modes!(debug_log_explains_a_failover);

fn debug_log_explains_a_failover(mode: Mode) {
    let dir = TempDir::new("debug-log");
    let path = dir.join("secret");
    std::fs::write(&path, "needle-secret").expect("write secret");
    let secret = format!("--cluster-secret-file={}", path.display());
    let mut cluster = mode.start(3, &[&secret, "--log-level=debug"]);

    cluster.kill(0);
    cluster.until(1, |status| field(status, "role") == "active");
    cluster.until_synced(1);

    let mut client = RawClient::connect(cluster.address(1));
    client.request("H 1 name=worker%0A%1B auth=needle-password");
    let identified = cluster.until_logged(1, "client identified");
    assert!(identified.contains("worker"));

    // Heartbeats, requests and the dials of the failed node add no line each. A line for every
    // request would make 600, and the limit leaves room only for periodic summaries.
    let before = cluster.log(1).lines().count();
    for _ in 0..300 {
        let token = client.acquire("A key 60 -");
        client.request(&format!("R key {token}"));
        std::thread::sleep(Duration::from_millis(10));
    }

    let log = cluster.log(1);
    let added: Vec<_> = log.lines().skip(before).collect();
    assert!(added.len() < 30, "{added:#?}");

    let mode_events: &[&str] = match mode {
        Mode::Priority => &["persisting term", "replica is synced", "standby accepted"],
        Mode::Raft => &["epoch began", " openraft::"],
    };
    for event in [mode_events, &["peer status changed", "connection accepted"]].concat() {
        assert!(log.contains(event), "{event:?} is missing: {log}");
    }

    // Secrets and the client's control characters never reach the log.
    assert!(!log.contains("needle"), "{log}");
    assert!(
        !log.contains(|c: char| c.is_control() && c != '\n'),
        "{log:?}"
    );
}
