//! The figures of each user, and the digest of the users.

use super::*;
use crate::acl::Acl;
use crate::locks::{TopKeysScan, Usage};
use crate::time::Time;
use crate::view::UserStats;
use fairlock_protocol::Key;

/// The charge for an exclusive request on a key of one byte.
const CHARGE: u64 = 1344 + 3;
/// The charge for an observer of such a key.
const OBSERVER_CHARGE: u64 = CHARGE + 512;

fn stats(server: &Harness, name: Option<&str>) -> UserStats {
    let mut all = server.node.users().to_stats().into_iter();
    let found = all.find(|stats| stats.name.as_deref() == name);
    found.expect("the user is listed")
}

/// Returns the usage of exclusive requests on keys of one byte.
fn usage(holders: u64, waiters: u64) -> Usage {
    Usage {
        bytes: (holders + waiters) * CHARGE,
        holders,
        waiters,
    }
}

fn user_with(credentials: Vec<Credential>) -> User {
    User::new("app".to_owned(), credentials, &[Permission::Lock], None)
}

#[test]
fn usage_follows_requests_through_the_queue() {
    let mut server = start();
    let root = login(&mut server, "auth=root:pw");
    let app = login(&mut server, "auth=app:pw");

    let token = server.acquire(root, "A k 30 -");
    server.request(app, "A k 30 0");
    assert_eq!(stats(&server, Some("root")).usage, usage(1, 0));
    assert_eq!(stats(&server, Some("app")).usage, usage(0, 1));

    // The waiter becomes the holder.
    server.request(root, &format!("R k {token}"));
    assert_eq!(stats(&server, Some("root")).usage, usage(0, 0));
    assert_eq!(stats(&server, Some("app")).usage, usage(1, 0));

    // An observer only uses memory.
    server.request(root, "O j - #1");
    let observing = stats(&server, Some("root")).usage;
    assert_eq!(observing, Usage::memory(OBSERVER_CHARGE));
    assert_eq!(stats(&server, None).usage, usage(0, 0));
}

#[test]
fn removed_user_is_reported_without_a_name() {
    let mut server = start();
    let app = login(&mut server, "auth=app:pw");
    let root = login(&mut server, "auth=root:pw");

    // After 2 s, the lease of `j` has expired, and the wait for `k` has timed out.
    server.acquire(app, "A j 1 -");
    server.acquire(app, "A k 4 -");
    server.request(root, "A k 30 1");
    server.advance(2000);
    let of_app = stats(&server, Some("app")).counters;
    let of_root = stats(&server, Some("root")).counters;
    assert_eq!((of_app.expired, of_app.failed_waits), (1, 0));
    assert_eq!((of_root.expired, of_root.failed_waits), (0, 1));

    // The grant outlives its user. Its earlier counts do not move, which would look like a burst.
    let only_root = vec![user("root", "pw", &Permission::ALL)];
    server.input(Input::UsersReloaded(only_root));
    assert_eq!(server.node.users().to_stats().len(), 2);
    assert_eq!(stats(&server, None).usage, usage(1, 0));
    assert_eq!(stats(&server, None).counters.expired, 0);
    assert_eq!(stats(&server, Some("root")).counters, of_root);

    server.advance(3000);
    assert_eq!(stats(&server, None).usage, usage(0, 0));
    assert_eq!(stats(&server, None).counters.expired, 1);
}

#[test]
fn logins_are_counted_by_the_current_position_of_the_secret() {
    for credential in [Credential::Password, Credential::Hash] {
        let listing = |passwords: [&str; 2]| {
            let credentials = passwords.map(|password| credential(Secret::new(password)));
            vec![user_with(credentials.into())]
        };
        let mut server = Harness::start(|config| config.users = Some(listing(["old", "new"])));

        // A failed login counts for neither.
        login(&mut server, "auth=app:old");
        login(&mut server, "auth=app:old");
        try_login(&mut server, "auth=app:wrong");
        assert_eq!(stats(&server, Some("app")).logins, [2, 0]);

        // A reload is no login, and a cached password follows its hash to the second position.
        server.input(Input::UsersReloaded(listing(["new", "old"])));
        assert_eq!(stats(&server, Some("app")).logins, [2, 0]);
        login(&mut server, "auth=app:old");
        assert_eq!(stats(&server, Some("app")).logins, [2, 1]);
        login(&mut server, "auth=app:new");
        assert_eq!(stats(&server, Some("app")).logins, [3, 1]);
    }
}

