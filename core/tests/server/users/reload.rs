//! The effect of a changed users file on open and new connections.

use super::{UsersFile, client_id, hello, user};
use fairlock::__internal::server::view;
use fairlock::Server;
use fairlock_test_support::{RawClient, eventually, until};
use std::io::Write;

/// Requests a reload, and waits until the server has rejected the file.
fn reload_invalid_file(server: &Server) {
    server.reload();
    eventually("the reload to fail", || {
        let files = view(server).reload_status();
        files.iter().any(|(_, file)| file.error.is_some())
    });
}

/// Waits until the held `key` has `count` waiters. Unlike `until_waiting`, it requires a holder.
fn until_queued(client: &mut RawClient, key: &str, count: usize) {
    let count = count.to_string();
    until(client, &format!("I {key}"), |reply| {
        // The reply is `I key held token remaining waiters …`.
        reply.split(' ').nth(5) == Some(&count)
    });
}

#[test]
fn reload_restricts_open_connections() {
    let all = &["lock", "inspect", "list"];
    let root = user("root", &[""], all);
    let file = UsersFile::new("restricted", &(user("a", &["k", "l"], &["lock"]) + &root));
    let server = file.server(None);

    // User `a` holds `k` and `l`, and waits for `k2` and `l2`.
    let mut root_client = hello(&server, "root", '3');
    let k2 = root_client.acquire("A k2 30 -");
    let l2 = root_client.acquire("A l2 30 -");
    let mut a = hello(&server, "a", '1');
    let k = a.acquire("A k 30 - #1");
    let l = a.acquire("A l 30 - #2");
    a.send_line("A k2 30 0 #3");
    a.send_line("A l2 30 0 #4");
    until_queued(&mut root_client, "k2", 1);
    until_queued(&mut root_client, "l2", 1);

    // After an invalid file, whose user has no secret, `a` loses the prefix `k` and gains the
    // permission to inspect.
    file.write("[[user]]\nname = \"a\"\n");
    reload_invalid_file(&server);
    file.write(&(user("a", &["l"], &["lock", "inspect"]) + &root));
    server.reload();

    // The waiter for the forbidden key is rejected. The other one is served in its turn.
    assert_eq!(
        a.read_line(),
        "E A k2 denied #3 no permission to lock this key"
    );
    until_queued(&mut root_client, "k2", 0);

    assert_eq!(root_client.request(&format!("R l2 {l2}")), "R l2 ok");
    let granted = a.read_line();
    assert!(
        granted.starts_with("A l2 ") && granted.ends_with(" #4"),
        "the permitted waiter stays queued: {granted}"
    );

    // New requests follow the new file, even those for a lock that `a` already holds.
    assert!(a.request("A k 30 -").starts_with("E A k denied "));
    assert!(
        a.request("I l").starts_with("I l held "),
        "the new permission applies"
    );
    assert!(
        a.request(&format!("K k {k} 30"))
            .starts_with("E K k denied ")
    );
    assert_eq!(a.request(&format!("K l {l} 30")), "K l ok");
    assert_eq!(
        a.request(&format!("R k {k}")),
        "R k ok",
        "a user can always release its own grant"
    );
    assert_eq!(root_client.request(&format!("R k2 {k2}")), "R k2 ok");

    // A user with access to all keys can be restricted too.
    file.write(&(user("a", &["l"], &["lock"]) + &user("root", &["l"], all)));
    server.reload();
    until(&mut root_client, "I k", |reply| {
        reply.starts_with("E I k denied ")
    });
    assert!(root_client.request("I l").starts_with("I l held "));
}

/// A client of `user` that holds the key `of-{user}`.
struct Holder {
    user: &'static str,
    client: RawClient,
    token: u64,
}

impl Holder {
    /// Connects with a client ID that repeats `digit`, and acquires the key.
    fn new(server: &Server, user: &'static str, digit: char) -> Holder {
        let mut client = hello(server, user, digit);
        let token = client.acquire(&format!("A of-{user} 30 - #1"));
        Holder {
            user,
            client,
            token,
        }
    }
}

