//! The connection events that `release_after_disconnect` reacts to.

use super::harness::{Harness, assert_prefix};
use super::notifications::hello;
use crate::{Input, SocketId};

/// Ends a holder's connection with `end`, and returns whether its `release_after_disconnect` then
/// ends the grant.
#[track_caller]
fn starts_disconnect_timer(end: impl FnOnce(&mut Harness, SocketId)) -> bool {
    let mut server = Harness::start(|_| {});
    let holder = hello(&mut server, "");
    server.acquire(holder, "A k 30 - release_after_disconnect=2");

    end(&mut server, holder);
    server.advance(2000 - 1);
    assert_eq!(server.node.status().stats.held, 1);

    server.advance(1);
    server.node.status().stats.held == 0
}

#[test]
fn only_the_client_side_starts_the_disconnect_timer() {
    let close = |server: &mut Harness, socket| server.input(Input::Eof(socket));
    let reset = |server: &mut Harness, socket| server.input(Input::Reset(socket));
    assert!(starts_disconnect_timer(close));
    assert!(starts_disconnect_timer(reset));

    let driver_closes = |server: &mut Harness, socket| server.input(Input::Closed(socket));
    assert!(!starts_disconnect_timer(driver_closes));

    // The default `idle_timeout` is 15 s.
    let idle_timeout = |server: &mut Harness, socket: SocketId| {
        server.advance(16_000);
        assert!(server.sockets[&socket].closed);
    };
    assert!(!starts_disconnect_timer(idle_timeout));

    // The node ends the connection, and the client only reacts by closing its side.
    let protocol_error = |server: &mut Harness, socket| {
        server.request(socket, "GET / HTTP/1.1");
        server.input(Input::Eof(socket));
    };
    assert!(!starts_disconnect_timer(protocol_error));
}

#[test]
fn release_after_disconnect_needs_a_client_id() {
    let mut server = Harness::start(|_| {});
    let socket = server.connect();
    let reply = server.request(socket, "A k 30 - release_after_disconnect=2");
    assert_prefix(
        &reply,
        "E A k syntax release_after_disconnect requires a client ID",
    );
}
