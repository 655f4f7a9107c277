//! Shared fixtures.

use fairlock::__internal::Block;
use fairlock::{Client, Server};
use std::time::{Duration, Instant};

/// Limits waits for events. It is reached only when a test fails.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn eventually(what: &str, mut done: impl FnMut() -> bool) {
    let start = Instant::now();
    while !done() {
        assert!(start.elapsed() < TIMEOUT, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

pub(crate) fn server() -> Server {
    Server::builder()
        .listen("127.0.0.1:0")
        .ephemeral()
        .start_blocking()
        .unwrap()
}

pub(crate) fn client(server: &Server) -> Client {
    let client = Client::new(server.address().to_string()).unwrap();
    client.connected().block().unwrap();
    client
}
