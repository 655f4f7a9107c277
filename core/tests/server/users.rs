//! Authentication, permissions and reloading of the users file.

use crate::nodes::server_with;
use fairlock::__internal::engine::metrics::Limit;
use fairlock::__internal::protocol::ErrorCode;
use fairlock::__internal::server::{hash_secret, view};
use fairlock::Server;
use fairlock_test_support::{RawClient, TempDir, eventually, token, until, wait_for};
use std::io::Write;
use std::path::PathBuf;

/// A temporary users file, deleted on drop.
pub(crate) struct UsersFile(TempDir);

impl UsersFile {
    pub(crate) fn new(name: &str, text: &str) -> UsersFile {
        let file = UsersFile(TempDir::new(name));
        file.write(text);
        file
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.0.join("users.toml")
    }

    fn write(&self, text: &str) {
        self.0.write("users.toml", text);
    }

    pub(crate) fn server(&self, secret: Option<&str>) -> Server {
        server_with(|settings| {
            settings.users_file = Some(self.path());
            settings.secret = secret.map(fairlock::server::Secret::new);
        })
    }
}

/// Returns an entry of a users file, with the password `of-{name}`.
pub(crate) fn user(name: &str, key_prefixes: &[&str], permissions: &[&str]) -> String {
    format!(
        "[[user]]\nname = \"{name}\"\nsecret = \"of-{name}\"\n\
         key_prefixes = {key_prefixes:?}\npermissions = {permissions:?}\n"
    )
}

fn hello(server: &Server, name: &str, digit: char) -> RawClient {
    let mut client = RawClient::connect(server.address());
    let id = digit.to_string().repeat(32);
    let reply = client.request(&format!("H 1 id={id} name={name} auth={name}:of-{name}"));
    assert!(reply.starts_with("H 1 role=active"), "{reply}");
    client
}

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
        reply.split(' ').nth(5) == Some(&count)
    });
}

/// Sends every kind of request for the free `key` as the user `name`. Only the `allowed` opcodes
/// and those that need no permission may pass.
fn assert_permissions(server: &Server, name: &str, key: &str, allowed: &str) {
    const NEED_NO_PERMISSION: &str = "CPS";

    let mut client = hello(server, name, '1');
    for line in [
        format!("A {key} 30 -"),
        format!("A {key} 600.5 0.001 #1"),
        format!("R {key} 5"),
        format!("K {key} 5 30"),
        format!("D {key} 5 30"),
        format!("C {key} #7"),
        format!("I {key}"),
        format!("W {key} 1"),
        format!("B {key} 1"),
        format!("O {key} #8"),
        format!("L {key} 5"),
        "G list".to_owned(),
        "P".to_owned(),
        "S".to_owned(),
    ] {
        let opcode = &line[..1];
        let reply = client.request(&line);
        let context = format!("{name}: {line}: {reply}");

        if !allowed.contains(opcode) && !NEED_NO_PERMISSION.contains(opcode) {
            let subject = if opcode == "G" { "-" } else { key };
            let tag = line.find(" #").map_or("", |start| &line[start..]);
            let denial = format!("E {opcode} {subject} denied{tag} ");
            assert!(reply.starts_with(&denial), "{context}");
        } else if opcode == "G" {
            // The request is authorized, but only a Raft cluster has members.
            assert!(reply.starts_with("E G - member "), "{context}");
        } else if opcode == "A" {
            let release = format!("R {key} {}", token(&reply));
            assert_eq!(client.request(&release), format!("R {key} ok"));
        } else {
            assert!(!reply.starts_with('E'), "{context}");
        }
    }
}

#[test]
fn permission_matrix() {
    let all = &["lock", "inspect", "list", "release_others"];
    let text = user("lock", &["ci:"], &["lock"])
        + &user("inspect", &["ci:"], &["inspect"])
        + &user("list", &["ci:"], &["list"])
        + &user("operator", &["ci:"], &["release_others"])
        + &user("nothing", &["ci:"], &[])
        + &user("no-key", &[], all)
        + &user("all", &["ci:"], all)
        + &user("root", &[""], all);
    let file = UsersFile::new("permissions", &text);
    let server = file.server(Some("plain"));

    // The opcodes that each user may send for a key inside and outside its prefix.
    let every_opcode = "ARKDIWBOLG";
    for (name, inside_prefix, outside_prefix) in [
        ("lock", "ARKD", ""),
        ("inspect", "IWBO", ""),
        ("list", "L", "L"),
        ("operator", "RKD", ""),
        ("nothing", "", ""),
        ("no-key", "L", "L"),
        ("all", "ARKDIWBOL", "L"),
        ("root", every_opcode, every_opcode),
    ] {
        assert_permissions(&server, name, "ci:1", inside_prefix);
        assert_permissions(&server, name, "c%20i:1", outside_prefix);
    }

    // The shared secret allows everything.
    let mut client = RawClient::connect(server.address());
    client.request("H 1 auth=plain");
    assert!(client.request("A anything 30 -").starts_with("A anything "));
}

