//! `fairlock bench`.

use crate::exit;
use crate::support::{Server, closed_pipe};
use fairlock_test_support::{Outcome, Process, RawClient, TIMEOUT, eventually, fairlock, outcome};
use rustix::process::Signal;
use serde_json::Value;
use std::collections::BTreeSet;
use std::net::TcpListener;
use std::ops::Range;

/// Makes the server refuse the `held` workload, which needs a lease of 10 minutes.
const MAX_LEASE_BELOW_HELD: &str = "--max-lease=5m";

/// Parses the standard output of a command that was run with `--json`.
#[track_caller]
fn json(outcome: &Outcome) -> Value {
    serde_json::from_str(&outcome.out).unwrap_or_else(|error| panic!("{error}: {outcome:?}"))
}

fn has_bench_locks(server: &Server) -> bool {
    server.run(&["locks"]).out.contains("bench:")
}

/// Asserts that a workload's latency percentiles are in order and, where certain, above zero.
fn assert_plausible_latency(workload: &Value) {
    let latency = |name: &str| workload["latency_us"][name].as_f64().expect("a latency");
    assert!(latency("p50") <= latency("p99"), "{workload}");
    assert!(latency("p99") <= latency("max"), "{workload}");

    // The delay of an expiry is measured from the grant's arrival, which can be late on a busy
    // host. It may therefore be zero.
    if workload["name"] != "expiry" {
        assert!(latency("p50") > 0.0, "{workload}");
    }
}

#[test]
fn bench_runs_all_workloads_and_cleans_up() {
    /// Well below the defaults, to keep the test short.
    const COUNT: u32 = 2000;
    /// The default number of connections in `hot-key`.
    const HOT_KEY_WORKERS: u32 = 16;

    let server = Server::start();
    let count = COUNT.to_string();
    let outcome = server.run(&["bench", "--seconds", "0.2", "--count", &count, "--json"]);
    assert_eq!(outcome.code, 0, "{outcome:?}");

    let report = json(&outcome);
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
        // Only `held` measures no latency.
        if workload["name"] != "held" {
            assert_plausible_latency(workload);
        }
    }

    let named = |name: &str| {
        let found = workloads.iter().find(|row| row["name"] == name);
        found.expect("a workload")
    };

    // The workers of `hot-key` take turns, so their grants differ by at most one.
    let fairness = &named("hot-key")["fairness"];
    let grants = |name: &str| fairness[name].as_u64().expect("a number");
    assert_eq!(fairness["workers"], HOT_KEY_WORKERS);
    assert!(
        grants("max_grants") - grants("min_grants") <= 1,
        "unfair distribution: {fairness}"
    );

    // No lease expires before its time.
    assert_eq!(named("expiry")["early_expiries"], 0);

    // These workloads are sized by `--count`.
    for name in ["held", "queue", "expiry"] {
        assert_eq!(named(name)["pairs"], COUNT, "{name}");
    }

    // The benchmark leaves no lock behind.
    let list = json(&server.run(&["locks", "--json"]));
    assert_eq!(list["count"], 0);
}

