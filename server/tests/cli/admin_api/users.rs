//! The metrics with a `user` label, and `/users.json`.

use super::{AdminServer, hold};
use fairlock_test_support::{Cluster, Process, RawClient, TempDir, eventually, wait_for};
use serde_json::{Value, json};

/// With `--insecure`, the JSON needs no admin secret.
const ADMIN: [&str; 3] = ["--admin", "127.0.0.1:0", "--insecure"];

/// Returns an entry of a users file. The user's passwords are its name after `new-` and `old-`.
fn user(name: &str) -> String {
    format!(
        "[[user]]\nname = '{name}'\nsecret = ['new-{name}', 'old-{name}']\nkey_prefixes = ['']\n"
    )
}

fn start(users_file: &str) -> AdminServer {
    let arguments = [&ADMIN[..], &["--users-file", users_file]].concat();
    AdminServer::start(&arguments, &[("FAIRLOCK_SECRET", "root")])
}

fn login(server: &AdminServer, auth: &str) -> RawClient {
    let mut client = server.client();
    let reply = client.request(&format!("H 1 auth={auth}"));
    assert!(reply.starts_with("H 1 "), "{reply}");
    client
}

/// Returns the entries of `/users.json`. The first has no user.
fn users(server: &AdminServer) -> Vec<Value> {
    let body = server.json("/users.json");
    body["users"].as_array().expect("a list").clone()
}

#[test]
fn evictions_count_against_the_holder() {
    let dir = TempDir::new("users");
    let server = start(&dir.write("users.toml", &user("a")));
    let token = hold(&mut login(&server, "a:new-a"), b"k");

    let reply = login(&server, "root").request(&format!("R k {token} evict=1"));
    assert!(reply.starts_with("R k ok"), "{reply}");

    let scrape = server.scrape();
    assert_eq!(scrape.value("fairlock_evictions_total"), 1.0);
    let series = r#"fairlock_user_evictions_total{user="a"}"#;
    assert_eq!(scrape.value(series), 1.0);
    assert_eq!(users(&server)[1]["evicted"], 1);
}

