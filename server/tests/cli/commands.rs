//! The output and exit codes of the client commands.

use crate::exit;
use crate::support::{Server, closed_pipe};
use fairlock::__internal::protocol::limits::VALUE_BYTES;
use fairlock_test_support::{Process, TempDir, eventually, fairlock, outcome};
use nix::pty::{Winsize, openpty};
use rustix::process::Signal;
use serde_json::Value;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::os::unix::ffi::OsStrExt;

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error} in {text}"))
}

#[test]
fn acquire_and_run_publish_a_value() {
    let server = Server::start();
    assert_eq!(server.run(&["acquire", "--value", "job 7", "k"]).code, 0);
    let state = json(&server.run(&["inspect", "--json", "k"]).out);
    assert_eq!(state["value"], "job 7");

    let binary = env!("CARGO_BIN_EXE_fairlock");
    let listed = server.run(&["run", "--value=note", "l", "--", binary, "locks"]);
    assert!(listed.out.ends_with("  note\n"), "{listed:?}");

    let long = "v".repeat(VALUE_BYTES + 1);
    assert_eq!(
        server.run(&["acquire", "--value", &long, "m"]).code,
        exit::USAGE
    );
}

#[test]
fn locks_fits_a_terminal_but_not_a_pipe() {
    let server = Server::start();
    let key = "prod:tenant:5b1e7c52-9d0a-4f6e-8c3b-2a7d94e1f0c6:inventory:sku-1138";
    let name = "checkout-api-7d9f8b6c5d-x2k4q:1";
    let value = "celery task 5b1e";
    let token = server.run(&["acquire", "--name", name, "--value", value, key]);

    let piped = server.run(&["locks"]).out;
    for field in [key, name, token.out.trim(), value] {
        assert!(piped.lines().any(|line| line.contains(field)), "{piped}");
    }

    for (columns, fields) in [(80, &[key][..]), (120, &[key, name, value])] {
        let size = Winsize {
            ws_col: columns,
            ws_row: 24,
            ws_xpixel: 0,
            ws_ypixel: 0,
        };
        let terminal = openpty(&size, None).expect("a terminal");
        let mut command = fairlock(["--servers", &server.address, "locks"]);
        command.stdout(terminal.slave.try_clone().expect("a descriptor"));
        assert!(command.status().expect("run").success());

        // Read up to the lock's row, because the terminal stays open.
        let mut screen = String::new();
        for line in BufReader::new(File::from(terminal.master)).lines() {
            let line = line.expect("a line");
            assert!(line.chars().count() <= columns.into(), "{line}");
            screen += &line;
            if line.contains("exclusive") {
                break;
            }
        }

        assert!(
            fields.iter().all(|field| screen.contains(field)),
            "{screen}"
        );
    }
}

#[test]
fn acquire_renew_release() {
    let server = Server::start();
    let token = server.acquire("order:42");
    // A double cannot hold every integer of this size, so JSON must carry tokens as strings.
    assert!(
        token.parse::<u64>().is_ok_and(|token| token > 1 << 53),
        "{token}"
    );
    assert_eq!(server.state("order:42"), (true, 0));

    let renewed = server.run(&["renew", "--lease", "100", "order:42", &token]);
    assert_eq!(
        (renewed.code, renewed.out.as_str(), renewed.err.as_str()),
        (0, "", "")
    );
    let state = json(&server.run(&["inspect", "--json", "order:42"]).out);
    assert!(
        state["remaining"]
            .as_f64()
            .is_some_and(|remaining| remaining > 90.0),
        "{state}"
    );
    assert_eq!(state["token"], Value::String(token.clone()));

    let released = server.run(&["release", "order:42", &token]);
    assert_eq!(
        (released.code, released.out.as_str(), released.err.as_str()),
        (0, "", "")
    );
    assert_eq!(server.state("order:42"), (false, 0));

    for command in ["release", "renew"] {
        let stale = server.run(&[command, "order:42", &token]);
        assert_eq!(stale.code, exit::LOST, "{stale:?}");
        assert!(
            stale.err.contains(&token) && stale.err.contains("order:42"),
            "{stale:?}"
        );
    }
}

