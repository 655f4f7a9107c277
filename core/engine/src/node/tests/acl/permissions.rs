//! What an authenticated user may do, also after a reload changes its permissions.

use super::*;
use crate::node::tests::harness::asynchronous;

/// A token whose term, in the upper 32 bits, is far ahead of the node's.
const FUTURE_TOKEN: u64 = 1000 << 32;
/// An arbitrary client ID, which has 32 hexadecimal digits.
const CLIENT_ID: &str = "11111111111111111111111111111111";

#[test]
fn client_ids_are_scoped_to_users() {
    let mut server = start();
    let root = login(&mut server, &format!("id={CLIENT_ID} auth=root:pw"));
    let app = login(&mut server, &format!("id={CLIENT_ID} auth=app:pw"));
    let token = server.acquire(root, "A k 30 - #1");

    // With the same client ID, another user can neither retry, cancel nor release the grant.
    let replies = server.request(app, &format!("A k 30 - #1.1\nC k #1.2\nR k {token}"));
    assert_prefix(&replies, "T k #1.1\nC k none #1.2\nE R k denied ");
}

/// A hello reports the highest token that the client has seen. A forged one could use up the terms.
#[test]
fn only_unrestricted_users_advance_term() {
    let mut server = start();
    for name in ["app", "root"] {
        let client = login(&mut server, &format!("seen={FUTURE_TOKEN} auth={name}:pw"));
        let token = server.acquire(client, &format!("A {name} 30 -"));
        assert_eq!(token > FUTURE_TOKEN, name == "root");
    }
}

#[test]
fn only_users_that_may_lock_influence_discovery() {
    let mut config = Config::default();
    config.cluster.membership = Membership::new(["a:1", "b:1"], "a:1").expect("membership");
    config.users = Some(vec![
        user("app", "pw", &[Permission::Lock]),
        user("viewer", "pw", &[Permission::Inspect, Permission::List]),
    ]);

    // The peer is absent, so the node serves only after `discovery_timeout`.
    let mut first_run = Harness::new(config.clone(), Durability::Write);
    first_run.advance(DEFAULT_DISCOVERY_TIMEOUT);
    let client = login(&mut first_run, "auth=app:pw");
    let known = first_run.acquire(client, "A k 30 -");
    let unknown = known + 1;

    // After a restart, a client with a known token shortens that wait to `RESTART_GRACE`, unless
    // another client has a token that the journal lacks. A viewer's token has neither effect.
    for (hellos, ends_early) in [
        (&[("viewer", known)][..], false),
        (&[("app", known), ("viewer", unknown)], true),
        (&[("app", known), ("app", unknown)], false),
    ] {
        let disk = first_run.disk.clone();
        // A restart needs other entropy than the first start, whose seed was 0.
        let seed = 1;
        let server = &mut Harness::recover(config.clone(), Durability::Write, seed, disk);
        for (name, seen) in hellos {
            login(server, &format!("seen={seen} auth={name}:pw"));
        }

        // Stop a second after the shortened wait, which is long before the full one ends.
        server.advance(RESTART_GRACE.0 + 1000);
        assert_eq!(server.node.engine().is_active(), ends_early, "{hellos:?}");
    }
}

#[test]
fn deferred_request_uses_reloaded_permissions() {
    let mut server = start();
    // The node defers requests until it has written a term above the client's token.
    server.stalled = Some(DiskQueue::Term);
    let client = login(&mut server, &format!("seen={FUTURE_TOKEN} auth=root:pw"));
    assert_eq!(server.request(client, "A k 30 0"), "");

    server.input(Input::UsersReloaded(vec![user("root", "pw", &[])]));
    server.resume_disk();
    assert_prefix(&server.read(client), "E A k denied ");
}

#[test]
fn reload_interrupts_listing() {
    /// Listing this many keys takes many steps, each of 64 rows.
    const KEYS: usize = 1000;

    let mut server = start();
    let client = login(&mut server, "auth=root:pw");
    for key in 0..KEYS {
        server.acquire(client, &format!("A {key} 30 -"));
    }

    // The blocked socket stalls the listing, and the user loses its permissions meanwhile.
    server.set_window(client, Some(0));
    server.request(client, &format!("L - {KEYS}"));
    server.input(Input::UsersReloaded(vec![user("root", "pw", &[])]));

    server.set_window(client, None);
    let replies = server.read(client);
    assert!(replies.ends_with("\nE L - denied no permission to list keys"));
}

#[test]
fn membership_needs_unrestricted_user() {
    let mut server = start();

    // The requests of `root` are authorized, and fail only because this is a single node.
    for (auth, reply) in [
        ("auth=app:pw", "E G - denied "),
        ("auth=root:pw", "E G - member "),
    ] {
        let client = login(&mut server, auth);
        for line in ["G remove a:1", "G handoff a:1"] {
            assert_prefix(&server.request(client, line), reply);
        }
    }
}