#[test]
fn grants_belong_to_users() {
    let text = user("a", &["k"], &["lock"])
        + &user("b", &["k"], &["lock"])
        + &user("operator", &["k"], &["release_others"]);
    let file = UsersFile::new("others", &text);
    let server = file.server(None);
    let mut holder = hello(&server, "a", '1');
    let token = holder.acquire("A k 30 - #1");

    let mut other = hello(&server, "b", '2');
    let release = format!("R k {token}");
    let renew = format!("K k {token} 60");
    for line in [&release, &renew] {
        let opcode = &line[..1];
        let reply = other.request(line);
        assert!(
            reply.starts_with(&format!("E {opcode} k denied ")),
            "{reply}"
        );
    }

    let mut same_user = hello(&server, "a", '3');
    assert_eq!(same_user.request(&renew), "K k ok");
    assert_eq!(same_user.request(&release), "R k ok");
    assert_eq!(holder.read_line(), format!("! ended k {token}"));
    assert_eq!(other.request(&release), "R k stale");

    let token = holder.acquire("A k 30 - #2");
    let mut operator = hello(&server, "operator", '4');
    assert_eq!(operator.request(&format!("K k {token} 60")), "K k ok");
    assert_eq!(operator.request(&format!("R k {token}")), "R k ok");
    assert!(operator.request("A k 30 -").starts_with("E A k denied "));

    // Ownership does not depend on a client ID.
    let mut anonymous = RawClient::connect(server.address());
    anonymous.request("H 1 auth=a:of-a");
    let token = anonymous.acquire("A k 30 -");
    let mut another = RawClient::connect(server.address());
    another.request("H 1 auth=a:of-a");
    assert_eq!(another.request(&format!("R k {token}")), "R k ok");
}

#[test]
fn list_is_filtered_by_key_prefixes() {
    let text = user("some", &["a:", "b:"], &["list"])
        + &user("none", &[], &["list"])
        + &user("root", &[""], &["lock"]);
    let file = UsersFile::new("list", &text);
    let server = file.server(None);

    let mut root = hello(&server, "root", '1');
    for key in ["a:1", "a:2", "b:1", "c:1", "a%20:", "a"] {
        root.acquire(&format!("A {key} 30 -"));
    }

    for (name, prefix, keys) in [
        ("some", "-", &["a:1", "a:2", "b:1"][..]),
        ("some", "a", &["a:1", "a:2"]),
        ("some", "c", &[]),
        ("none", "-", &[]),
    ] {
        let mut reader = hello(&server, name, '2');
        reader.send_line(&format!("L {prefix} 100"));
        let mut found = Vec::new();
        let last = loop {
            let line = reader.read_line();
            match line.strip_prefix("l ") {
                Some(row) => found.push(row.split(' ').next().unwrap_or_default().to_owned()),
                None => break line,
            }
        };
        found.sort();
        assert_eq!(found, keys, "{name} {prefix}");
        assert_eq!(last, format!("L {prefix} {}", keys.len()));
    }
}

#[test]
fn pipelined_requests_wait_for_auth() {
    let hash = hash_secret(b"of-h").expect("hash");
    let text = format!("[[user]]\nname = \"h\"\nsecret_hash = \"{hash}\"\nkey_prefixes = [\"\"]\n");
    let file = UsersFile::new(
        "pipelined",
        &(text + &user("root", &[""], &["inspect", "lock"])),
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
        let tokens = [("k", 1), ("l", 2)].map(|(key, tag)| {
            let reply = client.read_line();
            let token = reply.strip_prefix(&format!("A {key} "));
            let token = token.and_then(|rest| rest.strip_suffix(&format!(" #{tag}")));
            token.unwrap_or_else(|| panic!("{reply}")).to_owned()
        });
        assert_eq!(client.read_line(), "P #3");
        for (key, token) in ["k", "l"].into_iter().zip(tokens) {
            assert_eq!(
                client.request(&format!("R {key} {token}")),
                format!("R {key} ok")
            );
        }
    }

    let mut silent = RawClient::connect(server.address());
    assert!(silent.request("A k 30 -").starts_with("E A k auth "));
    silent.expect_eof();
}

/// Neither waits for the reply nor consumes it.
fn has_busy_reply(client: &RawClient) -> bool {
    let socket = client.socket();
    let mut reply = [0; 16];
    socket.set_nonblocking(true).expect("set mode");
    let len = socket.peek(&mut reply).unwrap_or(0);
    socket.set_nonblocking(false).expect("set mode");
    reply[..len].starts_with(b"E H - busy ")
}