/// The benchmark must load the server as a real client does. The test plays the server.
#[test]
fn bench_sends_client_id_unique_tags_and_pings() {
    /// The length of most of a real client's random tags.
    const TAG_DIGITS: usize = 19;

    let listener = TcpListener::bind("127.0.0.1:0").expect("a listener");
    let address = listener.local_addr().expect("an address").to_string();
    let arguments = ["bench", "--workload", "single", "--servers", &address];
    let _bench = Process::start(fairlock(arguments));
    let (socket, _) = listener.accept().expect("a connection");
    socket.set_read_timeout(Some(TIMEOUT)).expect("set timeout");
    let mut connection = RawClient::over(socket);

    let hello = connection.read_line();
    assert!(hello.contains(" id="), "{hello}");
    connection.send_line("H 1 role=active node=a:1 active=a:1 peers=a:1 server=0.1.0");

    // Answer two pairs of an acquire and a release.
    let mut tags = BTreeSet::new();
    for reply in ["A k 1", "R k ok", "A k 2", "R k ok"] {
        let request = connection.read_line();
        let (_, tag) = request.split_once('#').expect("a tag");
        assert_eq!(tag.len(), TAG_DIGITS, "{request}");
        let is_new = tags.insert(tag.to_owned());
        assert!(is_new, "{request}");
        connection.send_line(&format!("{reply} #{tag}"));
    }

    // While the next acquire has no reply, a ping keeps the connection alive.
    assert!(connection.read_line().starts_with("A "));
    assert_eq!(connection.read_line(), "P");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn bench_measures_memory() {
    /// The wide range only tells a measurement from zero or from a wrong unit.
    const PLAUSIBLE_BYTES: Range<f64> = 20.0..1000.0;
    /// An empirical size. The growth of the server's memory is divided by this number of entries,
    /// so there must be enough of them to outweigh unrelated allocations.
    const COUNT: &str = "4000";

    let server = Server::start();
    let outcome = server.run(&[
        "bench",
        "--workload",
        "held,queue",
        "--count",
        COUNT,
        "--json",
    ]);
    assert_eq!(outcome.code, 0, "{outcome:?}");

    let report = json(&outcome);
    let workloads = report["workloads"].as_array().expect("workloads");
    assert_eq!(workloads.len(), 2, "{report}");
    for workload in workloads {
        let bytes = workload["bytes_per_entry"].as_f64().expect("a number");
        assert!(PLAUSIBLE_BYTES.contains(&bytes), "{workload}");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn bench_warns_about_cpu_noise() {
    let server = Server::start();

    // This thread keeps one CPU busy for as long as the benchmark runs. The warning appears if
    // other processes use more than 15% of a core.
    let outcome = std::thread::scope(|scope| {
        let bench =
            scope.spawn(|| server.run(&["bench", "--workload", "single", "--seconds", "1"]));
        while !bench.is_finished() {
            std::hint::spin_loop();
        }
        bench.join().expect("the benchmark ends")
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

    // The row after the header starts with the name, the connections and the depth.
    let line = outcome.out.lines().nth(1).expect("one workload");
    let cells: Vec<&str> = line.split_whitespace().collect();
    assert_eq!(cells[..3], ["custom", "20", "50"], "{outcome:?}");
    assert_eq!(outcome.err, "", "progress bar drawn without a terminal");
}

#[test]
fn bench_keeps_fixed_rate() {
    const RATE: f64 = 200.0;
    /// An empirical margin. Starts are random, and a busy host delays some.
    const ACCEPTED: Range<f64> = 0.5 * RATE..1.4 * RATE;

    let server = Server::start();
    let outcome = server.run(&["bench", &format!("--rate={RATE}"), "--seconds=1", "--json"]);

    let report = json(&outcome);
    let rate = report["workloads"][0]["pairs_per_second"].as_f64();
    assert!(ACCEPTED.contains(&rate.expect("a rate")), "{report}");
}

#[test]
fn bench_reports_unsustained_rate() {
    /// The index of `MAX` among the table's columns.
    const MAX_COLUMN: usize = 8;
    /// Most of the second for which the benchmark runs.
    const MIN_MICROS: f64 = 900_000.0;

    // No server can sustain a billion pairs per second.
    let server = Server::start();
    let outcome = server.run(&["bench", "--rate=1000000000", "--seconds=1"]);
    assert_eq!(outcome.code, 0, "{outcome:?}");
    assert!(outcome.out.contains("rate not sustained"), "{outcome:?}");

    // Every start was planned for the first instant, so the latency is the time since then.
    let row = outcome.out.lines().nth(1).expect("one workload");
    let max = row.split_whitespace().nth(MAX_COLUMN).expect("the maximum");
    let max_micros: f64 = max.parse().expect("microseconds");
    assert!(max_micros > MIN_MICROS, "{row}");
}

#[test]
fn interrupted_bench_prints_results() {
    /// Differs from the default, to check `--key-bytes` too.
    const KEY_BYTES: usize = 45;

    // The first workload would outlast the test.
    let server = Server::start();
    let mut command = server.fairlock(["bench", "--seconds", "1000", "--json"]);
    command.args(["--key-bytes", &KEY_BYTES.to_string()]);
    let bench = Process::start(command);
    eventually("the benchmark holds a key of that length", || {
        let list = json(&server.run(&["locks", "--json"]));
        list["locks"][0]["key"].as_str().map(str::len) == Some(KEY_BYTES)
    });

    bench.signal(Signal::INT);
    let outcome = bench.wait();
    assert_eq!(outcome.code, exit::because_of(Signal::INT), "{outcome:?}");

    let report = json(&outcome);
    assert_eq!(report["interrupted"], true);
    assert_eq!(report["workloads"].as_array().map(Vec::len), Some(1));
}

#[test]
fn bench_releases_its_locks_after_a_hangup() {
    let server = Server::start();
    // The count is high, so that the signal arrives while the workload is running.
    let bench = Process::start(server.fairlock(["bench", "--workload=held", "--count=100000"]));
    eventually("the benchmark holds a lock", || has_bench_locks(&server));

    bench.signal(Signal::HUP);
    bench.wait();
    assert!(!has_bench_locks(&server));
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

        // `expiry` leaves its leases of 3 s to expire. All other leases last at least 30 s, which
        // exceeds the `TIMEOUT` of this wait, so those locks must have been released.
        eventually(options, || !has_bench_locks(&server));
    }
}

#[test]
fn failed_bench_prints_earlier_results() {
    let server = Server::start_with(&[MAX_LEASE_BELOW_HELD], &[]);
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
    let server = Server::start_with(&[MAX_LEASE_BELOW_HELD], &[]);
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
