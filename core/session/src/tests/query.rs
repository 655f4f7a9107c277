//! Queries: decoding their replies, and retrying them during a failover.

use super::*;

/// Two nodes, of which the first is active.
fn pair() -> Harness {
    let mut h = Harness::new(&["a:1", "b:1"]);
    h.accept_as(0, "active", "a:1", "a:1,b:1");
    h.accept_as(1, "standby", "a:1", "a:1,b:1");
    h
}

fn key() -> Key {
    Key::new(b"k").expect("a key")
}

/// A query and its replies, all untagged.
struct Query {
    command: Command,
    /// A row that precedes the final reply. It is `None` if the query has no rows.
    row: Option<&'static str>,
    /// The final reply of the node that the client leaves.
    old_end: &'static str,
    /// The final reply that the call should return.
    end: &'static str,
}

fn queries() -> [Query; 4] {
    [
        Query {
            command: Command::Inspect { key: key() },
            row: None,
            old_end: "I k free 1",
            end: "I k free 2",
        },
        Query {
            command: Command::Waiters {
                key: key(),
                limit: 10,
            },
            row: Some("w k 1 0.5 me c:9"),
            old_end: "W k 1",
            end: "W k 2",
        },
        Query {
            command: Command::Locks {
                prefix: None,
                after: None,
                limit: 10,
            },
            row: Some("l k 100 20 0 me c:9 age=1"),
            old_end: "L - 1",
            end: "L - 2",
        },
        Query {
            command: Command::Status,
            row: None,
            old_end: STATUS_OF_A,
            end: STATUS_OF_B,
        },
    ]
}

const STATUS_OF_A: &str = "S role=active node=a:1 active=a:1 term=1 held=0 waiting=0 \
                           connections=1 standbys=b:1 server=0.1.0";
const STATUS_OF_B: &str = "S role=active node=b:1 active=b:1 term=2 held=0 waiting=0 \
                           connections=1 standbys=- server=0.1.0";

/// Appends the request's tag, except to a status reply, which has none in the protocol.
fn tagged(line: &str, request: &str) -> String {
    if line.starts_with('S') {
        line.to_owned()
    } else {
        format!("{line} {}", tag(request))
    }
}

/// Replies to `request` with `row`, if there is one, and then with `end`.
fn answer(h: &mut Harness, slot: PoolSlot, request: &str, row: Option<&str>, end: &str) {
    if let Some(row) = row {
        h.reply(slot, &tagged(row, request));
    }
    h.reply(slot, &tagged(end, request));
}

/// Returns the result that `query` has without a failover.
fn undisturbed_result(query: &Query) -> Result<CallOutcome, Error> {
    let mut h = pair();
    let call = h.submit(query.command.clone());
    let request = h.line(0);
    answer(&mut h, 0, &request, query.row, query.end);
    h.result(call).expect("an answer")
}

/// A request is superseded when the client resends it to another node before it has been answered.
#[test]
fn superseded_reply_is_ignored() {
    for repeats_row in [false, true] {
        for query in queries() {
            let expected = undisturbed_result(&query);

            // The first node sends a row, and the query then moves to the second node.
            let mut h = pair();
            let call = h.submit(query.command);
            let first = h.line(0);
            if let Some(row) = query.row {
                h.reply(0, &tagged(row, &first));
            }
            h.reply(1, "N b:1");
            let second = h.line(1);

            // The first node finishes its reply, or sends the whole reply again.
            let row_of_first = if repeats_row { query.row } else { None };
            answer(&mut h, 0, &first, row_of_first, query.old_end);
            assert_eq!(h.result(call), None, "{first}");

            // Only the second node's reply counts.
            answer(&mut h, 1, &second, query.row, query.end);
            assert_eq!(h.result(call), Some(expected), "{second}");
            assert!(h.session.cx.router.is_empty());
            assert_eq!(h.session.in_flight(), 0);
        }
    }
}

