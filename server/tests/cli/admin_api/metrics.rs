//! The counters in `/metrics` and `/status.json`.

use super::{AdminServer, Scrape, hold};
use fairlock_test_support::{RawClient, eventually};
use serde_json::json;

/// The wait of the acquire that times out, in seconds.
const SHORT_WAIT: f64 = 0.05;
/// The lease of the lock that expires, in seconds.
const SHORT_LEASE: f64 = 0.05;
/// A generous bound on the seconds from a release to the next grant. It catches only a wrong unit
/// or starting point.
const MAX_RELEASE_TO_GRANT: f64 = 10.0;

#[test]
fn counters_match_requests() {
    let server = AdminServer::single();
    let before = server.scrape();
    let mut one = server.client();
    let mut two = server.client();

    send_requests(&server, &mut one, &mut two);

    let after = server.scrape();
    after.assert_monotonic(&before);
    // The restart alert requires a constant start time.
    let started = "process_start_time_seconds";
    assert_eq!(after.value(started), before.value(started));

    assert_request_counters(&after);
    assert_lock_and_node_metrics(&after);
    assert_status_totals(&server);
}

/// Causes three grants: `k` is released once and then stays held, and `short` expires.
fn send_requests(server: &AdminServer, one: &mut RawClient, two: &mut RawClient) {
    let hello = one.request("H 1 id=00000000000000000000000000000001 name=worker");
    assert!(hello.starts_with("H 1 "));

    // One acquire is granted, one finds the key held, one times out, and one waits for the release.
    let token = hold(one, b"k");
    assert_eq!(two.request("A k 30 -"), "T k");
    assert_eq!(two.request(&format!("A k 30 {SHORT_WAIT}")), "T k");
    two.send_line("A k 30 60");
    eventually("the request is queued", || {
        server.json("/status.json")["waiting"] == 1
    });
    assert_eq!(one.request(&format!("R k {token}")), "R k ok");
    let next = two.read_line();
    let next = next.strip_prefix("A k ").expect("grant").to_owned();

    // The first token is now stale.
    assert_eq!(one.request(&format!("R k {token}")), "R k stale");
    assert_eq!(two.request(&format!("K k {next} 60")), "K k ok");
    assert_eq!(two.request(&format!("K k {token} 60")), "K k stale");

    // One each of cancel, inspect, waiters, list, ping and status. No request has the tag 77. The
    // limit of 5 rows is ample: `k` is the only key, and it has no waiters.
    assert_eq!(one.request("C k #77"), "C k none #77");
    assert!(one.request("I k").starts_with("I k held"));
    assert!(one.request("W k 5").starts_with("W k 0"));
    one.send_line("L - 5");
    assert!(one.read_line().starts_with("l "));
    assert!(one.read_line().starts_with("L "));
    assert_eq!(one.request("P"), "P");
    assert!(one.request("S").starts_with("S "));

    // An unknown opcode, and a lease above `max_lease`.
    assert!(one.request("X").starts_with("E ? - syntax"));
    assert!(one.request("A k 999999999 -").starts_with("E A k lease"));

    // One lock is left to expire.
    let short = one.request(&format!("A short {SHORT_LEASE} -"));
    assert!(short.starts_with("A short "));
    eventually("the lease expires", || {
        server.json("/status.json")["totals"]["expired"] == 1
    });
}

/// Checks that each request of [`send_requests`] is counted under its operation and result.
fn assert_request_counters(scrape: &Scrape) {
    for (operation, result, count) in [
        ("acquire", "ok", 3.0),
        ("acquire", "timeout", 1.0),
        ("acquire", "held", 1.0),
        ("acquire", "error", 1.0),
        ("release", "ok", 1.0),
        ("release", "stale", 1.0),
        ("renew", "ok", 1.0),
        ("renew", "stale", 1.0),
        ("cancel", "not_found", 1.0),
        ("inspect", "ok", 1.0),
        ("waiters", "ok", 1.0),
        ("list", "ok", 1.0),
        ("hello", "ok", 1.0),
        ("ping", "ok", 1.0),
        ("status", "ok", 1.0),
        ("unknown", "error", 1.0),
    ] {
        let series =
            format!("fairlock_requests_total{{operation=\"{operation}\",result=\"{result}\"}}");
        assert_eq!(scrape.value(&series), count, "{series}");
    }

    for (series, count) in [
        ("fairlock_failed_waits_total{reason=\"timeout\"}", 1.0),
        ("fairlock_failed_waits_total{reason=\"cancelled\"}", 0.0),
        ("fairlock_request_errors_total{code=\"syntax\"}", 1.0),
        ("fairlock_request_errors_total{code=\"lease\"}", 1.0),
        ("fairlock_request_errors_total{code=\"busy\"}", 0.0),
        ("fairlock_limits_reached_total{limit=\"max_memory\"}", 0.0),
    ] {
        assert_eq!(scrape.value(series), count, "{series}");
    }
}