#[test]
fn password_flood_spares_cached_users() {
    fairlock_test_support::allow_open_files(4096);
    let hash = hash_secret(b"of-h").expect("hash");
    let text = format!("[[user]]\nname = \"h\"\nsecret_hash = \"{hash}\"\nkey_prefixes = [\"\"]\n");
    let file = UsersFile::new("flood", &(text + &user("root", &[""], &["lock"])));
    let server = file.server(None);

    let log_in = || {
        let mut client = RawClient::connect(server.address());
        let reply = client.request("H 1 auth=h:of-h");
        assert!(reply.starts_with("H 1 role=active"), "{reply}");
    };
    // The first login caches the password.
    log_in();

    // The flood far exceeds the 64 password checks that the server queues for one host.
    // A full listen backlog delays a connection, and the queue must not drain meanwhile.
    let mut flood = Vec::from_iter((0..400).map(|_| RawClient::connect(server.address())));
    for (number, client) in flood.iter_mut().enumerate() {
        client.send_line(&format!("H 1 auth=h:{number}"));
    }

    // The node may read the connections in any order.
    let index = wait_for("a busy reply", || flood.iter().position(has_busy_reply));
    let mut refused = flood.remove(index);
    refused.read_line();
    refused.expect_eof();

    let node = view(&server).status().expect("server running");
    let busy = node
        .counters
        .errors()
        .find(|(code, _)| *code == ErrorCode::Busy);
    let busy = busy.expect("busy counter").1;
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

#[test]
fn reload_restricts_open_connections() {
    let all = &["lock", "inspect", "list"];
    let root = user("root", &[""], all);
    let file = UsersFile::new("less", &(user("a", &["k", "l"], &["lock"]) + &root));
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

    // After an invalid file, `a` loses the prefix `k` and gains the permission to inspect.
    file.write("[[user]]\nname = \"a\"\n");
    reload_invalid_file(&server);
    file.write(&(user("a", &["l"], &["lock", "inspect"]) + &root));
    server.reload();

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

#[test]
fn revoked_user_keeps_locks_but_not_waiters() {
    let root = user("root", &[""], &["lock", "inspect"]);
    let a = user("a", &[""], &["lock"]);
    let before = a.clone() + &user("removed", &[""], &["lock"]) + &root;
    let file = UsersFile::new("removed", &before);
    let server = file.server(None);

    let mut root_client = hello(&server, "root", '3');
    let mut clients = [("a", '1'), ("removed", '2')].map(|(name, digit)| {
        let mut client = hello(&server, name, digit);
        let token = client.acquire(&format!("A of-{name} 30 - #1"));
        (name, client, token)
    });
    root_client.acquire("A k 30 -");
    for (_, client, _) in &mut clients {
        client.send_line("A k 30 0 #2");
    }
    until_queued(&mut root_client, "k", 2);

    // The password of `a` changes, and the other user is removed.
    file.write(&(a.replace("of-a", "another") + &root));
    server.reload();
    for (_, client, _) in &mut clients {
        assert!(client.read_line().starts_with("E ? - auth "));
        client.expect_eof();
    }

    until_queued(&mut root_client, "k", 0);
    for (name, _, token) in &clients {
        let held = root_client.request(&format!("I of-{name}"));
        assert!(
            held.starts_with(&format!("I of-{name} held {token} ")),
            "{held}"
        );
    }

    // The old passwords fail, and the new one gives `a` access to its lock.
    for auth in ["removed:of-removed", "a:of-a"] {
        let mut client = RawClient::connect(server.address());
        assert_eq!(
            client.request(&format!("H 1 auth={auth}")),
            "E H - auth wrong or missing secret"
        );
    }
    let mut a = RawClient::connect(server.address());
    let id = "1".repeat(32);
    let reply = a.request(&format!("H 1 id={id} auth=a:another"));
    assert!(reply.starts_with("H 1 "));
    let (_, _, token) = &clients[0];
    assert_eq!(a.request(&format!("R of-a {token}")), "R of-a ok");
}

#[test]
fn revocation_applies_to_blocked_client() {
    let root = user("root", &[""], &["lock", "inspect"]);
    let removed = user("removed", &[""], &["lock", "inspect"]);
    let file = UsersFile::new("unread", &(removed + &root));
    let server = file.server(None);

    let mut root_client = hello(&server, "root", '3');
    let token = root_client.acquire("A k 30 -");
    let mut removed = RawClient::connect(server.address());
    let reply = removed.request("H 1 auth=removed:of-removed");
    assert!(reply.starts_with("H 1 "));
    removed.send_line("A k 30 0");
    until_queued(&mut root_client, "k", 1);

    let lines = "S\n".repeat(1 << 10);
    removed
        .socket()
        .set_nonblocking(true)
        .expect("set socket option");

    // Write until backpressure has filled the socket buffers in both directions, which many failed
    // writes in a row indicate. Be quick, because the kernel closes a connection that is full for
    // 10 s.
    let mut failed_writes = 0;
    while failed_writes < 100 {
        if removed.socket().write(lines.as_bytes()).is_ok() {
            failed_writes = 0;
        } else {
            failed_writes += 1;
            // The round trip gives the server a chance to read more.
            root_client.expect_no_reply();
        }
    }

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
    let file = UsersFile::new("seen", &user("a", &[""], &["lock"]));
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
