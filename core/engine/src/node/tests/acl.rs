//! Authentication, permissions and per-user limits.

use super::harness::{DEFAULT_DISCOVERY_TIMEOUT, Harness, Pair, SETTLE, STARTUP, assert_prefix};
use crate::acl::{Credential, Permission, User};
use crate::cluster::Membership;
use crate::journal::{DiskQueue, Durability};
use crate::metrics::Limit;
use crate::secret::Secret;
use crate::{Config, Input, SocketId};
use fairlock_protocol::Millis;

const REJECTED: &str = "E H - auth wrong or missing secret";
/// A token whose term, in the upper 32 bits, is far ahead of the node's.
const FUTURE_TOKEN: u64 = 1000 << 32;

/// Creates a user with a hashed password. The hash function of these tests is the identity.
fn user(name: &str, password: &str, permissions: &[Permission]) -> User {
    let credential = Credential::Hash(Secret::new(password));
    User::new(name.to_owned(), vec![credential], permissions, None)
}

fn start() -> Harness {
    let users = vec![
        user("root", "pw", &Permission::ALL),
        user("app", "pw", &[Permission::Lock]),
    ];
    Harness::start(|config| config.users = Some(users))
}

/// Completes the pending password checks.
fn run_checks(server: &mut Harness) {
    while let Some(check) = server.checks.pop() {
        let matched = check.hashes.iter().position(|hash| *hash == check.password);
        let id = check.id;
        server.input(Input::PasswordChecked { id, matched });
    }
}

/// Connects and sends a hello. The reply is empty while the password check is pending.
fn hello(server: &mut Harness, fields: &str) -> (SocketId, String) {
    let client = server.connect();
    let reply = server.request(client, &format!("H 1 {fields}"));
    (client, reply)
}

fn login(server: &mut Harness, fields: &str) -> SocketId {
    let (client, reply) = hello(server, fields);
    run_checks(server);
    assert_prefix(&(reply + &server.read(client)), "H 1 ");
    client
}

#[test]
fn password_checks_are_shared_and_cached() {
    let mut server = start();

    // Two logins with the same password wait for one check.
    let clients = [(); 2].map(|()| hello(&mut server, "auth=app:pw\nP").0);
    assert_eq!(server.checks.len(), 1);
    run_checks(&mut server);
    for client in clients {
        assert!(server.read(client).ends_with("\nP"));
    }

    // The result stays cached across a reload that keeps the password.
    server.input(Input::UsersReloaded(vec![user("app", "pw", &[])]));
    assert_prefix(&hello(&mut server, "auth=app:pw").1, "H 1 ");

    // It is discarded when the password changes.
    server.input(Input::UsersReloaded(vec![user("app", "new", &[])]));
    assert_eq!(server.read(clients[0]), "E ? - auth credentials revoked");
    assert_eq!(hello(&mut server, "auth=app:pw").1, "");
}

/// The result is cached, so a client that gave up on a slow check succeeds with its next login.
#[test]
fn password_check_outlasts_its_connection() {
    let mut server = start();
    let (impatient, _) = hello(&mut server, "auth=app:pw");
    server.input(Input::Closed(impatient));

    run_checks(&mut server);
    assert_prefix(&hello(&mut server, "auth=app:pw").1, "H 1 ");
}

#[test]
fn connection_limit_applies_after_the_password_check() {
    let mut server = Harness::start(|config| {
        config.users = Some(vec![user("app", "pw", &[])]);
        config.max_connections = 1;
    });
    let first = hello(&mut server, "auth=app:pw").0;
    let second = hello(&mut server, "auth=app:pw").0;

    run_checks(&mut server);
    assert_prefix(&server.read(first), "H 1 ");
    assert_prefix(&server.read(second), "E ? - busy ");
}