#[test]
fn metrics_and_json_describe_each_user() {
    let dir = TempDir::new("users");
    let server = start(&dir.write("users.toml", &(user("b") + &user("a"))));

    // User `a` holds a key, and lets a lease expire.
    let mut a = login(&server, "a:new-a");
    let token = hold(&mut a, b"k");
    a.acquire("A brief 0.001 -");

    // One wait of `b` times out, and another stays. The shared secret holds a key too.
    let mut b = login(&server, "b:old-b");
    assert!(b.request("A k 30 0.001").starts_with("T k"));
    b.send_line("A k 30 0");
    b.expect_no_reply();
    hold(&mut login(&server, "root"), b"j");

    let scrape = wait_for("the expiry", || {
        let scrape = server.scrape();
        (scrape.value("fairlock_leases_expired_total") == 1.0).then_some(scrape)
    });
    // A request on a key of one byte is charged 1,347 bytes.
    for (name, expected) in [
        ("holders", [1.0, 1.0, 0.0]),
        ("requests_waiting", [0.0, 0.0, 1.0]),
        ("memory_used_bytes", [1347.0; 3]),
        ("leases_expired_total", [0.0, 1.0, 0.0]),
        ("failed_waits_total", [0.0, 0.0, 1.0]),
    ] {
        let value = |user| scrape.value(&format!("fairlock_user_{name}{{user=\"{user}\"}}"));
        assert_eq!(["", "a", "b"].map(value), expected, "{name}");
    }
    for (labels, expected) in [
        (r#"user="",position="1""#, 1.0),
        (r#"user="a",position="2""#, 0.0),
        (r#"user="b",position="1""#, 0.0),
        (r#"user="b",position="2""#, 1.0),
    ] {
        let series = format!("fairlock_user_logins_total{{{labels}}}");
        assert_eq!(scrape.value(&series), expected, "{labels}");
    }

    // Ages are in whole milliseconds.
    let oldest_hold = |user| {
        let series = format!("fairlock_user_oldest_hold_seconds{{user=\"{user}\"}}");
        server.scrape().value(&series)
    };
    eventually("the lock has an age", || oldest_hold("a") > 0.0);
    assert_eq!(oldest_hold("b"), 0.0);

    let users = users(&server);
    assert_eq!(users[0]["user"], Value::Null);
    assert_eq!(users[0]["oldest_lock"]["key"], "j");
    assert_eq!(users[1]["oldest_lock"]["token"], token);
    assert_eq!(users[2]["user"], "b");
    assert_eq!(users[2]["waiters"], 1);
    assert_eq!(users[2]["failed_waits"], 1);
    assert_eq!(users[2]["oldest_lock"], Value::Null);
    assert_eq!(users[2]["logins"], json!([0, 1]));
}

#[test]
fn lock_of_a_removed_user_has_no_label() {
    let dir = TempDir::new("users");
    let server = start(&dir.write("users.toml", &user("a")));
    hold(&mut login(&server, "a:new-a"), b"k");

    dir.write("users.toml", &user("b"));
    server.process.signal(rustix::process::Signal::HUP);
    let users = wait_for("the reload", || {
        Some(users(&server)).filter(|users| users[1]["user"] == "b")
    });
    assert_eq!(users[0]["holders"], 1);
    assert_eq!(users[0]["oldest_lock"]["user"], "a");
    assert!(!server.get("/metrics").text().contains("user=\"a\""));
}

#[test]
fn names_are_escaped_in_labels() {
    let dir = TempDir::new("users");
    let server = start(&dir.write("users.toml", &user(r#"a"}\é"#)));

    let series = r#"fairlock_user_holders{user="a\"}\\é"}"#;
    assert_eq!(server.scrape().value(series), 0.0);
}

/// The oldest locks of this many users take several steps to read.
#[test]
fn each_of_many_users_has_its_oldest_lock() {
    const USERS: usize = 600;
    let names: Vec<_> = (0..USERS).map(|number| format!("u{number}")).collect();
    let file: String = names.iter().map(|name| user(name)).collect();
    let dir = TempDir::new("users");
    let server = start(&dir.write("users.toml", &file));

    for name in &names {
        let mut client = login(&server, &format!("{name}:new-{name}"));
        hold(&mut client, name.as_bytes());
    }

    let users = users(&server);
    assert_eq!(users.len(), USERS + 1);
    for user in &users[1..] {
        assert_eq!(user["oldest_lock"]["key"], user["user"]);
    }
}

#[test]
fn figures_survive_a_failover_and_a_restart() {
    for mode in ["priority", "raft"] {
        let dir = TempDir::new("users");
        let file = dir.write("users.toml", &user("a"));
        let cluster = Cluster::stopped(3, &["--cluster-mode", mode, "--users-file", &file]);
        let start_node = |index| {
            let mut command = cluster.command(index);
            command.args(ADMIN).env("FAIRLOCK_SECRET", "root");
            AdminServer::from_process(Process::start(command))
        };
        let is_active = |node: &AdminServer| node.json("/status.json")["role"] == "active";
        let until_lock_is_reported = |node: &AdminServer| {
            eventually("the node reports the lock", || {
                let a = &users(node)[1];
                a["holders"] == 1 && a["memory_used"] == 1347 && a["oldest_lock"]["key"] == "k"
            });
        };

        // Another node can take over meanwhile, so the acquire is retried.
        let mut nodes = Vec::from_iter((0..3).map(start_node));
        let active = wait_for("a grant", || {
            let active = nodes.iter().position(is_active)?;
            let reply = login(&nodes[active], "a:new-a").request("A k 600 -");
            (reply.starts_with("A ") || reply.starts_with("T ")).then_some(active)
        });
        nodes.iter().for_each(until_lock_is_reported);

        drop(nodes.remove(active));
        let successor = wait_for("a failover", || nodes.iter().position(is_active));
        until_lock_is_reported(&nodes[successor]);

        until_lock_is_reported(&start_node(active));
    }
}
