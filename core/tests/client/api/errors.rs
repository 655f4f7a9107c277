//! Invalid arguments, connection errors, and what diagnostics reveal.

use crate::support::client;
use fairlock::__internal::Block;
use fairlock::__internal::protocol::limits::{KEY_BYTES, ROWS_MAX};
use fairlock::{Client, ErrorKind, Lock, Server, Token};
use std::time::Duration;

#[test]
fn validates_arguments_locally() {
    // Nothing listens here, so a request that was sent would fail with `ConnectionFailed`.
    let client = Client::new("127.0.0.1:1").unwrap();

    let bad = |result: Result<Lock, fairlock::Error>| {
        let error = result.unwrap_err();
        assert_eq!(error.kind(), &ErrorKind::InvalidArgument, "{error}");
    };
    let second = Duration::from_secs(1);
    bad(client.acquire("").block());
    bad(client.acquire([b'x'; KEY_BYTES + 1]).block());
    bad(client.acquire("k").lease(Duration::ZERO).block());
    bad(client.acquire("k").lease(Duration::MAX).block());
    bad(client.acquire("k").wait(Duration::MAX / 2).block());

    // Renewal needs a lease of at least 1 s, and `max_hold` needs renewal.
    bad(client.acquire("k").lease(second / 2).keep_alive().block());
    bad(client.acquire("k").lease(second).max_hold(second).block());

    // The default lease is renewed, but `max_hold` must also be positive.
    bad(client.acquire("k").max_hold(Duration::ZERO).block());

    let kind = |error: fairlock::Error| error.kind().clone();
    assert_eq!(
        client.waiters("k", 0).block().map_err(kind),
        Err(ErrorKind::InvalidArgument)
    );
    assert_eq!(
        client.locks("", None, ROWS_MAX + 1).block().map_err(kind),
        Err(ErrorKind::InvalidArgument)
    );
    let token = Token::new(1).unwrap();
    assert_eq!(
        client.release("", token).block().map_err(kind),
        Err(ErrorKind::InvalidArgument)
    );
    assert_eq!(
        client
            .renew("k", token, Duration::ZERO)
            .block()
            .map_err(kind),
        Err(ErrorKind::InvalidArgument)
    );
}

#[test]
fn rejects_lease_above_server_limit() {
    let server = Server::builder()
        .listen("127.0.0.1:0")
        .ephemeral()
        .max_lease(Duration::from_secs(60))
        .start_blocking()
        .unwrap();
    let client = client(&server);

    let error = client
        .acquire("k")
        .lease(Duration::from_secs(61))
        .block()
        .unwrap_err();
    assert_eq!(error.kind(), &ErrorKind::InvalidArgument, "{error}");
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
    let client = Client::new("127.0.0.1:1").unwrap();
    let error = client.connected().block().unwrap_err();
    let cause = std::iter::successors(std::error::Error::source(&error), |error| error.source())
        .find_map(|error| error.downcast_ref::<std::io::Error>());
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
        text += &format!("{:?}", acquire.block().unwrap());
    }

    // A derived `Debug` would print the secret as a list of byte values.
    let bytes = format!("{:?}", SECRET.as_bytes());
    assert!(!text.contains(SECRET) && !text.contains(&bytes), "{text}");
}
