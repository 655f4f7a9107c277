//! `fairlock bench`.

use crate::exit;
use crate::support::{Server, closed_pipe};
use fairlock_test_support::{Process, fairlock, outcome};
use rustix::process::Signal;
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, Ordering};

#[test]
fn bench_runs_all_workloads_and_cleans_up() {
    let server = Server::start();
    let outcome = server.run(&["bench", "--seconds", "0.2", "--count", "2000", "--json"]);
    assert_eq!(outcome.code, 0, "{outcome:?}");

    let report: Value = serde_json::from_str(&outcome.out).expect("JSON");
    let workloads = report["workloads"].as_array().expect("workloads");
    let names: Vec<&str> = workloads
        .iter()
        .filter_map(|row| row["name"].as_str())
        .collect();
    assert_eq!(
        names,
        [
            "single",
            "connections",
            "pipelined",
            "hot-key",
            "held",
            "queue",
            "expiry"
        ]
    );

    for workload in workloads {
        assert!(
            workload["pairs"].as_u64().is_some_and(|pairs| pairs > 0),
            "{workload}"
        );
        assert!(workload["noise"]["reliable"].is_boolean());
        // This workload measures no latency.
        if workload["name"] == "held" {
            continue;
        }

        let latency = |name: &str| workload["latency_us"][name].as_f64().expect("a latency");
        // The delay is measured from the grant's arrival, which can be late on a busy host.
        let may_be_zero = workload["name"] == "expiry";
        assert!(may_be_zero || latency("p50") > 0.0, "{workload}");
        assert!(
            latency("p50") <= latency("p99") && latency("p99") <= latency("max"),
            "{workload}"
        );
    }

    let named = |name: &str| {
        let found = workloads.iter().find(|row| row["name"] == name);
        found.expect("a workload")
    };
    // The workers of `hot-key` take turns, so their grants differ by at most one.
    let fairness = &named("hot-key")["fairness"];
    let grants = |name: &str| fairness[name].as_u64().expect("a number");
    assert_eq!(fairness["workers"], 16);
    assert!(
        grants("max_grants") - grants("min_grants") <= 1,
        "unfair distribution: {fairness}"
    );
    assert_eq!(named("expiry")["early_expiries"], 0);

    // These workloads are sized by `--count`.
    for name in ["held", "queue", "expiry"] {
        assert_eq!(named(name)["pairs"], 2000, "{name}");
    }

    // The benchmark leaves no lock behind.
    let list: Value = serde_json::from_str(&server.run(&["locks", "--json"]).out).expect("JSON");
    assert_eq!(list["count"], 0);
}

