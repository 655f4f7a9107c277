//! What the message of a failed acquire tells the user.

use super::*;
use crate::ErrorExt;

/// An outage that outlasts `retry_for` by an arbitrary margin.
const LONG_OUTAGE: Micros = RETRY_FOR + 2 * SECOND;
/// A wait that outlasts the outage, so that `retry_for` ends the call.
const LONG_WAIT_MS: u64 = 4 * LONG_OUTAGE / MS;
/// A wait that ends before `retry_for` does.
const SHORT_WAIT_MS: u64 = RETRY_FOR / 3 / MS;

/// Returns the error message of an acquire that reaches neither of two servers. The dial of the
/// first is refused, and that of the second ends with `failure`.
fn message_after_failed_dials(servers: [&str; 2], failure: ConnectionError) -> String {
    let mut h = Harness::new(&servers);
    let call = h.acquire("k", Wait::Forever);

    h.refuse(0);
    let id = h.sockets[&1].id;
    h.session.handle_disconnected(id, failure, h.now);
    h.pump();

    h.advance(RETRY_FOR);
    let error = h.result(call).expect("completed").expect_err("no server");
    error.to_string()
}

#[test]
fn timeout_message_names_key_and_wait() {
    let mut h = Harness::connected(&["a:1"]);
    let call = h.acquire("my job", wait_ms(300));
    h.reply(1, "T my%20job #1");

    let error = h.result(call).expect("completed").expect_err("timed out");
    assert_eq!(
        error.to_string(),
        r#"timed out after 0.3s waiting for lock "my job""#
    );
}

#[test]
fn timeout_message_describes_holder() {
    let mut h = Harness::connected(&["a:1"]);
    let call = h.acquire("k", wait_ms(300));
    let (slot, _) = h.all_lines().pop().expect("sent");

    // The holder's name contains a line break, which the message must escape.
    let timeout = "T k position=2 token=7 remaining=4 waiters=1 name=w%0A7 address=b:1 holders=3 \
                   age=12.34 user=app state=released #1";
    h.reply(slot, timeout);

    let error = h.result(call).expect("completed").expect_err("timed out");
    assert_eq!(
        error.to_string(),
        "timed out after 0.3s waiting for lock \"k\" at position 2, held by \"w\\n7\" (user app) at \
         b:1 for 12.3s (released; its minimum hold time ends in 4.0s), and by 2 more"
    );
}

#[test]
fn error_lists_each_address() {
    let mut h = Harness::new(&["a:1", "b:1"]);
    h.accept(0);
    h.refuse(1);
    let call = h.acquire("k", wait_ms(LONG_WAIT_MS));

    h.disconnect(0);
    h.advance_refusing(LONG_OUTAGE);
    let error = h.result(call).expect("completed").expect_err("no server");

    // The last error of `a:1` is either the reset or a refusal.
    let text = error.to_string();
    assert!(text.contains("a:1: connection re"), "{text}");
    assert!(text.contains("b:1: connection refused"), "{text}");
}

#[test]
fn error_names_retry_for_if_it_cut_the_wait_short() {
    for (wait, is_named) in [
        (Wait::Forever, true),
        (wait_ms(LONG_WAIT_MS), true),
        (wait_ms(SHORT_WAIT_MS), false),
        (Wait::No, false),
    ] {
        let mut h = Harness::new(&["a:1"]);
        let call = h.acquire("k", wait);

        h.advance_refusing(LONG_OUTAGE);

        let error = h.result(call).expect("a result").expect_err("no server");
        assert_eq!(error.kind(), &ErrorKind::ConnectionFailed);
        assert_eq!(error.to_string().contains("retry_for"), is_named, "{error}");
    }
}

#[test]
fn tls_failure_omits_server_hint() {
    let message = "no TLS certificate";
    for (failure, has_hint) in [
        (io_error(message), true),
        (
            ConnectionError::tls(message, io::Error::other(message)),
            false,
        ),
    ] {
        let text = message_after_failed_dials(["a:1", "b:1"], failure);
        assert!(text.contains(message), "{text}");
        assert_eq!(
            text.contains("check that the server is running"),
            has_hint,
            "{text}"
        );
    }
}

/// A remote server that listens only on loopback refuses connections, so the message suggests that.
#[test]
fn only_refusal_by_remote_address_mentions_loopback() {
    // The kind of an error counts even if its message is localized.
    let translated = io::Error::new(io::ErrorKind::ConnectionRefused, "Verbindung verweigert");
    let refused = io_error("connect: connection refused");
    let dns_refused = ConnectionError::unresolved(io::Error::other("connection refused"));

    for (address, failure, has_hint) in [
        ("a:1", &refused, true),
        ("10.0.0.5:1", &refused, true),
        ("[fd00::5]:1", &refused, true),
        ("a:1", &ConnectionError::io(translated), true),
        ("localhost:1", &refused, false),
        ("127.0.0.2:1", &refused, false),
        ("[::1]:1", &refused, false),
        ("a:1", &io_error("no route to host"), false),
        ("a:1", &dns_refused, false),
    ] {
        let text = message_after_failed_dials(["127.0.0.1:1", address], failure.clone());
        assert_eq!(text.contains("only on loopback"), has_hint, "{text}");
    }
}

#[test]
fn lease_shorter_than_round_trip_is_named() {
    const LEASE_MS: u64 = 2;
    const ROUND_TRIP: Micros = 5 * MS;
    // Enough to outlast `retry_for` several times over.
    const ROUNDS: u64 = 3 * RETRY_FOR / ROUND_TRIP;

    for wait in [Wait::No, wait_ms(100), Wait::Forever] {
        let mut h = Harness::connected(&["a:1"]);
        let call = h.submit(acquire("k", LEASE_MS, wait));

        // Every grant has expired before the client can confirm it.
        for token in 1..=ROUNDS {
            let lines = h.all_lines();
            h.advance(ROUND_TRIP);
            for (slot, line) in lines {
                // Grant acquires, echo pings, and reject renewals and releases.
                let reply = match &line[..1] {
                    "A" => format!("A k {token} {}", tag(&line)),
                    "P" => line,
                    opcode => format!("{opcode} k stale {}", tag(&line)),
                };
                h.reply(slot, &reply);
            }
        }

        let (error, _) = failure(&mut h, call);
        assert_eq!(error.lost_reason(), Some(LostReason::Expired), "{error}");
        assert!(error.to_string().contains("lease of 0.002s"), "{error}");
    }
}
