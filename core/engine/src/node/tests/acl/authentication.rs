//! Logins, password checks, and the revocation of credentials.

use super::*;

const REJECTED: &str = "E H - auth wrong or missing secret";

#[test]
fn password_checks_are_shared_and_cached() {
    let mut server = start();

    // Two logins with the same password wait for one check. So does the ping after each hello.
    let first = hello(&mut server, "auth=app:pw\nP").client;
    let second = hello(&mut server, "auth=app:pw\nP").client;
    assert_eq!(server.checks.len(), 1);
    run_checks(&mut server);
    for client in [first, second] {
        assert!(server.read(client).ends_with("\nP"));
    }

    // The result stays cached across a reload that keeps the password.
    server.input(Input::UsersReloaded(vec![user("app", "pw", &[])]));
    assert_prefix(&hello(&mut server, "auth=app:pw").reply, "H 1 ");

    // It is discarded when the password changes, so the next login waits for a check again.
    server.input(Input::UsersReloaded(vec![user("app", "new", &[])]));
    assert_eq!(server.read(first), "E ? - auth credentials revoked");
    assert_eq!(hello(&mut server, "auth=app:pw").reply, "");
}

/// The result is cached, so a client that gave up on a slow check succeeds with its next login.
#[test]
fn password_check_outlasts_its_connection() {
    let mut server = start();
    let impatient = hello(&mut server, "auth=app:pw").client;
    server.input(Input::Closed(impatient));

    run_checks(&mut server);
    assert_prefix(&hello(&mut server, "auth=app:pw").reply, "H 1 ");
}

/// Both hellos arrive while no client counts towards the limit, but only one may be accepted.
#[test]
fn connection_limit_applies_after_the_password_check() {
    let mut server = Harness::start(|config| {
        config.users = Some(vec![user("app", "pw", &[])]);
        config.max_connections = 1;
    });
    let first = hello(&mut server, "auth=app:pw").client;
    let second = hello(&mut server, "auth=app:pw").client;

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

    // The credential is a shared secret, a plain password or a hashed one.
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

        // During a rotation, both credentials are valid.
        server.input(reload(&["old", "new"]));
        let new = login(&mut server, &format!("{auth}new"));

        // Reordering the credentials closes nothing.
        server.input(reload(&["new", "old"]));
        let token = server.acquire(old, "A k 30 -");

        // Removing the old one closes its connection, and the other can still renew the lock.
        server.input(reload(&["new"]));
        assert_eq!(server.read(old), "E ? - auth credentials revoked");
        assert_eq!(server.request(new, &format!("K k {token} 30")), "K k ok");

        let again = try_login(&mut server, &format!("{auth}old"));
        assert_eq!(again.reply, REJECTED);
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
        let client = hello(&mut server, auth).client;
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

/// The error also ends the connection, so the valid hello and the acquire after it are ignored.
#[test]
fn malformed_hello_is_a_syntax_error() {
    let mut server = Harness::start(|config| config.secrets = vec![Secret::new("sesame")]);
    for fields in [
        "id=abc auth=sesame",
        "id=abc auth=wrong",
        "auth=sesame x",
        "auth=sesame #4711",
    ] {
        let lines = format!("{fields}\nH 1 auth=sesame\nA k 30 -");
        let reply = hello(&mut server, &lines).reply;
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
    let client = hello(&mut server, "auth=unknown:pw\nA k 30 -").client;
    assert_eq!(server.checks[0].password, server.checks[0].hashes[0]);

    run_checks(&mut server);
    assert_eq!(server.read(client), REJECTED);
    assert_eq!(server.node.engine().stats().held, 0);
}

/// A check that began before a reload has compared the password with the old hash.
#[test]
fn reload_repeats_running_checks() {
    let mut server = start();
    let old = hello(&mut server, "auth=app:pw").client;
    let new = hello(&mut server, "auth=app:new").client;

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
    /// The number of networks that together exhaust the limits of the node.
    const NETWORKS: usize = 4;

    for (distinct, limit) in [(true, CHECKS), (false, WAITING)] {
        let mut server = start();
        for network in 0..=NETWORKS {
            // One host more than the limit tries to log in. No check completes.
            let mut admitted = 0;
            for host in 0..=limit {
                let client = server.connect_from(&format!("[1:{network}::{host}]:1"));
                let password = if distinct { client.0 } else { 0 };
                let reply = server.request(client, &format!("H 1 auth=app:{password}"));
                if reply.is_empty() {
                    admitted += 1;
                } else {
                    assert_prefix(&reply, "E H - busy too many pending authentications");
                }
            }

            let expected = if network < NETWORKS { limit } else { 0 };
            assert_eq!(admitted, expected, "network {network}");
        }
    }
}
