//! Invalid requests, and the limits on headers and connections.

use super::AdminServer;
use super::http::{connect, exchange, read_response, request};
use socket2::{Domain, Socket, Type};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

/// The admin port's limit on connections.
const MAX_CONNECTIONS: usize = 64;

#[test]
fn rejects_invalid_requests() {
    let server = AdminServer::single();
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

    let unknown = server.get("/admin.php");
    assert_eq!(unknown.status, 404);
    assert!(
        unknown.json()["error"]
            .as_str()
            .is_some_and(|error| error.contains("/status.json"))
    );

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

    // The request line exceeds the limit of 16 KiB.
    let long = format!(
        "GET /?{} HTTP/1.1\r\nHost: localhost\r\n\r\n",
        "x".repeat(64 << 10)
    );
    let mut socket = connect(&server.admin);
    // The server may close the connection before the write completes.
    let _ = socket.write_all(long.as_bytes());
    let mut response = Vec::new();
    let _ = socket.read_to_end(&mut response);
    let response = String::from_utf8_lossy(&response);
    assert!(
        response.is_empty() || response.starts_with("HTTP/1.1 431"),
        "{response}"
    );

    // The number of headers exceeds the limit of 64.
    let many: String = (0..100)
        .map(|number| format!("x-{number}: y\r\n"))
        .collect();
    let many = exchange(
        &server.admin,
        &format!("GET / HTTP/1.1\r\nHost: localhost\r\n{many}\r\n"),
    );
    assert_eq!(many.status, 431);

    // The headers never end, so the server gives up after its limit of 10 s.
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
    /// The server closes an idle connection after this time, even without an eviction.
    const HEADER_TIMEOUT: Duration = Duration::from_secs(10);

    let server = AdminServer::single();
    let begin = Instant::now();
    let mut idle: Vec<TcpStream> = (0..MAX_CONNECTIONS)
        .map(|_| connect(&server.admin))
        .collect();

    // The port is full, so this request evicts a connection.
    assert_eq!(server.get("/healthz").status, 200);
    match idle[0].read(&mut [0]) {
        Ok(count) => assert_eq!(count, 0),
        Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset),
    }
    assert!(begin.elapsed() < HEADER_TIMEOUT, "it only timed out");

    // Newer connections stay open.
    let mut last = idle.pop().expect("one of them");
    last.write_all(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        .expect("write");
    assert_eq!(read_response(&mut last).status, 200);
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
    let stranger = |_| {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&source.into()).unwrap();
        socket.connect(&target.into()).unwrap();
        socket
    };

    // The probe has the oldest connection. The server accepts connections in order, so it has seen
    // the whole flood once it answers a later one.
    let mut probe = connect(&server.admin);
    let _flood: Vec<Socket> = (0..MAX_CONNECTIONS).map(stranger).collect();
    assert_eq!(server.get("/healthz").status, 200);

    probe
        .write_all(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        .expect("write");
    assert_eq!(read_response(&mut probe).status, 200);
}

/// A rejected request must leave its connection idle. Otherwise the probe would be the only idle
/// connection, and the next stranger would evict it.
#[test]
fn probe_displaces_connections_without_credentials() {
    let server = AdminServer::single();
    let stranger = |_| {
        let mut socket = connect(&server.admin);
        // The host is not allowed.
        let request = b"GET / HTTP/1.1\r\nHost: stranger\r\n\r\n";
        socket.write_all(request).expect("write");
        socket.read_exact(&mut [0]).expect("a response");
        socket
    };

    // The port is full before the probe connects, and more strangers arrive before its request.
    let _earlier: Vec<TcpStream> = (0..MAX_CONNECTIONS).map(stranger).collect();
    let mut probe = connect(&server.admin);
    let _later: Vec<TcpStream> = (0..8).map(stranger).collect();

    probe
        .write_all(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        .expect("write");
    assert_eq!(read_response(&mut probe).status, 200);
}