#[test]
fn replicated_state_changes_only_with_permission() {
    let mut pair = Pair::new(|config| {
        asynchronous(config);
        let viewer = [Permission::Inspect, Permission::List];
        config.users = Some(vec![
            user("app", "pw", &[Permission::Lock]),
            user("viewer", "pw", &viewer),
        ]);
    });
    pair.run(STARTUP);

    // One grant is held, and another has outlasted its lease of 1 ms.
    let server = &mut pair.nodes[0];
    let app = login(server, &format!("id={CLIENT_ID} auth=app:pw"));
    let token = server.acquire(app, "A k 30 - #1");
    let stale = server.acquire(app, "A expired 0.001 -");
    server.advance(2);

    // A viewer logs in with the same client ID and a future token.
    let before = server.node.log().last();
    let fields = format!("id={CLIENT_ID} seen={FUTURE_TOKEN} auth=viewer:pw");
    let viewer = login(server, &fields);

    // Neither that nor any of its requests adds a record to the log.
    let mut lines = vec![
        // Cancellations and acquires.
        "C k #1.1\nC free #2.1\nA k 30 - #3.1\nA free 30 0".to_owned(),
        // Queries, and an observer that is then cancelled.
        "I k\nW k 1\nB k 1\nL - 1\nO free - #4\nC free #4.1\nG list\nS".to_owned(),
    ];
    for grant in [format!("k {token}"), format!("expired {stale}")] {
        // Releases, a renewal and an attach.
        lines.push(format!("R {grant}\nR {grant} force=1\nR {grant} evict=1"));
        lines.push(format!("K {grant} 60\nD {grant} 60 #5.1"));
    }
    for line in lines {
        // A malformed request would add no record either, and so prove nothing.
        let replies = server.request(viewer, &line);
        assert!(!replies.contains("syntax"), "{line}");
        assert_eq!(server.node.log().last(), before, "{line}");
    }

    // A user that has lost the permission can still withdraw its own request.
    server.input(Input::UsersReloaded(vec![user("app", "pw", &[])]));
    assert_eq!(server.request(app, "C k #1.1"), "C k ok #1.1");
}

#[test]
fn observers_and_holder_listings_need_inspect() {
    let mut server = start();
    let app = login(&mut server, "auth=app:pw");
    let root = login(&mut server, "auth=root:pw");

    assert_prefix(&server.request(app, "O k #1"), "E O k denied #1 ");
    assert_prefix(&server.request(app, "B k 1"), "E B k denied ");
    assert_eq!(server.request(root, "O k - #1"), "");

    // Losing the permission ends an observer that is already waiting.
    let users = ["app", "root"].map(|name| user(name, "pw", &[Permission::Lock]));
    server.input(Input::UsersReloaded(users.into()));
    assert_prefix(&server.read(root), "E O k denied #1 ");

    // It is not notified of a later change.
    server.acquire(app, "A k 30 -");
    assert_eq!(server.read(root), "");
}

/// A node remembers the release of an unknown token, in case a merge brings that grant later.
/// This must not let a user release another's lock.
#[test]
fn remembered_releases_are_authorized() {
    let mut pair = Pair::new(|config| {
        asynchronous(config);
        config.users = Some(vec![
            user("alice", "pw", &[Permission::Lock]),
            user("mallory", "pw", &[Permission::Lock]),
            user("root", "pw", &Permission::ALL),
        ]);
    });
    pair.run(STARTUP);

    // After a partition, both nodes are active.
    pair.isolate(0);
    pair.run(SETTLE);

    // Each user releases Alice's key of the same name, on the side that does not know the grant.
    let cases = [("mallory", "held"), ("alice", "free"), ("root", "free")];
    let alice = login(&mut pair.nodes[1], "auth=alice:pw");
    for (name, _) in cases {
        let token = pair.nodes[1].acquire(alice, &format!("A {name} 60 -"));
        let client = login(&mut pair.nodes[0], &format!("auth={name}:pw"));
        let reply = pair.nodes[0].request(client, &format!("R {name} {token}"));
        assert_eq!(reply, format!("R {name} stale"));
    }

    // The merge applies only the releases of the owner and of the unrestricted user.
    pair.blocked.clear();
    pair.run(SETTLE);
    let root = login(&mut pair.nodes[0], "auth=root:pw");
    for (key, state) in cases {
        let reply = pair.nodes[0].request(root, &format!("I {key}"));
        assert_prefix(&reply, &format!("I {key} {state} "));
    }
}