#[test]
fn removing_a_credential_closes_only_its_connections() {
    type Reload = fn(&[&str]) -> Input<'static>;
    fn app(values: &[&str], credential: fn(Secret) -> Credential) -> Input<'static> {
        let credentials = values.iter().map(|value| credential(Secret::new(*value)));
        let permissions = &[Permission::Lock];
        let user = User::new("app".into(), credentials.collect(), permissions, None);
        Input::UsersReloaded(vec![user])
    }

    let shared: Reload =
        |values| Input::SecretsReloaded(values.iter().map(|value| Secret::new(*value)).collect());
    let cases: [(&str, Reload); 3] = [
        ("auth=", shared),
        ("auth=app:", |values| app(values, Credential::Password)),
        ("auth=app:", |values| app(values, Credential::Hash)),
    ];

    for (auth, reload) in cases {
        let mut server = start();
        server.input(reload(&["old"]));
        let old = login(&mut server, &format!("{auth}old"));

        server.input(reload(&["old", "new"]));
        let new = login(&mut server, &format!("{auth}new"));

        // Reordering the credentials closes nothing.
        server.input(reload(&["new", "old"]));
        let token = server.acquire(old, "A k 30 -");

        server.input(reload(&["new"]));
        assert_eq!(server.read(old), "E ? - auth credentials revoked");
        assert_eq!(server.request(new, &format!("K k {token} 30")), "K k ok");

        let (again, reply) = hello(&mut server, &format!("{auth}old"));
        run_checks(&mut server);
        assert_eq!(reply + &server.read(again), REJECTED);
    }
}

/// Otherwise the duration of a check would reveal whether a user exists.
#[test]
fn checks_are_padded_with_hashes_that_never_authenticate() {
    let hashes = ["one", "two"].map(|hash| Credential::Hash(Secret::new(hash)));
    let rotating = User::new("rotating".into(), hashes.into(), &[], None);
    let users = vec![rotating, user("app", "pw", &[])];
    let mut server = Harness::start(|config| config.users = Some(users));

    for auth in ["auth=app:two", "auth=unknown:two", "auth=rotating:pw"] {
        let (client, _) = hello(&mut server, auth);
        // Every check has as many hashes as the user with the most.
        assert_eq!(server.checks[0].hashes.len(), 2);
        run_checks(&mut server);
        assert_eq!(server.read(client), REJECTED);
    }
}

#[test]
fn shared_secret_that_becomes_a_login_is_revoked() {
    let mut server = start();
    server.input(Input::SecretsReloaded(vec![Secret::new("ci:pw")]));
    let client = login(&mut server, "auth=ci:pw");

    // From now on, `ci:pw` names a user instead of the shared secret.
    let password = vec![Credential::Password(Secret::new("pw"))];
    let ci = User::new("ci".into(), password, &[], None);
    server.input(Input::UsersReloaded(vec![ci]));
    server.input(Input::SecretsReloaded(vec![Secret::new("other")]));

    assert_eq!(server.read(client), "E ? - auth credentials revoked");
}

#[test]
fn malformed_hello_is_a_syntax_error() {
    let mut server = Harness::start(|config| config.secrets = vec![Secret::new("sesame")]);
    for fields in [
        "id=abc auth=sesame",
        "id=abc auth=wrong",
        "auth=sesame x",
        "auth=sesame #4711",
    ] {
        let (_, reply) = hello(&mut server, &format!("{fields}\nH 1 auth=sesame\nA k 30 -"));

        assert_prefix(&reply, "E H - syntax ");

        // The error must not quote any part of the line, which may belong to the secret.
        assert!(
            !reply.contains("sesame") && !reply.contains("4711"),
            "{reply}"
        );
        assert_eq!(server.node.engine().stats().held, 0);
    }
}

/// The password of an unknown user is checked against another user's hash, which it may match.
#[test]
fn decoy_hash_never_authenticates() {
    let mut server = start();
    let (client, _) = hello(&mut server, "auth=unknown:pw\nA k 30 -");
    assert_eq!(server.checks[0].password, server.checks[0].hashes[0]);

    run_checks(&mut server);
    assert_eq!(server.read(client), REJECTED);
    assert_eq!(server.node.engine().stats().held, 0);
}