#[test]
fn acquire_fails_on_held_lock() {
    let server = Server::start();
    server.acquire("k");
    for args in [
        &["acquire", "--no-wait", "k"][..],
        &["acquire", "--wait", "0.5", "k"],
    ] {
        let outcome = server.run(args);
        assert_eq!(
            (outcome.code, outcome.out.as_str()),
            (exit::NOT_ACQUIRED, ""),
            "{args:?}: {outcome:?}"
        );
        assert_eq!(outcome.err.lines().count(), 1, "{args:?}: {outcome:?}");
    }
    assert_eq!(server.state("k"), (true, 0));
}

#[test]
fn waiter_acquires_after_release() {
    let server = Server::start();
    let first = server.acquire("k");
    let waiting = Process::start(server.fairlock(["acquire", "k"]));
    eventually("the request is queued", || server.state("k") == (true, 1));

    assert_eq!(server.run(&["release", "k", &first]).code, 0);
    let outcome = waiting.wait();
    assert_eq!(outcome.code, 0, "{outcome:?}");
    let first: u64 = first.parse().expect("a token");
    let second: u64 = outcome.out.trim_end().parse().expect("a token");
    assert!(second > first);
}

#[test]
fn signal_cancels_acquire() {
    let server = Server::start();
    server.acquire("k");
    for (signal, code) in [
        (Signal::INT, exit::killed_by(Signal::INT)),
        (Signal::TERM, exit::killed_by(Signal::TERM)),
        (Signal::HUP, exit::because_of(Signal::HUP)),
    ] {
        let waiting = Process::start(server.fairlock(["acquire", "k"]));
        eventually("the request is queued", || server.state("k") == (true, 1));
        waiting.signal(signal);
        assert_eq!(waiting.wait().code, code);
        assert_eq!(server.state("k"), (true, 0));
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
fn acquire_releases_on_output_error() {
    let server = Server::start();
    let full = std::fs::OpenOptions::new()
        .write(true)
        .open("/dev/full")
        .expect("open /dev/full");
    let mut command = server.fairlock(["acquire", "--min-hold=1h", "k"]);
    command.stdout(full);
    let outcome = outcome(command);
    assert_eq!(outcome.code, exit::FAILED, "{outcome:?}");
    assert_eq!(server.state("k"), (false, 0));
}

#[test]
fn inspect_prints_text_and_json() {
    let server = Server::start();
    assert_eq!(server.run(&["inspect", "k"]).out, "k is free\n");
    assert_eq!(
        json(&server.run(&["inspect", "--json", "k"]).out),
        serde_json::json!({"held": false, "key": "k", "waiters": 0})
    );

    let token = server.acquire("k");
    let text = server.run(&["inspect", "k"]).out;
    assert!(
        text.starts_with("k is held\n") && text.contains(&token),
        "{text}"
    );

    let state = json(&server.run(&["inspect", "--json", "k"]).out);
    for field in [
        "held",
        "state",
        "key",
        "token",
        "remaining",
        "waiters",
        "name",
        "address",
    ] {
        assert!(!state[field].is_null(), "{field} is missing: {state}");
    }
}

#[test]
fn holder_that_has_exited_is_shown_as_disconnected() {
    let server = Server::start();
    server.acquire("k");
    eventually("the server has seen the close", || {
        json(&server.run(&["inspect", "--json", "k"]).out)["state"] == "disconnected"
    });

    let text = server.run(&["inspect", "k"]).out;
    assert!(text.contains("disconnected\nexpires  in "), "{text}");
    assert!(server.run(&["locks"]).out.contains(" disconnected "));

    let error = server.run(&["acquire", "-n", "k"]).err;
    assert!(
        error.contains("(disconnected; its lease ends in "),
        "{error}"
    );
}

#[test]
fn released_lock_with_min_hold_is_not_shown_as_live() {
    let server = Server::start();
    let run = server.run(&["run", "--min-hold", "1h", "k", "--", "true"]);
    assert_eq!(run.code, 0);

    let state = json(&server.run(&["inspect", "--json", "k"]).out);
    assert_eq!(state["held"], true);
    assert_eq!(state["state"], "released");

    let text = server.run(&["inspect", "k"]).out;
    assert!(
        text.contains("released; min_hold keeps the key for 59m"),
        "{text}"
    );
    assert!(server.run(&["locks"]).out.contains(" released "));
}

#[test]
fn waiters_are_listed_in_order() {
    let server = Server::start();
    assert_eq!(server.run(&["waiters", "k"]).out, "no waiters for k\n");

    server.acquire("k");
    let mut waiting = Vec::new();
    for count in 1..=3 {
        waiting.push(Process::start(server.fairlock(["acquire", "k"])));
        eventually("the request is queued", || {
            server.state("k") == (true, count)
        });
    }

    let queue = json(&server.run(&["waiters", "--json", "k"]).out);
    assert_eq!(queue["count"], 3);
    assert_eq!(queue["key"], "k");
    for (position, process) in (1..).zip(&waiting) {
        let row = &queue["waiters"][position - 1];
        let id = format!(":{}", process.pid().as_raw_nonzero());
        assert_eq!(row["position"], position);
        assert!(
            row["name"].as_str().is_some_and(|name| name.ends_with(&id)),
            "{row}"
        );
    }

    let table = server.run(&["waiters", "k"]).out;
    assert_eq!(
        table.lines().count(),
        1 + 3,
        "a header and the rows: {table}"
    );
}

#[test]
fn locks_escapes_binary_keys() {
    let server = Server::start();
    let empty = server.run(&["locks", "--json"]).out;
    let empty: String = empty.split_whitespace().collect();
    assert_eq!(empty, r#"{"locks":[],"count":0}"#);

    for key in [
        &b"a/plain"[..],
        b"a/with blank",
        b"a/\x1b[31m\n",
        b"a/\xff",
        "b/caf\u{e9}".as_bytes(),
    ] {
        let mut command = server.fairlock(["acquire"]);
        command.arg(OsStr::from_bytes(key));
        assert_eq!(outcome(command).code, 0);
    }

    let list = json(&server.run(&["locks", "--json"]).out);
    assert_eq!(list["count"], 5);
    let rows = list["locks"].as_array().expect("rows");
    let has = |field: &str, value: &str| rows.iter().any(|row| row[field] == value);
    assert!(has("key", "a/with blank"));
    assert!(has("key", "a/\u{1b}[31m\n"));
    assert!(has("key", "b/caf\u{e9}"));
    assert!(has("key_hex", "612fff"));
    assert!(rows.iter().all(|row| row["token"].is_string()));

    let table = server.run(&["locks", "--prefix", "a/"]).out;
    assert_eq!(
        table.lines().count(),
        1 + 4,
        "a header and the rows: {table}"
    );
    for shown in ["a/plain", "'a/with blank'", "a/%1B[31m%0A", "a/%FF"] {
        assert!(
            table.lines().any(|line| line.starts_with(shown)),
            "{shown}: {table}"
        );
    }
    assert!(!table.contains('\u{1b}'));

    assert_eq!(
        json(&server.run(&["locks", "--json", "--prefix", "-"]).out)["count"],
        0
    );
}

#[test]
fn suggests_decoded_key() {
    let server = Server::start();
    server.acquire("key with spaces");
    server.acquire("line\nend");
    server.acquire("100%");

    for (arguments, code, suggestion) in [
        (
            &["inspect", "key%20with%20spaces"][..],
            0,
            "'key with spaces'",
        ),
        (&["waiters", "key%20with%20spaces"], 0, "'key with spaces'"),
        (
            &["release", "key%20with%20spaces", "1"],
            exit::LOST,
            "'key with spaces'",
        ),
        (&["inspect", "line%0Aend"], 0, "$'line\\012end'"),
        (&["inspect", "100%25"], 0, "100%"),
    ] {
        let output = server.run(arguments);
        assert_eq!(output.code, code, "{output:?}");
        let warnings = format!("looks percent-encoded; did you mean {suggestion}?\n");
        assert!(output.err.contains(&warnings), "{output:?}");
    }

    for silent in ["key%20without", "100%", "key with spaces"] {
        assert_eq!(server.run(&["inspect", silent]).err, "", "{silent}");
    }

    let held = server.run(&["inspect", "key with spaces"]).out;
    assert!(held.starts_with("'key with spaces' is held\n"), "{held}");
}

#[test]
fn locks_paginates() {
    // Several pages of locks.
    const COUNT: usize = 2500;

    let server = Server::start();
    let client = fairlock::Client::new(server.address.as_str()).expect("an address");
    let (sender, granted) = std::sync::mpsc::channel();
    for number in 0..COUNT {
        let sender = sender.clone();
        client.acquire(format!("key-{number}")).submit(move |lock| {
            sender.send(lock).expect("send result");
        });
    }
    let locks: Vec<_> = granted
        .iter()
        .take(COUNT)
        .collect::<Result<_, _>>()
        .expect("acquire");

    let list = json(&server.run(&["locks", "--json"]).out);
    let keys: Vec<&str> = list["locks"]
        .as_array()
        .expect("rows")
        .iter()
        .filter_map(|row| row["key"].as_str())
        .collect();
    assert!(keys.is_sorted_by(|a, b| a < b));
    assert_eq!(list["count"], COUNT);
    assert_eq!(keys.len(), COUNT);

    // The table also has a header.
    assert_eq!(server.run(&["locks"]).out.lines().count(), COUNT + 1);
    drop(locks);
}

#[test]
fn status_shows_down_nodes() {
    let server = Server::start();
    server.acquire("k");
    let status = json(&server.run(&["status", "--json"]).out);
    let node = &status["nodes"][0];
    assert_eq!(
        (&node["role"], &node["held"]),
        (&Value::from("active"), &Value::from(1)),
        "{status}"
    );

    let both = format!("{},127.0.0.1:1", server.address);
    let table = outcome(fairlock(["status", "--servers", &both]));
    assert_eq!(table.code, 0, "{table:?}");
    // A header, two nodes, the cluster mode and the cluster ID.
    assert_eq!(table.out.lines().count(), 5, "{table:?}");
    assert!(
        table.out.contains("active") && table.out.contains("down"),
        "{table:?}"
    );
}

#[test]
fn status_distinguishes_rejection_from_outage() {
    let open = Server::start();
    let protected = Server::start_with(&[], &[("FAIRLOCK_SECRET", "open sesame")]);
    let both = format!("{},{}", open.address, protected.address);
    let table = outcome(fairlock(["status", "--servers", &both]));

    // The second word of each line: the header, two nodes, the cluster mode and the cluster ID.
    let roles = table.out.lines().map(|row| row.split_whitespace().nth(1));
    assert!(
        roles.eq(["ROLE", "active", "error", "mode:", "ID:"].map(Some)),
        "{table:?}"
    );
}

#[test]
fn status_lists_all_errors() {
    let output = outcome(fairlock(["status", "--servers", "127.0.0.1:1,127.0.0.1:2"]));
    assert_eq!(output.code, exit::UNREACHABLE, "{output:?}");
    for server in ["127.0.0.1:1: ", "127.0.0.1:2: "] {
        assert_eq!(output.err.matches(server).count(), 1, "{output:?}");
    }
}

#[test]
fn status_fails_on_two_clusters() {
    let one = Server::start();
    let other = Server::start();
    let both = format!("{},{}", one.address, other.address);

    for more in [&[][..], &["--json"]] {
        let output = outcome(fairlock([&["status", "--servers", &both], more].concat()));
        assert_eq!(output.code, exit::FAILED, "{output:?}");
        assert!(output.out.contains(&one.address), "{output:?}");
        let begin = "fairlock: the servers belong to different clusters";
        assert!(output.err.starts_with(begin), "{output:?}");

        for server in [&one, &other] {
            let status = json(&outcome(server.fairlock(["status", "--json"])).out);
            let id = status["nodes"][0]["cluster_id"].as_str().unwrap();
            assert!(output.out.contains(id), "{output:?}");
            let named = format!("{id} ({})", server.address);
            assert!(output.err.contains(&named), "{output:?}");
        }
    }

    let alone = outcome(fairlock(["status", "--servers", &one.address]));
    assert_eq!((alone.code, alone.err.as_str()), (0, ""), "{alone:?}");
}

#[test]
fn status_watches_until_interrupted() {
    let server = Server::start();
    let mut watching = Process::start(server.fairlock(["status", "--json", "--watch"]));
    for _ in 0..2 {
        assert_eq!(json(&watching.line())["nodes"][0]["role"], "active");
    }
    watching.signal(Signal::INT);
    assert_eq!(watching.wait().code, exit::killed_by(Signal::INT));
}

#[test]
fn unreachable_server_exits_69() {
    let commands = [
        &["acquire", "k"][..],
        &["inspect", "k"],
        &["waiters", "k"],
        &["locks"],
        &["status"],
        &["renew", "k", "1"],
        &["release", "k", "1"],
        &["bench"],
        &["run", "k", "--", "true"],
    ];

    // Each command retries for seconds, so they run concurrently.
    let processes = commands.map(|args| {
        let mut command = fairlock(args);
        command.env("FAIRLOCK_SERVERS", "127.0.0.1:1");
        (args, Process::start(command))
    });

    for (args, process) in processes {
        let outcome = process.wait();
        assert_eq!(
            (outcome.code, outcome.out.as_str()),
            (exit::UNREACHABLE, ""),
            "{args:?}: {outcome:?}"
        );
        assert_eq!(outcome.err.lines().count(), 1, "{args:?}: {outcome:?}");
    }
}

#[test]
fn warns_about_client_env_typos() {
    let server = Server::start();
    let mut command = server.fairlock(["inspect", "k"]);
    command
        .env("FAIRLOCK_SERVER", "127.0.0.1:1")
        // Kubernetes sets such variables for a service named fairlock. They cause no warning.
        .env("FAIRLOCK_PORT_7420_TCP", "tcp://10.0.0.1:7420")
        .env("FAIRLOCK_SECRET_FILES", "x");

    let outcome = outcome(command);
    assert_eq!(outcome.code, 0, "{outcome:?}");
    let warnings: Vec<&str> = outcome.err.lines().collect();
    assert_eq!(warnings.len(), 2, "{outcome:?}");
    assert!(
        outcome
            .err
            .contains("ignoring unknown variable FAIRLOCK_SERVER; did you mean FAIRLOCK_SERVERS?"),
        "{outcome:?}"
    );
}

#[test]
fn authenticates_with_shared_secret() {
    let dir = TempDir::new("secret");
    let right = dir.write("right", "open sesame\n");
    let wrong = dir.write("wrong", "open barley\n");
    let server = Server::start_with(&[], &[("FAIRLOCK_SECRET", "open sesame")]);
    let with = |environment: &[(&str, &str)], args: &[&str]| {
        let mut command = server.fairlock(args);
        command.envs(environment.iter().copied());
        outcome(command)
    };

    // Every command is refused without the right secret.
    for args in [
        &["acquire", "--no-wait", "k"][..],
        &["inspect", "k"],
        &["locks"],
        &["status"],
        &["bench", "--seconds", "0.1"],
        &["run", "k", "--", "true"],
    ] {
        for environment in [
            &[][..],
            &[("FAIRLOCK_SECRET", "open barley")],
            &[("FAIRLOCK_SECRET_FILE", &wrong)],
        ] {
            let outcome = with(environment, args);
            assert_eq!(
                (outcome.code, outcome.out.as_str()),
                (exit::REFUSED, ""),
                "{args:?}: {outcome:?}"
            );
            assert!(!outcome.err.contains("barley"), "{args:?}: {outcome:?}");
            let hint = "use --secret-file, FAIRLOCK_SECRET_FILE or FAIRLOCK_SECRET";
            assert!(outcome.err.contains(hint), "{args:?}: {outcome:?}");
        }
    }

    // The variable takes precedence over the file that the environment names.
    for environment in [
        &[("FAIRLOCK_SECRET", "open sesame")][..],
        &[("FAIRLOCK_SECRET_FILE", &right)],
        &[
            ("FAIRLOCK_SECRET", "open sesame"),
            ("FAIRLOCK_SECRET_FILE", &wrong),
        ],
    ] {
        let outcome = with(environment, &["status"]);
        assert_eq!(outcome.code, 0, "{environment:?}: {outcome:?}");
    }

    for file in ["", &right, &wrong] {
        let environment = [
            ("FAIRLOCK_SECRET", "open barley"),
            ("FAIRLOCK_SECRET_FILE", file),
        ];
        let outcome = with(&environment, &["status", "--secret-file", &right]);
        assert_eq!(
            outcome.code, 0,
            "the flag must override {environment:?}: {outcome:?}"
        );
    }
}

#[test]
fn broken_pipe_is_not_an_error() {
    let server = Server::start();
    server.acquire("k");
    let mut command = server.fairlock(["locks"]);
    command.stdout(closed_pipe());
    let outcome = outcome(command);
    assert_eq!((outcome.code, outcome.err.as_str()), (0, ""));
}

#[test]
fn broken_pipe_does_not_hide_a_missing_leader() {
    let server = Server::start();
    for (option, code) in [("--json", exit::FAILED), ("--watch", 0)] {
        let mut command = server.fairlock(["leader", option, "e"]);
        command.stdout(closed_pipe());
        assert_eq!(outcome(command).code, code, "{option}");
    }
}
