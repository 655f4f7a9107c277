//! Invalid requests, and the limits on headers and connections.

use super::http::{connect, exchange, expect_closed, read_response, request};
use super::{AdminServer, MAX_ADMIN_CONNECTIONS};
use socket2::{Domain, Socket, Type};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

// The admin port's limits on the headers of a request.
const MAX_HEADER_BYTES: usize = 16 << 10;
const MAX_HEADERS: usize = 64;
/// The server also closes an idle connection after this time.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// Asserts that the server still answers a probe on this connection.
#[track_caller]
fn assert_serves_probe(socket: &mut TcpStream) {
    let request = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    socket.write_all(request).expect("write");
    assert_eq!(read_response(socket).status, 200);
}

#[test]
fn rejects_invalid_requests() {
    let server = AdminServer::single();

    // Only GET and HEAD are allowed.
    for path in ["/", "/status.json", "/metrics", "/healthz"] {
        for method in ["POST", "PUT", "DELETE", "PATCH", "OPTIONS"] {
            let response = request(&server.admin, method, path, &["Content-Length: 0"]);
            assert_eq!(
                (response.status, response.header("allow")),
                (405, Some("GET,HEAD")),
                "{method} {path}"
            );
        }

        let head = request(&server.admin, "HEAD", path, &[]);
        assert_eq!((head.status, head.body.len()), (200, 0), "{path}");
    }

    // The error for an unknown path points to the existing ones.
    let unknown = server.get("/admin.php");
    assert_eq!(unknown.status, 404);
    assert!(
        unknown.json()["error"]
            .as_str()
            .is_some_and(|error| error.contains("/status.json"))
    );

    // A parameter is out of range, misspelled, missing or malformed.
    for path in [
        "/locks.json?limit=0",
        "/locks.json?prefx=a",
        "/waiters.json",
        "/waiters.json?key_hex=1",
    ] {
        let response = server.get(path);
        assert_eq!(response.status, 400, "{path}");
        assert!(response.json()["error"].is_string(), "{path}");
    }
}

#[test]
fn limits_size_number_and_duration_of_headers() {
    let server = AdminServer::single();

    // The request line far exceeds the limit on bytes.
    let long = format!(
        "GET /?{} HTTP/1.1\r\nHost: localhost\r\n\r\n",
        "x".repeat(4 * MAX_HEADER_BYTES)
    );
    let mut socket = connect(&server.admin);
    // The server closes the connection with unread input. The resulting reset can fail the write,
    // and can discard the response.
    let _ = socket.write_all(long.as_bytes());
    let mut response = Vec::new();
    let _ = socket.read_to_end(&mut response);
    let response = String::from_utf8_lossy(&response);
    assert!(
        response.is_empty() || response.starts_with("HTTP/1.1 431"),
        "{response}"
    );

    // There are too many headers.
    let many: String = (0..2 * MAX_HEADERS)
        .map(|number| format!("x-{number}: y\r\n"))
        .collect();
    let response = exchange(
        &server.admin,
        &format!("GET / HTTP/1.1\r\nHost: localhost\r\n{many}\r\n"),
    );
    assert_eq!(response.status, 431);

    // The headers never end. The server's `HEADER_TIMEOUT` is shorter than the read timeout that
    // `connect` sets, so the read succeeds only if the server gives up.
    let mut slow = connect(&server.admin);
    slow.write_all(b"GET /healthz HTTP/1.1\r\nHost:")
        .expect("write");
    let mut rest = Vec::new();
    slow.read_to_end(&mut rest)
        .expect("closed before the timeout");
    assert!(rest.is_empty() || rest.starts_with(b"HTTP/1.1 408"));
}

#[test]
fn connection_limit_evicts_oldest() {
    let server = AdminServer::single();
    let begin = Instant::now();
    let mut idle: Vec<TcpStream> = (0..MAX_ADMIN_CONNECTIONS)
        .map(|_| connect(&server.admin))
        .collect();

    // The port is full, so this request evicts a connection.
    assert_eq!(server.get("/healthz").status, 200);
    expect_closed(&mut idle[0]);
    assert!(
        begin.elapsed() < HEADER_TIMEOUT,
        "closed by the timeout, not evicted"
    );

    // Newer connections stay open.
    let newest = idle.last_mut().expect("a connection");
    assert_serves_probe(newest);
}

/// A probe is idle until its request arrives, which with TLS takes a round trip.
#[test]
fn flood_from_one_address_spares_a_probe_from_another() {
    if std::net::TcpListener::bind("127.0.0.2:0").is_err() {
        return fairlock_test_support::skip("a second client address needs 127.0.0.2");
    }

    let server = AdminServer::single();
    let source: SocketAddr = "127.0.0.2:0".parse().unwrap();
    let target: SocketAddr = server.admin.parse().unwrap();
    let connect_from_source = |_| {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&source.into()).unwrap();
        socket.connect(&target.into()).unwrap();
        socket
    };

    // The probe has the oldest connection. The server accepts connections in order, so it has seen
    // the whole flood once it answers a later one.
    let mut probe = connect(&server.admin);
    let _flood: Vec<Socket> = (0..MAX_ADMIN_CONNECTIONS)
        .map(connect_from_source)
        .collect();
    assert_eq!(server.get("/healthz").status, 200);

    assert_serves_probe(&mut probe);
}

/// A rejected request must leave its connection idle. Otherwise the probe would be the only idle
/// connection, and the next new connection would evict it.
#[test]
fn probe_displaces_connections_of_rejected_requests() {
    /// Few enough that the probe's connection does not become the oldest.
    const LATER_CONNECTIONS: usize = 8;

    let server = AdminServer::single();
    let connect_rejected = |_| {
        let mut socket = connect(&server.admin);
        // The host is not allowed.
        let request = b"GET / HTTP/1.1\r\nHost: stranger\r\n\r\n";
        socket.write_all(request).expect("write");
        socket.read_exact(&mut [0]).expect("a response");
        socket
    };

    // The port is full before the probe connects, and more clients connect before its request.
    let _earlier: Vec<TcpStream> = (0..MAX_ADMIN_CONNECTIONS).map(connect_rejected).collect();
    let mut probe = connect(&server.admin);
    let _later: Vec<TcpStream> = (0..LATER_CONNECTIONS).map(connect_rejected).collect();

    assert_serves_probe(&mut probe);
}
