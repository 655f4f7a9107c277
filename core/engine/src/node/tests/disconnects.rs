//! Which connections can use `release_after_disconnect`, and which events start its timer.

use super::connections::{IDLE_TIMEOUT, TIMEOUT_GRACE};
use super::harness::{Harness, assert_prefix};
use super::notifications::hello;
use crate::{Input, SocketId};

/// Its lease outlasts [`IDLE_TIMEOUT`] plus [`DELAY`], so only a disconnect can end the grant.
const ACQUIRE: &str = "A k 30 - release_after_disconnect=2";
/// The `release_after_disconnect` of [`ACQUIRE`], in milliseconds.
const DELAY: u64 = 2000;

/// Ends a holder's connection with `end`, and returns the milliseconds until its grant ends, or
/// `None` if the grant outlasts [`DELAY`].
fn released_after(end: impl FnOnce(&mut Harness, SocketId)) -> Option<u64> {
    released_after_hello("", end)
}

/// Like [`released_after`], for a holder whose hello has these further `fields`.
fn released_after_hello(fields: &str, end: impl FnOnce(&mut Harness, SocketId)) -> Option<u64> {
    let mut server = Harness::start(|_| {});
    let holder = hello(&mut server, fields);
    server.acquire(holder, ACQUIRE);

    end(&mut server, holder);
    for elapsed in 0..=DELAY {
        if server.node.engine().stats().held == 0 {
            return Some(elapsed);
        }
        server.advance(1);
    }
    None
}

#[test]
fn only_the_client_side_starts_the_disconnect_timer() {
    let close = |server: &mut Harness, socket| server.input(Input::Eof(socket));
    let reset = |server: &mut Harness, socket| server.input(Input::Reset(socket));
    assert_eq!(released_after(close), Some(DELAY));
    assert_eq!(released_after(reset), Some(DELAY));

    let driver_closes = |server: &mut Harness, socket| server.input(Input::Closed(socket));
    assert_eq!(released_after(driver_closes), None);

    let idle_timeout = |server: &mut Harness, socket: SocketId| {
        server.advance(IDLE_TIMEOUT + 2 * TIMEOUT_GRACE);
        assert!(server.sockets[&socket].closed);
    };
    assert_eq!(released_after(idle_timeout), None);

    let closing_ping = |server: &mut Harness, socket| {
        assert_eq!(server.request(socket, "P close=1 #1\nP #2"), "P #1");
        assert!(server.sockets[&socket].write_closed);
        server.input(Input::Eof(socket));
    };
    assert_eq!(released_after(closing_ping), None);

    // The node ends the connection, and the client only reacts by closing its side.
    let protocol_error = |server: &mut Harness, socket| {
        server.request(socket, "GET / HTTP/1.1");
        server.input(Input::Eof(socket));
    };
    assert_eq!(released_after(protocol_error), None);
}

#[test]
fn only_a_half_close_of_a_relay_starts_the_disconnect_timer() {
    let close = |server: &mut Harness, socket| server.input(Input::Eof(socket));
    assert_eq!(released_after_hello(" relayed=1", close), Some(DELAY));

    let reset = |server: &mut Harness, socket| server.input(Input::Reset(socket));
    assert_eq!(released_after_hello(" relayed=1", reset), None);
}

#[test]
fn release_after_disconnect_needs_a_client_id() {
    let mut server = Harness::start(|_| {});
    let socket = server.connect();
    let reply = server.request(socket, ACQUIRE);
    assert_prefix(
        &reply,
        "E A k syntax release_after_disconnect requires a client ID",
    );
}