#[test]
fn bench_sends_client_id_unique_tags_and_pings() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a listener");
    let address = listener.local_addr().expect("an address").to_string();
    let arguments = ["bench", "--workload", "single", "--servers", &address];
    let _bench = Process::start(fairlock(arguments));
    let (socket, _) = listener.accept().expect("a connection");
    let mut lines = BufReader::new(&socket).lines();
    let mut receive = || lines.next().expect("a request").expect("a line");
    let send = |line: &str| writeln!(&socket, "{line}").expect("an open connection");

    let hello = receive();
    assert!(hello.contains(" id="), "{hello}");
    send("H 1 role=active node=a:1 active=a:1 peers=a:1 server=0.1.0");

    let mut tags = BTreeSet::new();
    for reply in ["A k 1", "R k ok", "A k 2", "R k ok"] {
        let request = receive();
        let (_, tag) = request.split_once('#').expect("a tag");
        // Most of a real client's random tags have 19 digits too.
        assert_eq!(tag.len(), 19, "{request}");
        let is_new = tags.insert(tag.to_owned());
        assert!(is_new, "{request}");
        send(&format!("{reply} #{tag}"));
    }

    // While the next acquire has no reply, a ping keeps the connection alive.
    assert!(receive().starts_with("A "));
    assert_eq!(receive(), "P");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn bench_measures_memory() {
    let server = Server::start();
    let outcome = server.run(&[
        "bench",
        "--workload",
        "held,queue",
        "--count",
        "4000",
        "--json",
    ]);
    assert_eq!(outcome.code, 0, "{outcome:?}");

    let report: Value = serde_json::from_str(&outcome.out).expect("JSON");
    let workloads = report["workloads"].as_array().expect("workloads");
    assert_eq!(workloads.len(), 2, "{report}");
    for workload in workloads {
        let bytes = workload["bytes_per_entry"].as_f64().expect("a number");
        // The wide range only tells a measurement from zero or from a wrong unit.
        assert!((20.0..1000.0).contains(&bytes), "{workload}");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn bench_warns_about_cpu_noise() {
    let server = Server::start();
    let busy = AtomicBool::new(true);
    let outcome = std::thread::scope(|scope| {
        scope.spawn(|| {
            while busy.load(Ordering::Relaxed) {
                std::hint::spin_loop();
            }
        });
        let outcome = server.run(&["bench", "--workload", "single", "--seconds", "1"]);
        busy.store(false, Ordering::Relaxed);
        outcome
    });

    assert_eq!(outcome.code, 0, "{outcome:?}");
    assert!(
        outcome
            .out
            .contains("results for `single` are unreliable: other processes used"),
        "{outcome:?}"
    );
}

#[test]
fn bench_runs_custom_workload() {
    let server = Server::start();
    let outcome = server.run(&[
        "bench",
        "--seconds",
        "0.2",
        "--connections",
        "20",
        "--depth",
        "50",
    ]);
    assert_eq!(outcome.code, 0, "{outcome:?}");

    let line = outcome.out.lines().nth(1).expect("one workload");
    let cells: Vec<&str> = line.split_whitespace().collect();
    assert_eq!(cells[..3], ["custom", "20", "50"], "{outcome:?}");
    assert_eq!(outcome.err, "", "progress bar drawn without a terminal");
}

#[test]
fn bench_keeps_fixed_rate() {
    let server = Server::start();
    let outcome = server.run(&["bench", "--rate=200", "--seconds=1", "--json"]);
    let report: Value = serde_json::from_str(&outcome.out).expect("JSON");
    let rate = report["workloads"][0]["pairs_per_second"].as_f64();
    // Starts are random, and a busy host delays some, so the rate is only roughly 200.
    assert!((100.0..280.0).contains(&rate.expect("a rate")), "{report}");
}

#[test]
fn bench_reports_unsustained_rate() {
    let server = Server::start();
    let outcome = server.run(&["bench", "--rate=1000000000", "--seconds=1"]);
    assert_eq!(outcome.code, 0, "{outcome:?}");
    assert!(outcome.out.contains("rate not sustained"), "{outcome:?}");

    // Every start was planned for the first instant, so the latency is the time since then.
    let row = outcome.out.lines().nth(1).expect("one workload");
    let max_column = 8;
    let max = row.split_whitespace().nth(max_column).expect("the maximum");
    let max_micros: f64 = max.parse().expect("microseconds");
    assert!(max_micros > 900_000.0, "not most of the second: {row}");
}

#[test]
fn interrupted_bench_prints_results() {
    let server = Server::start();
    let bench = Process::start(server.fairlock([
        "bench",
        "--seconds",
        "1000",
        "--key-bytes",
        "45",
        "--json",
    ]));
    fairlock_test_support::eventually("the benchmark holds a 45-byte key", || {
        let list: Value =
            serde_json::from_str(&server.run(&["locks", "--json"]).out).expect("JSON");
        list["locks"][0]["key"].as_str().map(str::len) == Some(45)
    });

    bench.signal(Signal::INT);
    let outcome = bench.wait();
    assert_eq!(outcome.code, exit::because_of(Signal::INT), "{outcome:?}");

    let report: Value = serde_json::from_str(&outcome.out).expect("JSON");
    assert_eq!(report["interrupted"], true);
    assert_eq!(report["workloads"].as_array().map(Vec::len), Some(1));
}

#[test]
fn bench_releases_its_locks_after_a_hangup() {
    let server = Server::start();
    let bench = Process::start(server.fairlock(["bench", "--workload=held", "--count=100000"]));
    let holds_locks = || server.run(&["locks"]).out.contains("bench:");
    fairlock_test_support::eventually("the benchmark holds a lock", holds_locks);

    bench.signal(Signal::HUP);
    bench.wait();
    assert!(!holds_locks());
}

#[test]
fn refused_bench_releases_its_locks() {
    for options in [
        "--workload=held",
        "--workload=queue",
        "--workload=expiry",
        "--connections=4 --depth=2000 --seconds=30",
    ] {
        // Each workload needs more memory than this, so the server refuses it midway.
        let server = Server::start_with(&["--max-memory=1MiB"], &[]);
        let mut command = server.fairlock(["bench", "--count=10000"]);
        command.args(options.split(' '));

        let outcome = outcome(command);
        assert_eq!(outcome.code, exit::REFUSED, "{options}: {outcome:?}");
        // `expiry` leaves its short leases to expire.
        fairlock_test_support::eventually(options, || {
            !server.run(&["locks"]).out.contains("bench:")
        });
    }
}

#[test]
fn failed_bench_prints_earlier_results() {
    // The `held` workload needs a lease of 10 minutes, so the server refuses it.
    let server = Server::start_with(&["--max-lease=5m"], &[]);
    let outcome = server.run(&[
        "bench",
        "--seconds=0.1",
        "--workload=single",
        "--workload=held",
    ]);
    assert_eq!(outcome.code, exit::REFUSED, "{outcome:?}");
    assert!(outcome.out.contains("single"), "{outcome:?}");
}

#[test]
fn broken_pipe_does_not_hide_a_failed_bench() {
    let server = Server::start_with(&["--max-lease=5m"], &[]);
    let mut command = server.fairlock(["bench", "--seconds=0.1"]);
    command.args(["--workload=single", "--workload=held"]);
    command.stdout(closed_pipe());
    let outcome = outcome(command);
    assert_eq!(outcome.code, exit::REFUSED, "{outcome:?}");
}

#[test]
fn bench_times_out_on_paused_server() {
    let server = Server::start();
    server.signal(Signal::STOP);
    let outcome = server.run(&["bench", "--seconds", "0.2"]);
    server.signal(Signal::CONT);
    assert_eq!(outcome.code, exit::UNREACHABLE, "{outcome:?}");
}
