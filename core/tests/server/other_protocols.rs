//! Other protocols on the lock port. A browser or a proxy must not be able to inject a request.

use crate::nodes::server;
use fairlock_test_support::RawClient;

/// Sends `line` followed by a valid acquire, and expects only an error and end of file.
fn assert_closes(mut peer: RawClient, line: &str) {
    let reply = peer.request(&format!("{line}\r\n\r\nA injected 60 -"));
    assert!(reply.starts_with("E "), "{reply}");
    peer.expect_eof();
}

#[test]
fn malformed_first_line_closes_connection() {
    let server = server();

    // Above the line limit of 4,096 bytes.
    let long = format!("POST /{} HTTP/1.1", "x".repeat(5000));
    let others = [
        "POST / HTTP/1.1",
        "PRI * HTTP/2.0",
        "GET /",
        // This one starts like an acquire.
        "A / RTSP/1.0",
        "",
        // SMTP, Redis and a binary protocol.
        "EHLO host",
        "*1",
        "\0\x01",
        &long,
    ];

    for line in others {
        assert_closes(RawClient::connect(server.address()), line);
    }

    // A page can choose its HTTP method, including one that equals an opcode.
    for method in 'A'..='Z' {
        assert_closes(
            RawClient::connect(server.address()),
            &format!("{method} / HTTP/1.1"),
        );
    }

    // None of the acquires was executed.
    assert_eq!(
        RawClient::connect(server.address()).request("I injected"),
        "I injected free 0"
    );
}

#[test]
fn http_after_valid_line_closes_connection() {
    let server = server();
    for line in ["POST / HTTP/1.1", "Host: localhost", "host:localhost"] {
        let mut peer = RawClient::connect(server.address());
        assert_eq!(peer.request("I /"), "I / free 0");
        assert_closes(peer, line);
    }
}