#[test]
fn reload_repeats_running_checks() {
    let mut server = start();
    let (old, _) = hello(&mut server, "auth=app:pw");
    let (new, _) = hello(&mut server, "auth=app:new");

    server.input(Input::UsersReloaded(vec![user("app", "new", &[])]));
    run_checks(&mut server);

    assert_eq!(server.read(old), REJECTED);
    assert_prefix(&server.read(new), "H 1 ");
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn password_checks_are_bounded_per_network() {
    /// The number of checks that a network may have pending, one for each distinct password.
    const CHECKS: usize = 64;
    /// The number of its connections that may wait for them.
    const WAITING: usize = 4096;

    for (distinct, limit) in [(true, CHECKS), (false, WAITING)] {
        let mut server = start();
        for network in 0..5 {
            let admitted = (0..=limit).filter(|host| {
                let client = server.connect_from(&format!("[1:{network}::{host}]:1"));
                let password = if distinct { client.0 } else { 0 };
                let reply = server.request(client, &format!("H 1 auth=app:{password}"));
                reply.is_empty()
            });

            // Four networks exhaust the limits of the node.
            assert_eq!(admitted.count(), if network < 4 { limit } else { 0 });
        }
    }
}

#[test]
fn client_ids_are_scoped_to_users() {
    let mut server = start();
    let id = "1".repeat(32);
    let root = login(&mut server, &format!("id={id} auth=root:pw"));
    let app = login(&mut server, &format!("id={id} auth=app:pw"));
    let token = server.acquire(root, "A k 30 - #1");

    // With the same client ID, another user can neither retry, cancel nor release the grant.
    let replies = server.request(app, &format!("A k 30 - #1.1\nC k #1.2\nR k {token}"));
    assert_prefix(&replies, "T k #1.1\nC k none #1.2\nE R k denied ");
}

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

    // After a restart, a client with a known token shortens that wait to 5 s, unless another
    // client has a token that the journal lacks.
    for (hellos, ends_early) in [
        (&[("viewer", known)][..], false),
        (&[("app", known), ("viewer", unknown)], true),
        (&[("app", known), ("app", unknown)], false),
    ] {
        let disk = first_run.disk.clone();
        let server = &mut Harness::recover(config.clone(), Durability::Write, 1, disk);
        for (name, seen) in hellos {
            login(server, &format!("seen={seen} auth={name}:pw"));
        }

        // This is just after the shortened wait.
        server.advance(6000);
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
    let mut server = start();
    let client = login(&mut server, "auth=root:pw");
    // The listing of these keys takes many steps, each of 64 rows.
    for key in 0..1000 {
        server.acquire(client, &format!("A {key} 30 -"));
    }

    // The blocked socket stalls the listing, and the user loses its permissions meanwhile.
    server.set_window(client, Some(0));
    server.request(client, "L - 1000");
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
        let viewer = [Permission::Inspect, Permission::List];
        config.users = Some(vec![
            user("app", "pw", &[Permission::Lock]),
            user("viewer", "pw", &viewer),
        ]);
    });
    pair.run(STARTUP);

    // One grant is held, and another has expired.
    let server = &mut pair.nodes[0];
    let id = "1".repeat(32);
    let app = login(server, &format!("id={id} auth=app:pw"));
    let token = server.acquire(app, "A k 30 - #1");
    let stale = server.acquire(app, "A expired 0.001 -");
    server.advance(2);

    // No request of a viewer with the same client ID adds a record to the log.
    let before = server.node.log().last();
    let fields = format!("id={id} seen={FUTURE_TOKEN} auth=viewer:pw");
    let viewer = login(server, &fields);
    let mut lines = vec!["C k #1.1\nC free #2.1\nA k 30 - #3.1\nA free 30 0".to_owned()];
    lines.push("I k\nW k 1\nB k 1\nL - 1\nO free - #4\nC free #4.1\nG list\nS".to_owned());
    for grant in [format!("k {token}"), format!("expired {stale}")] {
        lines.push(format!(
            "R {grant}\nR {grant} force=1\nK {grant} 60\nD {grant} 60 #5.1"
        ));
    }
    for line in lines {
        assert!(!server.request(viewer, &line).contains("syntax"), "{line}");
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
    server.acquire(app, "A k 30 -");
    assert_eq!(server.read(root), "");
}

#[test]
fn remembered_releases_are_authorized() {
    let mut pair = Pair::new(|config| {
        config.users = Some(vec![
            user("alice", "pw", &[Permission::Lock]),
            user("mallory", "pw", &[Permission::Lock]),
            user("root", "pw", &Permission::ALL),
        ]);
    });
    pair.run(STARTUP);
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
    fill(&mut server, client, "O k - #{}");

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