#[test]
fn superseded_error_is_ignored() {
    for query in queries() {
        let mut h = pair();
        let call = h.submit(query.command);
        let first = h.line(0);
        h.reply(1, "N b:1");
        let second = h.line(1);

        // The first node refuses the query after the client has left it.
        let opcode = &first[..1];
        let refusal = match opcode {
            "S" => "E S - denied no".to_owned(),
            _ => format!("E {opcode} - denied {} no", tag(&first)),
        };
        h.reply(0, &refusal);
        assert_eq!(h.result(call), None, "{first}");

        answer(&mut h, 1, &second, query.row, query.end);
        assert!(h.result(call).expect("an answer").is_ok());
    }
}

/// The first request is never answered, because its connection breaks.
#[test]
fn lost_attempt_leaks_no_tag() {
    for query in queries() {
        let mut h = pair();
        let call = h.submit(query.command);
        h.line(0);
        h.reply(1, "N b:1");
        let second = h.line(1);

        h.disconnect(0);
        answer(&mut h, 1, &second, query.row, query.end);
        assert!(h.result(call).expect("an answer").is_ok());
        assert!(h.session.cx.router.is_empty());
    }
}

#[test]
fn queries_decode_replies() {
    let mut h = Harness::connected(&["a:1"]);
    decodes_key_state(&mut h);
    decodes_waiters(&mut h);
    decodes_page_of_locks(&mut h);
    decodes_status(&mut h);
}

fn decodes_key_state(h: &mut Harness) {
    let call = h.submit(Command::Inspect { key: key() });
    let (slot, line) = h.all_lines().pop().expect("sent");

    // The fields after `held` are the token, remaining lease, waiters, name and address.
    h.reply(
        slot,
        &format!("I k held 5 1.5 2 me%20too 10.0.0.1:5 age=3 {}", tag(&line)),
    );

    let Some(Ok(CallOutcome::Key(state))) = h.result(call) else {
        panic!("no state");
    };
    let KeyState::Held(held) = *state else {
        panic!("free");
    };
    assert_eq!(held.waiters, 2);
    assert_eq!(held.name, Some(b"me too".to_vec()));
    assert_eq!(held.remaining, Duration::from_millis(1500));
}

fn decodes_waiters(h: &mut Harness) {
    let call = h.submit(Command::Waiters {
        key: key(),
        limit: 2,
    });
    let (slot, line) = h.all_lines().pop().expect("sent");

    // The server lists one of its 9 waiters.
    h.reply(slot, &format!("w k 1 3.25 - 10.0.0.2:7 {}", tag(&line)));
    h.reply(slot, &format!("W k 9 {}", tag(&line)));

    let Some(Ok(CallOutcome::Waiters(waiters))) = h.result(call) else {
        panic!("no waiters");
    };
    assert_eq!(waiters.count, 9);
    assert_eq!(waiters.first.len(), 1);
}

fn decodes_page_of_locks(h: &mut Harness) {
    let call = h.submit(Command::Locks {
        prefix: None,
        after: None,
        limit: 1,
    });
    let (slot, line) = h.all_lines().pop().expect("sent");
    assert!(line.starts_with("L - 1 #"), "{line}");

    h.reply(
        slot,
        &format!("l k 5 1 0 - 10.0.0.1:5 age=3 {}", tag(&line)),
    );
    h.reply(slot, &format!("L - 1 {}", tag(&line)));

    let Some(Ok(CallOutcome::Locks(page))) = h.result(call) else {
        panic!("no page");
    };

    // The page is full, so the listing continues after its last key.
    assert_eq!(page.next.as_deref(), Some(&b"k"[..]));
}

fn decodes_status(h: &mut Harness) {
    let call = h.submit(Command::Status);
    let (slot, line) = h.all_lines().pop().expect("sent");
    assert_eq!(line, "S");
    h.reply(
        slot,
        "S role=active node=a:1 active=a:1 term=3 held=1 waiting=2 connections=3 \
         standbys=- server=0.1.0",
    );

    let Some(Ok(CallOutcome::Status(status))) = h.result(call) else {
        panic!("no status");
    };
    assert_eq!(status.term, 3);
    assert_eq!(status.held, 1);
    assert_eq!(status.relays, 0, "an absent field means none");

    // The peers come from the hello.
    assert_eq!(status.peers, ["a:1"]);
}
