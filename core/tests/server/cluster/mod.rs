//! In-process clusters in priority mode, over real sockets.

mod handoff;
mod peers;
mod startup;
mod sync_standbys;

use fairlock_test_support::RawClient;
use std::net::SocketAddr;

/// Connects to a node in any role, with a client ID that repeats `digit`.
fn connect_with_id(address: SocketAddr, digit: char) -> RawClient {
    let mut peer = RawClient::connect(address);
    let id = digit.to_string().repeat(32);
    let reply = peer.request(&format!("H 1 id={id}"));
    assert!(reply.starts_with("H 1 role="), "{reply}");
    peer
}