fn assert_lock_and_node_metrics(scrape: &Scrape) {
    for (series, value) in [
        // `k` was granted twice, the second time to a waiter, and `short` once.
        ("fairlock_grants_total", 3.0),
        ("fairlock_waiter_grants_total", 1.0),
        ("fairlock_releases_total", 1.0),
        ("fairlock_leases_expired_total", 1.0),
        ("fairlock_keys_held", 1.0),
        ("fairlock_requests_waiting", 0.0),
        // The two clients. Connections to the admin port do not count.
        ("fairlock_connections_open", 2.0),
        // Every grant records a wait, even an immediate one.
        ("fairlock_wait_seconds_count", 3.0),
        // Two holds have ended: one by its release, and one by expiry.
        ("fairlock_hold_seconds_count", 2.0),
        ("fairlock_release_to_grant_seconds_count", 1.0),
        ("fairlock_role{role=\"active\"}", 1.0),
        ("fairlock_role{role=\"standby\"}", 0.0),
        ("fairlock_ready", 1.0),
        // An ephemeral server has no journal.
        ("fairlock_journal_healthy", 0.0),
        ("fairlock_journal_errors_total", 0.0),
    ] {
        assert_eq!(scrape.value(series), value, "{series}");
    }

    // The expired lock was held for its full lease.
    assert!(scrape.value("fairlock_hold_seconds_sum") >= SHORT_LEASE);
    assert!(scrape.value("fairlock_release_to_grant_seconds_sum") < MAX_RELEASE_TO_GRANT);

    for series in [
        "process_resident_memory_bytes",
        "process_open_fds",
        "process_max_fds",
        "process_start_time_seconds",
    ] {
        assert!(scrape.value(series) > 0.0, "{series}");
    }
}

/// Checks that `/status.json` has the same counts as the metrics.
fn assert_status_totals(server: &AdminServer) {
    let status = server.json("/status.json");
    assert_eq!(status["node"], server.address.as_str());
    assert_eq!(status["active"], server.address.as_str());
    assert_eq!(status["held"], 1);
    assert_eq!(status["waiting"], 0);
    assert_eq!(status["connections"], 2);
    assert_eq!(
        status["totals"]["requests"]["acquire"],
        json!({"ok": 3, "timeout": 1, "held": 1, "error": 1})
    );
    assert_eq!(
        status["totals"]["failed_waits"],
        json!({"timeout": 1, "cancelled": 0, "disconnected": 0})
    );
    assert_eq!(status["nodes"], json!([]), "no peers");
    assert_eq!(status["histograms"]["wait"]["count"], 3);

    // Two requests have waited for `k`: one was granted, and one timed out.
    eventually("the ended waits are listed", || {
        let row = &server.json("/status.json")["contended_keys"][0];
        let is_counted = row["key"] == "k" && row["grants"] == 1 && row["failed_waits"] == 1;
        let waited = row["waited"].as_f64();
        is_counted && waited.is_some_and(|seconds| seconds >= SHORT_WAIT)
    });
}

/// A client that does not ask for OpenMetrics gets the classic Prometheus text format.
#[test]
fn classic_format_has_the_same_series_as_openmetrics() {
    let server = AdminServer::single();
    // Request counters appear only after the first request.
    hold(&mut server.client(), b"k");

    let classic = server.get("/metrics");
    assert_eq!(
        classic.header("content-type"),
        Some("text/plain; version=0.0.4; charset=utf-8")
    );
    let openmetrics = server.scrape();

    // Each family has the same type in both formats, and has no other metadata than its help.
    let mut families = 0;
    let mut samples = Vec::new();
    for line in classic.text().lines() {
        let words: Vec<&str> = line.splitn(4, ' ').collect();
        match words[..] {
            ["#", "TYPE", name, kind] => {
                // Only the classic format includes `_total` in the name of a counter's family.
                let family = match kind {
                    "counter" => name.strip_suffix("_total").expect(line),
                    _ => name,
                };
                assert_eq!(openmetrics.families[family].kind, kind, "{line}");
                families += 1;
            }
            ["#", "HELP", name, _] => {
                let type_line = format!("# TYPE {name} ");
                assert!(classic.text().contains(&type_line), "{line}");
            }
            ["#", ..] => panic!("{line}"),
            _ => {
                let (series, _) = line.rsplit_once(' ').expect("a value");
                samples.push(series);
            }
        }
    }

    // Both formats have the same families and series.
    assert_eq!(families, openmetrics.families.len());
    samples.sort_unstable();
    assert_eq!(samples, openmetrics.samples.keys().collect::<Vec<_>>());
}
