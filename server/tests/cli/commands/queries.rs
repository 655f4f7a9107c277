//! `inspect`, `waiters`, `locks` and `leader`.

use super::json;
use crate::exit;
use crate::support::{KeyState, Server, closed_pipe};
use fairlock::__internal::DEFAULT_ROWS;
use fairlock_test_support::{Process, eventually, fairlock, outcome};
use nix::pty::{Winsize, openpty};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::os::unix::ffi::OsStrExt;

/// Runs `locks` on a terminal of this width. Returns the lines up to the first exclusive lock.
fn locks_on_terminal(server: &Server, columns: u16) -> Vec<String> {
    let size = Winsize {
        ws_col: columns,
        ws_row: 24,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    let terminal = openpty(&size, None).expect("a terminal");

    let mut command = fairlock(["--servers", &server.address, "locks"]);
    command.stdout(terminal.slave.try_clone().expect("a descriptor"));
    let status = command.status().expect("run");
    assert!(status.success());

    // The terminal stays open, so a read beyond the last row would block.
    let mut screen = Vec::new();
    for line in BufReader::new(File::from(terminal.master)).lines() {
        let line = line.expect("a line");
        let is_last = line.contains("exclusive");
        screen.push(line);
        if is_last {
            break;
        }
    }
    screen
}

#[test]
fn locks_fits_a_terminal_but_not_a_pipe() {
    let server = Server::start();
    // The fields are realistic, and together too long for a row of 80 columns.
    let key = "prod:tenant:5b1e7c52-9d0a-4f6e-8c3b-2a7d94e1f0c6:inventory:sku-1138";
    let name = "checkout-api-7d9f8b6c5d-x2k4q:1";
    let value = "celery task 5b1e";
    let acquired = server.run(&["acquire", "--name", name, "--value", value, key]);

    // A pipe gets every field in full.
    let piped = server.run(&["locks"]).out;
    for field in [key, name, acquired.out.trim(), value] {
        assert!(piped.lines().any(|line| line.contains(field)), "{piped}");
    }

    // A narrow terminal keeps the whole key, and a wide one the name and the value too.
    for (columns, fields) in [(80, &[key][..]), (120, &[key, name, value])] {
        let screen = locks_on_terminal(&server, columns);
        for line in &screen {
            assert!(line.chars().count() <= columns.into(), "{line}");
        }

        let screen = screen.concat();
        assert!(
            fields.iter().all(|field| screen.contains(field)),
            "{screen}"
        );
    }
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
    // The `acquire` command exits, and leaves its lock held.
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
    const WAITERS: u64 = 3;

    let server = Server::start();
    assert_eq!(server.run(&["waiters", "k"]).out, "no waiters for k\n");

    server.acquire("k");

    // Each request is queued before the next one starts, which fixes their order.
    let mut waiting = Vec::new();
    for count in 1..=WAITERS {
        waiting.push(Process::start(server.fairlock(["acquire", "k"])));
        eventually("the request is queued", || {
            server.state("k") == KeyState::with_waiters(count)
        });
    }

    // A client's default name ends with its process ID.
    let queue = json(&server.run(&["waiters", "--json", "k"]).out);
    assert_eq!(queue["count"], WAITERS);
    assert_eq!(queue["key"], "k");
    for (index, process) in waiting.iter().enumerate() {
        let row = &queue["waiters"][index];
        let id = format!(":{}", process.pid().as_raw_nonzero());
        assert_eq!(row["position"], index + 1);
        assert!(
            row["name"].as_str().is_some_and(|name| name.ends_with(&id)),
            "{row}"
        );
    }

    let table = server.run(&["waiters", "k"]).out;
    assert_eq!(
        table.lines().count(),
        1 + waiting.len(),
        "a header and the rows: {table}"
    );
}

#[test]
fn locks_escapes_binary_keys_and_filters_by_prefix() {
    let server = Server::start();
    let empty = server.run(&["locks", "--json"]).out;
    let empty: String = empty.split_whitespace().collect();
    assert_eq!(empty, r#"{"locks":[],"count":0}"#);

    let keys = [
        &b"a/plain"[..],
        b"a/with blank",
        b"a/\x1b[31m\n",
        b"a/\xff",
        "b/caf\u{e9}".as_bytes(),
    ];
    for key in keys {
        let mut command = server.fairlock(["acquire"]);
        command.arg(OsStr::from_bytes(key));
        assert_eq!(outcome(command).code, 0);
    }

    // JSON has each key unchanged, or in hexadecimal if it is not valid UTF-8.
    let list = json(&server.run(&["locks", "--json"]).out);
    assert_eq!(list["count"], keys.len());
    let rows = list["locks"].as_array().expect("rows");
    let has = |field: &str, value: &str| rows.iter().any(|row| row[field] == value);
    assert!(has("key", "a/with blank"));
    assert!(has("key", "a/\u{1b}[31m\n"));
    assert!(has("key", "b/caf\u{e9}"));
    assert!(has("key_hex", "612fff"));
    assert!(rows.iter().all(|row| row["token"].is_string()));

    // The table quotes spaces, and percent-encodes whatever is not printable.
    let table = server.run(&["locks", "--prefix", "a/"]).out;
    let shown_keys = ["a/plain", "'a/with blank'", "a/%1B[31m%0A", "a/%FF"];
    assert_eq!(
        table.lines().count(),
        1 + shown_keys.len(),
        "a header and the rows: {table}"
    );
    for shown in shown_keys {
        assert!(
            table.lines().any(|line| line.starts_with(shown)),
            "{shown}: {table}"
        );
    }
    assert!(!table.contains('\u{1b}'));

    // A prefix may start with a hyphen.
    let list = json(&server.run(&["locks", "--json", "--prefix", "-"]).out);
    assert_eq!(list["count"], 0);
}

/// Keys are percent-encoded in the protocol, but a key in an argument is taken literally.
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
        let hint = format!("looks percent-encoded; did you mean {suggestion}?\n");
        assert!(output.err.contains(&hint), "{output:?}");
    }

    // There is no hint if the decoded key is not held, or if the key itself is.
    server.acquire("100%25");
    for silent in ["key%20without", "100%25", "100%", "key with spaces"] {
        assert_eq!(server.run(&["inspect", silent]).err, "", "{silent}");
    }

    // The output quotes the key as the hint does.
    let held = server.run(&["inspect", "key with spaces"]).out;
    assert!(held.starts_with("'key with spaces' is held\n"), "{held}");
}

#[test]
fn locks_paginates() {
    /// The command fetches `DEFAULT_ROWS` locks at a time, so this makes two and a half pages.
    const COUNT: usize = DEFAULT_ROWS as usize * 5 / 2;

    // Send all acquires before waiting for the first grant. The locks stay held until the end.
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

    // The keys increase strictly, so none is listed twice.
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
    // The election `e` has no leader, so a query fails. A watch ends successfully when its reader
    // has gone.
    for (option, code) in [("--json", exit::FAILED), ("--watch", 0)] {
        let mut command = server.fairlock(["leader", option, "e"]);
        command.stdout(closed_pipe());
        assert_eq!(outcome(command).code, code, "{option}");
    }
}