#[test]
fn revoked_user_keeps_locks_but_not_waiters() {
    let root = user("root", &[""], &["lock", "inspect"]);
    let a = user("a", &[""], &["lock"]);
    let before = a.clone() + &user("removed", &[""], &["lock"]) + &root;
    let file = UsersFile::new("removed", &before);
    let server = file.server(None);

    // Each of the two users holds a lock of its own, and waits for `k`.
    let mut root_client = hello(&server, "root", '3');
    let mut holders = [
        Holder::new(&server, "a", '1'),
        Holder::new(&server, "removed", '2'),
    ];
    root_client.acquire("A k 30 -");
    for Holder { client, .. } in &mut holders {
        client.send_line("A k 30 0 #2");
    }
    until_queued(&mut root_client, "k", 2);

    // The password of `a` changes, and the other user is removed.
    file.write(&(a.replace("of-a", "another") + &root));
    server.reload();
    for Holder { client, .. } in &mut holders {
        assert!(client.read_line().starts_with("E ? - auth "));
        client.expect_eof();
    }

    // Their waiters are gone, but their locks remain.
    until_queued(&mut root_client, "k", 0);
    for Holder { user, token, .. } in &holders {
        let held = root_client.request(&format!("I of-{user}"));
        assert!(
            held.starts_with(&format!("I of-{user} held {token} ")),
            "{held}"
        );
    }

    // The old passwords fail.
    for auth in ["removed:of-removed", "a:of-a"] {
        let mut client = RawClient::connect(server.address());
        assert_eq!(
            client.request(&format!("H 1 auth={auth}")),
            "E H - auth wrong or missing secret"
        );
    }

    // The new password gives `a` access to its lock. It reconnects with the client ID from above.
    let mut a = RawClient::connect(server.address());
    let id = client_id('1');
    let reply = a.request(&format!("H 1 id={id} auth=a:another"));
    assert!(reply.starts_with("H 1 "));
    let [Holder { token, .. }, _removed] = &holders;
    assert_eq!(a.request(&format!("R of-a {token}")), "R of-a ok");
}

/// Sends status requests on `client` without reading the replies, until backpressure has filled the
/// socket buffers in both directions. `other` is another connection to the same server.
///
/// This must not sleep, because the kernel closes a connection that is full for 10 s.
fn fill_socket_buffers(client: &RawClient, other: &mut RawClient) {
    /// This many failed writes in a row indicate that the buffers stay full. It is empirical.
    const FAILURES_WHEN_FULL: u32 = 100;
    const REQUESTS_PER_WRITE: usize = 1024;

    let requests = "S\n".repeat(REQUESTS_PER_WRITE);
    let mut socket = client.socket();
    socket.set_nonblocking(true).expect("set socket option");

    let mut failures = 0;
    while failures < FAILURES_WHEN_FULL {
        let written = socket.write(requests.as_bytes());
        if written.is_ok() {
            failures = 0;
        } else {
            failures += 1;
            // The round trip gives the server a chance to read more.
            other.expect_no_reply();
        }
    }
}

/// A client must not escape a revocation by leaving its replies unread, so that the server stops
/// reading from it.
#[test]
fn revocation_applies_to_blocked_client() {
    let root = user("root", &[""], &["lock", "inspect"]);
    let removed = user("removed", &[""], &["lock", "inspect"]);
    let file = UsersFile::new("unread", &(removed + &root));
    let server = file.server(None);

    // The user that will be removed waits for `k`.
    let mut root_client = hello(&server, "root", '3');
    let token = root_client.acquire("A k 30 -");
    let mut removed = RawClient::connect(server.address());
    let reply = removed.request("H 1 auth=removed:of-removed");
    assert!(reply.starts_with("H 1 "));
    removed.send_line("A k 30 0");
    until_queued(&mut root_client, "k", 1);

    fill_socket_buffers(&removed, &mut root_client);

    // The reload removes the waiter, so the release leaves the key free.
    file.write(&root);
    server.reload();
    until_queued(&mut root_client, "k", 0);
    assert_eq!(root_client.request(&format!("R k {token}")), "R k ok");
    assert_eq!(root_client.request("I k"), "I k free 0");
    let node = view(&server).status().expect("server running");
    assert_eq!(node.counters.credentials_revoked, 1);
}

#[test]
fn users_file_is_watched() {
    let file = UsersFile::new("watched", &user("a", &[""], &["lock"]));
    let server = file.server(None);
    let mut a = hello(&server, "a", '1');
    a.acquire("A k 30 -");

    // An invalid file changes nothing.
    file.write("nonsense");
    reload_invalid_file(&server);
    let mut second = hello(&server, "a", '2');
    second.expect_no_reply();

    // A valid one takes effect without a request to reload it.
    file.write(&(user("a", &[""], &["lock"]) + &user("b", &[""], &["lock"])));
    eventually("the new user", || {
        let reply = RawClient::connect(server.address()).request("H 1 auth=b:of-b");
        reply.starts_with("H 1 ")
    });

    // The server would have read that file anyway, because it retries after an error. It reads the
    // next one only if it detects the change.
    file.write(&(user("a", &[""], &["lock"]) + &user("third", &[""], &["lock"])));
    eventually("the third user", || {
        let reply = RawClient::connect(server.address()).request("H 1 auth=third:of-third");
        reply.starts_with("H 1 ")
    });

    // The first connection has stayed open through all the reloads.
    a.expect_no_reply();
}

#[test]
fn removing_last_user_takes_effect() {
    let file = UsersFile::new("last", &user("a", &[""], &["lock"]));
    let server = file.server(None);
    let mut a = hello(&server, "a", '1');

    file.write("# nobody\n");
    server.reload();
    assert!(a.read_line().starts_with("E ? - auth "));

    // Neither this server nor a new one admits anybody.
    for server in [server, file.server(None)] {
        for line in ["H 1 auth=a:of-a", "H 1"] {
            let reply = RawClient::connect(server.address()).request(line);
            assert!(reply.starts_with("E H - auth "), "{reply}");
        }
    }
}
