//! A minimal HTTP client that can send malformed requests. One request per connection.

use fairlock_test_support::TIMEOUT;
use serde_json::Value;
use std::io::{Read, Write};
use std::net::TcpStream;

#[derive(Debug)]
pub(super) struct Response {
    pub(super) status: u16,
    /// Names in lower case.
    headers: Vec<(String, String)>,
    pub(super) body: Vec<u8>,
}

impl Response {
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        let mut found = self.headers.iter().filter(|(other, _)| other == name);
        let first = found.next().map(|(_, value)| value.as_str());
        assert!(found.next().is_none(), "{name} is duplicated");
        first
    }

    pub(super) fn text(&self) -> &str {
        std::str::from_utf8(&self.body).expect("text")
    }

    pub(super) fn json(&self) -> Value {
        assert_eq!(self.header("content-type"), Some("application/json"));
        serde_json::from_slice(&self.body).expect("JSON")
    }
}

pub(super) fn connect(address: &str) -> TcpStream {
    let socket = TcpStream::connect(address).expect("connect");
    socket.set_read_timeout(Some(TIMEOUT)).expect("set timeout");
    socket
}

/// Sends a raw request and reads until the server closes the connection.
pub(super) fn exchange(address: &str, head: &str) -> Response {
    let mut socket = connect(address);
    socket.write_all(head.as_bytes()).expect("write");
    read_response(&mut socket)
}

pub(super) fn read_response(socket: &mut TcpStream) -> Response {
    let mut bytes = Vec::new();
    socket.read_to_end(&mut bytes).expect("read response");

    let end = bytes
        .windows(4)
        .position(|four| four == b"\r\n\r\n")
        .unwrap_or_else(|| panic!("incomplete response: {:?}", String::from_utf8_lossy(&bytes)));
    let head = std::str::from_utf8(&bytes[..end]).expect("UTF-8 headers");
    let mut lines = head.split("\r\n");
    let status = lines.next().and_then(|line| line.split(' ').nth(1));
    let headers = lines.map(|line| {
        let (name, value) = line.split_once(": ").expect("a header");
        (name.to_ascii_lowercase(), value.to_owned())
    });

    Response {
        status: status
            .and_then(|status| status.parse().ok())
            .expect("a status"),
        headers: headers.collect(),
        body: bytes[end + 4..].to_vec(),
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
