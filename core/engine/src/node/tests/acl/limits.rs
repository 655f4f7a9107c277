//! Limits on memory and leases, which apply to each user.

use super::*;

/// A `max_memory` that one call of [`fill`] exceeds.
const MAX_MEMORY: u64 = 65_536;

/// Sends 200 requests, in which `{}` stands for a number, and returns the first error.
fn fill(server: &mut Harness, client: SocketId, request: &str) -> String {
    let lines = (1..=200).map(|number| request.replace("{}", &number.to_string()));
    let replies = server.request(client, &Vec::from_iter(lines).join("\n"));
    let error = replies.lines().find(|reply| reply.starts_with("E "));
    error.expect("a request is rejected").to_owned()
}

#[test]
fn restricted_user_gets_half_of_max_memory() {
    // The memory is used by exclusive holders, waiters, shared holders or observers.
    for request in [
        "A k{} 30 -",
        "A k 30 0",
        "A k 30 - mode=shared",
        "O k - #{}",
    ] {
        let mut server = Harness::start(|config| {
            let app = user("app", "pw", &[Permission::Lock, Permission::Inspect]);
            config.users = Some(vec![user("root", "pw", &Permission::ALL), app]);
            config.engine.max_memory = MAX_MEMORY;
        });
        let app = login(&mut server, "auth=app:pw");
        let second = login(&mut server, "auth=app:pw");
        let root = login(&mut server, "auth=root:pw");

        // The limit covers all connections of the user.
        let user_limit = " user's max_memory reached: 32768 bytes";
        assert!(
            fill(&mut server, app, request).ends_with(user_limit),
            "{request}"
        );
        let reply = server.request(second, "A other 30 -");
        assert!(reply.ends_with(user_limit));

        // An unrestricted user can use the rest.
        server.acquire(root, "A other 30 -");
        let reply = fill(&mut server, root, "A root{} 30 -");
        assert!(
            reply.ends_with(" busy max_memory reached: 65536 bytes"),
            "{reply}"
        );

        let hits = |limit| server.counters().limit(limit);
        assert!(hits(Limit::UserMemory) > 0);
        assert!(hits(Limit::Memory) > 0);
    }
}

#[test]
fn observers_are_charged_until_they_end() {
    let mut server = Harness::start(|config| config.engine.max_memory = MAX_MEMORY);
    let client = server.connect();
    let error = fill(&mut server, client, "O k - #{}");
    assert!(error.contains(" max_memory reached: "), "{error}");

    // A retry replaces its observer, so it needs no more memory.
    assert_eq!(server.request(client, "O k - #1.1"), "");

    server.input(Input::Closed(client));
    assert_eq!(server.node.engine().stats().memory_used, 0);
}

#[test]
fn reload_changes_user_limits() {
    let mut server = start();
    let app = login(&mut server, "auth=app:pw");
    let token = server.acquire(app, "A k 30 -");
    let limited = |bytes| {
        let app = user("app", "pw", &[Permission::Lock]);
        Input::UsersReloaded(vec![app.with_limits(Some(bytes), Some(Millis(10_000)))])
    };

    // The first memory limit leaves no room for a second lock, and the next one does.
    server.input(limited(1000));
    let reply = server.request(app, "A j 10 -");
    assert_eq!(reply, "E A j busy user's max_memory reached: 1000 bytes");

    server.input(limited(100_000));
    server.acquire(app, "A j 10 -");

    // `max_lease` applies to acquires, `min_hold`, renewals and attaches.
    for request in [
        "A i 11 -".to_owned(),
        "A i 1 - min_hold=11".to_owned(),
        format!("K k {token} 11"),
        format!("D k {token} 11"),
    ] {
        let reply = server.request(app, &request);
        let text = " exceeds the user's max_lease of 10 seconds, got 11";
        assert!(reply.ends_with(text), "{reply}");
    }
}

#[test]
fn deferred_requests_are_bounded_per_user() {
    // The node has not reached its peer, so it defers requests.
    let Pair {
        nodes: [mut server, _],
        ..
    } = Pair::new(|config| {
        let users = ["a", "b"].map(|name| user(name, "pw", &[Permission::Lock]));
        config.users = Some(users.into());
        config.engine.max_memory = MAX_MEMORY;
    });
    let a = login(&mut server, "auth=a:pw");
    let b = login(&mut server, "auth=b:pw");

    // A user gets half of `max_memory`, and may defer a quarter of that.
    assert!(fill(&mut server, a, "A k 30 0").ends_with(" exceed 8192 bytes"));
    assert_eq!(server.request(b, "A k 30 0"), "");
}
