//! Shared fixtures.

use fairlock::__internal::Block;
use fairlock::{Client, Server};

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
