//! Limits on the memory of the node, and on the memory and the leases of each user.

use super::*;

/// A `max_memory` that one call of [`fill`] exceeds.
const MAX_MEMORY: u64 = 65_536;

/// Sends enough requests to exceed a memory limit, and returns the first error. In `request`, `{}`
/// stands for the request's number.
fn fill(server: &mut Harness, client: SocketId, request: &str) -> String {
    // A request counts as more than 1000 bytes. A deferred one counts as more than 250, but its
    // limit is an eighth of `MAX_MEMORY`.
    const REQUESTS: usize = 200;

    let lines = (1..=REQUESTS).map(|number| request.replace("{}", &number.to_string()));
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
        let user_limit = format!(" user's max_memory reached: {} bytes", MAX_MEMORY / 2);
        let error = fill(&mut server, app, request);
        assert!(error.ends_with(&user_limit), "{request}: {error}");
        let error = server.request(second, "A other 30 -");
        assert!(error.ends_with(&user_limit), "{request}: {error}");

        // An unrestricted user can use the rest.
        server.acquire(root, "A other 30 -");
        let node_limit = format!(" busy max_memory reached: {MAX_MEMORY} bytes");
        let error = fill(&mut server, root, "A root{} 30 -");
        assert!(error.ends_with(&node_limit), "{request}: {error}");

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
        let max_lease = Millis(10_000);
        Input::UsersReloaded(vec![app.with_limits(Some(bytes), Some(max_lease))])
    };

    // A lock counts as more than 1000 bytes, so only the second limit leaves room for another.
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

    // The caller of a plain acquire has never seen this number.
    let reply = server.request(app, "A i 30 -");
    let text = "got 30, which is the default; set a shorter lease";
    assert!(reply.ends_with(text), "{reply}");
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
    let limit = MAX_MEMORY / 2 / 4;
    let error = fill(&mut server, a, "A k 30 0");
    assert!(
        error.ends_with(&format!(" exceed {limit} bytes")),
        "{error}"
    );

    // Another user's request is still deferred, and so gets no reply yet.
    assert_eq!(server.request(b, "A k 30 0"), "");
}