#[test]
fn logins_with_a_shared_secret_have_no_user() {
    let secrets = vec![Secret::new("new"), Secret::new("old")];
    let mut server = Harness::start(|config| config.secrets = secrets);

    login(&mut server, "auth=old");
    assert_eq!(stats(&server, None).logins, [0, 1]);
}

#[test]
fn scan_finds_the_oldest_grant_of_each_user_but_no_leader() {
    let mut server = start();
    let root = login(&mut server, "auth=root:pw");
    let app = login(&mut server, "auth=app:pw");

    // The oldest lock of `app` is not the oldest grant of its key.
    server.acquire(app, "A election 30 - campaign=1");
    let mut expected = Vec::new();
    for client in [root, app] {
        server.advance(1000);
        expected.push(server.acquire(client, "A doc 30 - mode=shared"));
    }
    server.advance(1000);
    server.acquire(app, "A later 30 -");

    let mut scan = TopKeysScan::default();
    scan.step(server.node.engine().table());
    let grants = scan.oldest_grants_of_users();
    let held_tokens = |server: &Harness| {
        let table = server.node.engine().table();
        let rows = grants
            .iter()
            .filter_map(|&grant| table.held_row(Time(0), grant));
        let mut tokens: Vec<_> = rows.map(|row| row.token.get()).collect();
        tokens.sort_unstable();
        tokens
    };
    assert_eq!(held_tokens(&server), expected);

    // A grant that has ended is not confused with the next one in its slot.
    server.request(root, &format!("R doc {}", expected[0]));
    server.acquire(root, "A other 30 -");
    assert_eq!(held_tokens(&server), expected[1..]);
}

fn digest(users: &[User]) -> u64 {
    Acl::new(Vec::new(), Some(users.to_vec()), [0; 32]).users_digest()
}

fn user_of_prefixes(prefixes: &[&str]) -> User {
    let prefixes = prefixes
        .iter()
        .map(|text| Key::new(text.as_bytes()).unwrap());
    let credentials = vec![Credential::Password(Secret::new("pw"))];
    let prefixes = Some(prefixes.collect());
    User::new("app".to_owned(), credentials, &[Permission::Lock], prefixes)
}

#[test]
fn digest_ignores_passwords_and_order() {
    let plain = user_with(vec![Credential::Password(Secret::new("one"))]);
    let hashed = user_with(vec![Credential::Hash(Secret::new("another"))]);
    let root = user("root", "pw", &Permission::ALL);
    assert_eq!(digest(&[plain, root.clone()]), digest(&[root, hashed]));

    assert_eq!(
        digest(&[user_of_prefixes(&["a", "b"])]),
        digest(&[user_of_prefixes(&["b", "a", "b"])])
    );
}

#[test]
fn digest_covers_every_other_field() {
    let app = user("app", "pw", &[Permission::Lock]);
    let variants = [
        app.clone(),
        user("other", "pw", &[Permission::Lock]),
        user("app", "pw", &[Permission::Inspect]),
        user_with(vec![Credential::Hash(Secret::new("pw")); 2]),
        user_of_prefixes(&[]),
        user_of_prefixes(&["ab"]),
        user_of_prefixes(&["a", "b"]),
        app.clone().with_limits(Some(1000), None),
        app.with_limits(None, Some(Millis(1))),
    ];

    let mut digests = vec![digest(&[])];
    for variant in variants {
        let next = digest(std::slice::from_ref(&variant));
        assert!(!digests.contains(&next), "{variant:?}");
        digests.push(next);
    }
}

/// If the digest changed, `status` would report different users during an upgrade.
#[test]
fn digest_is_the_same_in_every_release() {
    let app = user_of_prefixes(&["a"]).with_limits(Some(1000), Some(Millis(1)));
    assert_eq!(digest(&[app]), 0x1e32_152a_f954_c06e);
}
