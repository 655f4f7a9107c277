//! What timeouts and `I` reveal about a wait, and to whom.

use super::harness::{Harness, assert_prefix};
use crate::SocketId;
use crate::acl::{Credential, Permission, User};
use crate::secret::Secret;
use fairlock_protocol::Key;

fn start_with_users() -> Harness {
    let user = |name: &str, permissions, prefixes| {
        let credential = Credential::Password(Secret::new("pw"));
        User::new(name.to_owned(), vec![credential], permissions, prefixes)
    };
    let only_x = vec![Key::encode(b"x").expect("key")];
    let users = vec![
        user("root", &Permission::ALL, None),
        user("blind", &[Permission::Lock], None),
        user("x", &Permission::ALL, Some(only_x)),
    ];
    Harness::start(|config| config.users = Some(users))
}

fn hello(server: &mut Harness, fields: &str) -> SocketId {
    let client = server.connect();
    assert_prefix(&server.request(client, &format!("H 1 {fields}")), "H 1 ");
    client
}

#[test]
fn timeout_names_oldest_holder_and_position() {
    let mut server = start_with_users();
    let [first, second, waiter] = ["first", "second", "waiter"]
        .map(|name| hello(&mut server, &format!("name={name} auth=root:pw")));
    let token = server.acquire(first, "A k 30 0 mode=shared");
    server.advance(1000);
    server.acquire(second, "A k 30 0 mode=shared");
    server.request(second, "A k 30 0");
    let holder = format!(
        "token={token} remaining=29 waiters=1 name=first address=10.0.0.2:1 mode=shared holders=2"
    );
    assert_prefix(
        &server.request(waiter, "A k 30 -"),
        &format!("T k {holder}"),
    );

    let blind = hello(&mut server, "auth=blind:pw");
    assert_eq!(server.request(blind, "A k 30 -\nA k 30 3"), "T k");
    server.request(waiter, "A k 30 2");
    server.advance(4000);
    let reply = server.read(waiter);
    assert_prefix(&reply, &format!("T k position=3 token={token} "));
    assert!(reply.contains(" age=3"), "{reply}");
    assert_eq!(server.read(blind), "T k");
}

#[test]
fn position_is_omitted_in_the_middle_of_a_long_queue() {
    let mut server = Harness::start(|_| {});
    let client = hello(&mut server, "name=a");
    server.acquire(client, "A k 30 0");
    for position in 1..=202 {
        let wait = match position {
            101 => 1,
            102 => 2,
            100 => 3,
            _ => 0,
        };
        server.request(client, &format!("A k 30 {wait}"));
    }
    server.advance(10);
    for expected in ["T k token=", "T k token=", "T k position=100 token="] {
        server.advance(1000);
        assert_prefix(&server.read(client), expected);
    }
}

#[test]
fn inspect_shows_the_waits_that_the_user_may_inspect() {
    let mut server = start_with_users();
    let [a, b] = ["a", "b"].map(|name| hello(&mut server, &format!("name={name} auth=root:pw")));
    server.acquire(a, "A x 30 0");
    server.acquire(b, "A y 30 0");
    server.request(a, "A y 30 0");
    server.request(b, "A x 30 0");
    server.advance(5000);
    let rows = [
        "i y 5 a 10.0.0.2:1 b 10.0.0.2:2 #1\n",
        "i x 5 b 10.0.0.2:2 a 10.0.0.2:1 #1\n",
    ];
    assert_prefix(&server.request(a, "I x #1"), &(rows.concat() + "I x held "));
    let limited = hello(&mut server, "auth=x:pw");
    assert_prefix(
        &server.request(limited, "I x #1"),
        &format!("{}I x held ", rows[1]),
    );
    let waits = &server.node.status().deadlocks[0].waits;
    assert_eq!(
        (&*waits[0].key, waits[0].blocker_name.as_deref()),
        (&b"y"[..], Some(&b"b"[..]))
    );
}

#[test]
fn connection_without_hello_gets_plain_replies() {
    let mut server = Harness::start(|_| {});
    let [a, b] = [(); 2].map(|()| server.connect());
    server.acquire(a, "A x 30 0");
    server.acquire(b, "A y 30 0");
    server.request(a, "A y 30 0\nA y 30 1");
    server.request(b, "A x 30 0 campaign=1");
    server.advance(10_000);
    assert_eq!(
        (&*server.read(a), server.node.status().deadlocks.len()),
        ("T y", 0)
    );
    server.request(b, "A x 30 0");
    server.advance(6000);
    assert_eq!(server.node.status().deadlocks.len(), 1);
    assert_prefix(&server.request(a, "I x"), "I x held ");
}
