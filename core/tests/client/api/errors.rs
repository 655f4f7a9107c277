//! Invalid arguments, connection errors, and what diagnostics reveal.

use crate::support::client;
use fairlock::__internal::Block;
use fairlock::__internal::protocol::limits::{KEY_BYTES, ROWS_MAX};
use fairlock::{Client, ErrorKind, Server, Token};
use std::error::Error as _;
use std::fmt::Debug;
use std::time::Duration;

/// An address at which nothing listens.
const CLOSED_PORT: &str = "127.0.0.1:1";

#[track_caller]
fn assert_invalid<T: Debug>(result: Result<T, fairlock::Error>) {
    let error = result.unwrap_err();
    assert_eq!(error.kind(), &ErrorKind::InvalidArgument, "{error}");
}

#[test]
fn validates_arguments_locally() {
    // A request that was sent would fail with `ConnectionFailed`.
    let client = Client::new(CLOSED_PORT).unwrap();

    // Keys and times that are out of range.
    assert_invalid(client.acquire("").block());
    assert_invalid(client.acquire([b'x'; KEY_BYTES + 1]).block());
    assert_invalid(client.acquire("k").lease(Duration::ZERO).block());
    assert_invalid(client.acquire("k").lease(Duration::MAX).block());
    assert_invalid(client.acquire("k").wait(Duration::MAX / 2).block());

    // Renewal needs a lease of at least 1 s, and `max_hold` needs renewal.
    let second = Duration::from_secs(1);
    assert_invalid(client.acquire("k").lease(second / 2).keep_alive().block());
    assert_invalid(client.acquire("k").lease(second).max_hold(second).block());

    // The default lease is renewed, but `max_hold` must also be positive.
    assert_invalid(client.acquire("k").max_hold(Duration::ZERO).block());

    // Limits on the rows of a listing.
    assert_invalid(client.waiters("k", 0).block());
    assert_invalid(client.locks("", None, ROWS_MAX + 1).block());

    // Calls that take a token check their key and lease too.
    let token = Token::new(1).unwrap();
    assert_invalid(client.release("", token).block());
    assert_invalid(client.renew("k", token, Duration::ZERO).block());
}

#[test]
fn rejects_lease_above_server_limit() {
    const MAX_LEASE: Duration = Duration::from_secs(60);

    let server = Server::builder()
        .listen("127.0.0.1:0")
        .ephemeral()
        .max_lease(MAX_LEASE)
        .start_blocking()
        .unwrap();
    let client = client(&server);

    let too_long = MAX_LEASE + Duration::from_secs(1);
    assert_invalid(client.acquire("k").lease(too_long).block());
}

#[test]
fn connection_error_lists_addresses() {
    let client = Client::builder()
        .servers("127.0.0.1:1,127.0.0.1:2,no-such-host.invalid:3")
        .build()
        .unwrap();
    let error = client.acquire("k").block().unwrap_err();
    assert_eq!(error.kind(), &ErrorKind::ConnectionFailed);

    let text = error.to_string();
    for part in [
        "127.0.0.1:1: connection refused",
        "127.0.0.1:2: connection refused",
        "no-such-host.invalid:3:",
    ] {
        assert!(text.contains(part), "{text}");
    }
}

#[test]
fn connection_error_has_io_source() {
    let client = Client::new(CLOSED_PORT).unwrap();
    let error = client.connected().block().unwrap_err();

    let mut sources = std::iter::successors(error.source(), |&error| error.source());
    let cause = sources.find_map(|error| error.downcast_ref::<std::io::Error>());
    assert_eq!(cause.unwrap().kind(), std::io::ErrorKind::ConnectionRefused);
}

#[test]
fn debug_output_shows_no_secret() {
    const SECRET: &str = "hunter2";

    // Collect the output of the server's types.
    let mut settings = fairlock::server::Settings::default();
    for name in ["secret", "admin_secret", "cluster_secret"] {
        settings.set(name, SECRET).unwrap();
    }
    let builder = Server::builder().listen("127.0.0.1:0").secret(SECRET);
    let server = builder.clone().start_blocking().unwrap();
    let mut text = format!("{settings:?} {builder:?} {server:?}");

    // Add that of the client's types, with the secret as an option and as part of the URL.
    let address = server.address().to_string();
    for builder in [
        Client::builder().servers(&address).secret(SECRET),
        Client::builder().servers(format!("fairlock://{SECRET}@{address}")),
    ] {
        let client = builder.clone().build().unwrap();
        let acquire = client.acquire("k");
        let call = client.status();
        let election = client.election("k");
        text += &format!("{builder:?} {client:?} {acquire:?} {call:?} {election:?}");

        let lock = acquire.block().unwrap();
        text += &format!("{lock:?}");
    }

    // A derived `Debug` would print the secret as a list of byte values.
    let bytes = format!("{:?}", SECRET.as_bytes());
    assert!(!text.contains(SECRET) && !text.contains(&bytes), "{text}");
}
