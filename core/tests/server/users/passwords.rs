//! Logins with hashed passwords, which the server checks in the background.
//!
//! The lines are those of `docs/protocol.md`: `H` (hello), `A key lease wait` (acquire),
//! `R` (release), `I` (inspect), `P` (ping) and `E` (error).

use super::{UsersFile, hello, user};
use crate::nodes::allow_many_sockets;
use fairlock::__internal::engine::metrics::Limit;
use fairlock::__internal::protocol::ErrorCode;
use fairlock::__internal::server::{hash_secret, view};
use fairlock_test_support::{RawClient, token, wait_for};

/// Returns the entry of the user `h`, whose password `of-h` is stored as a hash.
fn hashed_user() -> String {
    let hash = hash_secret(b"of-h").expect("hash");
    format!("[[user]]\nname = \"h\"\nsecret_hash = \"{hash}\"\nkey_prefixes = [\"\"]\n")
}

/// Reads the grant of `key` to the request `tag`, and returns its token.
fn read_grant(client: &mut RawClient, key: &str, tag: u32) -> u64 {
    let reply = client.read_line();
    let granted = token(&reply);
    assert_eq!(reply, format!("A {key} {granted} #{tag}"));
    granted
}

#[test]
fn pipelined_requests_wait_for_auth() {
    let file = UsersFile::new(
        "pipelined",
        &(hashed_user() + &user("root", &[""], &["inspect", "lock"])),
    );
    let server = file.server(None);

    // After a wrong secret, none of the requests is executed.
    let pipelined = "A k 30 - #1\nA l 30 - #2\nP #3\n";
    for wrong in ["h:wrong", "nobody:of-h", "root:of-h"] {
        let mut client = RawClient::connect(server.address());
        client.send(format!("H 1 auth={wrong}\n{pipelined}").as_bytes());
        assert_eq!(client.read_line(), "E H - auth wrong or missing secret");
        client.expect_eof();
    }
    let mut root = hello(&server, "root", '1');
    assert_eq!(root.request("I k"), "I k free 0");

    // After the right one they all are, even if the hello arrives in two parts.
    for (head, rest) in [("H 1 auth=h:", "of-h\n"), ("", "H 1 auth=h:of-h\n")] {
        let mut client = RawClient::connect(server.address());
        client.send(head.as_bytes());
        client.send(format!("{rest}{pipelined}").as_bytes());

        assert!(client.read_line().starts_with("H 1 role=active"));
        let first = read_grant(&mut client, "k", 1);
        let second = read_grant(&mut client, "l", 2);
        assert_eq!(client.read_line(), "P #3");

        // Free the keys for the next round.
        assert_eq!(client.request(&format!("R k {first}")), "R k ok");
        assert_eq!(client.request(&format!("R l {second}")), "R l ok");
    }

    // A request without a hello is rejected.
    let mut anonymous = RawClient::connect(server.address());
    assert!(anonymous.request("A k 30 -").starts_with("E A k auth "));
    anonymous.expect_eof();
}

/// Returns whether a `busy` error has arrived. This neither waits for a reply nor consumes it.
fn has_busy_reply(client: &RawClient) -> bool {
    const BUSY: &[u8] = b"E H - busy ";

    let socket = client.socket();
    let mut reply = [0; BUSY.len()];
    socket.set_nonblocking(true).expect("set mode");
    let len = socket.peek(&mut reply).unwrap_or(0);
    socket.set_nonblocking(false).expect("set mode");
    reply[..len].starts_with(BUSY)
}

#[test]
fn password_flood_gets_busy_errors_and_valid_logins_still_work() {
    // Far more than the 64 password checks that the server queues for one host.
    const FLOOD_SIZE: usize = 400;

    allow_many_sockets();
    let file = UsersFile::new("flood", &(hashed_user() + &user("root", &[""], &["lock"])));
    let server = file.server(None);

    let log_in = || {
        let mut client = RawClient::connect(server.address());
        let reply = client.request("H 1 auth=h:of-h");
        assert!(reply.starts_with("H 1 role=active"), "{reply}");
    };
    // The first login caches the password.
    log_in();

    // Connect all clients before any sends its hello. A full listen backlog can delay a connection,
    // and the queue must not drain meanwhile.
    let mut flood = Vec::from_iter((0..FLOOD_SIZE).map(|_| RawClient::connect(server.address())));
    for (number, client) in flood.iter_mut().enumerate() {
        client.send_line(&format!("H 1 auth=h:{number}"));
    }

    // Some clients are refused and disconnected. The node may read the connections in any order.
    let index = wait_for("a busy reply", || flood.iter().position(has_busy_reply));
    let mut refused = flood.remove(index);
    refused.read_line();
    refused.expect_eof();

    // Each refusal is counted both as an error and as a reached limit.
    let node = view(&server).status().expect("server running");
    let mut errors = node.counters.errors();
    let (_, busy) = errors
        .find(|(code, _)| *code == ErrorCode::Busy)
        .expect("busy counter");
    assert!(busy > 0);
    assert_eq!(node.counters.limit(Limit::AuthQueue), busy);

    // The cached password and a plain one still work.
    log_in();
    let mut root = hello(&server, "root", '1');
    root.acquire("A k 30 -");

    // The flood's other passwords are checked, and rejected.
    let mut replies = flood.iter_mut().map(RawClient::read_line);
    let checked = replies.find(|reply| !reply.starts_with("E H - busy "));
    assert_eq!(checked.unwrap(), "E H - auth wrong or missing secret");
}
