//! A minimal HTTP client that can send malformed requests. One request per connection.

use fairlock_test_support::TIMEOUT;
use serde_json::Value;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;

/// The empty line between the headers and the body.
const END_OF_HEAD: &[u8] = b"\r\n\r\n";

#[derive(Debug)]
pub(super) struct Response {
    pub(super) status: u16,
    /// Names in lower case.
    headers: Vec<(String, String)>,
    pub(super) body: Vec<u8>,
}

impl Response {
    /// Returns the value of a header, whose name must be in lower case. Panics on a duplicate.
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        let found: Vec<_> = self
            .headers
            .iter()
            .filter(|(other, _)| other == name)
            .collect();
        assert!(found.len() <= 1, "{name} is duplicated");
        found.first().map(|(_, value)| value.as_str())
    }

    pub(super) fn text(&self) -> &str {
        std::str::from_utf8(&self.body).expect("text")
    }

    pub(super) fn json(&self) -> Value {
        assert_eq!(self.header("content-type"), Some("application/json"));
        serde_json::from_slice(&self.body).expect("JSON")
    }
}

/// Opens a connection whose reads fail after [`TIMEOUT`].
pub(super) fn connect(address: &str) -> TcpStream {
    let socket = TcpStream::connect(address).expect("connect");
    socket.set_read_timeout(Some(TIMEOUT)).expect("set timeout");
    socket
}

/// Asserts that the server closes the connection without sending any data.
pub(super) fn expect_closed(socket: &mut TcpStream) {
    match socket.read(&mut [0]) {
        Ok(count) => assert_eq!(count, 0),
        Err(error) => assert_eq!(error.kind(), ErrorKind::ConnectionReset),
    }
}

/// Sends a raw request and reads until the server closes the connection.
pub(super) fn exchange(address: &str, head: &str) -> Response {
    let mut socket = connect(address);
    socket.write_all(head.as_bytes()).expect("write");
    read_response(&mut socket)
}

/// Reads until the server closes the connection.
pub(super) fn read_response(socket: &mut TcpStream) -> Response {
    let mut bytes = Vec::new();
    socket.read_to_end(&mut bytes).expect("read response");

    let end = bytes
        .windows(END_OF_HEAD.len())
        .position(|window| window == END_OF_HEAD)
        .unwrap_or_else(|| panic!("incomplete response: {:?}", String::from_utf8_lossy(&bytes)));
    let head = std::str::from_utf8(&bytes[..end]).expect("UTF-8 headers");
    let body = bytes[end + END_OF_HEAD.len()..].to_vec();

    let mut lines = head.split("\r\n");
    let status_line = lines.next().expect("a status line");
    let status = status_line.split(' ').nth(1).expect("a status");
    let headers = lines.map(|line| {
        let (name, value) = line.split_once(": ").expect("a header");
        (name.to_ascii_lowercase(), value.to_owned())
    });

    Response {
        status: status.parse().expect("a status code"),
        headers: headers.collect(),
        body,
    }
}

/// Sends a request with extra header lines.
pub(super) fn request(address: &str, method: &str, path: &str, lines: &[&str]) -> Response {
    let more: String = lines.iter().map(|line| format!("{line}\r\n")).collect();
    let head =
        format!("{method} {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n{more}\r\n");
    exchange(address, &head)
}

pub(super) fn get(address: &str, path: &str) -> Response {
    request(address, "GET", path, &[])
}
