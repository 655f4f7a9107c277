//! Evictions, on request and after a user's `max_hold`.

use super::*;
use crate::node::tests::harness::token_in;

/// The `max_hold` of the user `app`, in milliseconds.
const MAX_HOLD: u64 = 10_000;

fn users(max_hold: Option<Millis>) -> Vec<User> {
    let app = user("app", "pw", &[Permission::Lock])
        .with_limits(None, Some(Millis(30_000)))
        .with_max_hold(max_hold);
    vec![user("root", "pw", &Permission::ALL), app]
}

/// Starts a node, and logs in as `app` with a client ID, and as `root`.
fn start_with_clients() -> (Harness, SocketId, SocketId) {
    let mut server = Harness::start(|config| config.users = Some(users(Some(Millis(MAX_HOLD)))));
    let app = login(&mut server, &format!("id={} auth=app:pw", "1".repeat(32)));
    let root = login(&mut server, "auth=root:pw");
    (server, app, root)
}

/// Sends `request` while the node defers requests for `millis`, and returns the replies.
fn request_deferred(server: &mut Harness, client: SocketId, request: &str, millis: u64) -> String {
    /// A token whose term, in the upper 32 bits, is far ahead of the node's.
    const FUTURE_TOKEN: u64 = 1000 << 32;

    // The node defers requests until it has written a term above that token.
    server.stalled = Some(DiskQueue::Term);
    login(server, &format!("seen={FUTURE_TOKEN} auth=root:pw"));
    assert_eq!(server.request(client, request), "");

    server.advance(millis);
    server.resume_disk();
    server.read(client)
}

#[test]
fn evicted_grant_keeps_its_key_until_it_is_released() {
    let (mut server, app, root) = start_with_clients();
    let token = server.acquire(app, "A k 30 -");
    assert_eq!(server.request(root, "A k 30 0"), "");
    server.advance(1000);

    // A repeated eviction succeeds too, but notifies the holder only once.
    for _ in 0..2 {
        let reply = server.request(root, &format!("R k {token} evict=1"));
        assert_eq!(reply, "R k ok remaining=29");
    }
    assert_eq!(server.read(app), format!("! ended k {token} cause=evicted"));

    // The token is stale, but the waiter is granted the key only after the release.
    assert_eq!(server.request(app, &format!("K k {token} 30")), "K k stale");
    assert_eq!(server.request(app, &format!("D k {token} 30")), "D k stale");
    assert_eq!(server.read(root), "");
    let release = format!("R k {token}");
    assert_eq!(server.request(app, &release), "R k stale outranked=1");
    assert!(token_in(&server.read(root)) > token);
    assert_eq!(server.request(app, &release), "R k stale");

    assert_eq!(
        server.request(root, &format!("R k {token} evict=1")),
        "R k stale"
    );
}

#[test]
fn evicted_grant_ends_with_its_lease_or_min_hold() {
    for options in ["5 -", "2 - min_hold=5"] {
        let (mut server, app, root) = start_with_clients();
        let token = server.acquire(app, &format!("A k {options}"));
        let reply = server.request(root, &format!("R k {token} evict=1\nA k 30 0"));
        assert_eq!(reply, "R k ok remaining=5");

        server.advance(4990);
        assert_eq!(server.read(root), "");
        server.advance(20);
        assert_prefix(&server.read(root), "A k ");
    }
}

#[test]
fn only_the_first_release_of_a_retained_grant_reports_its_eviction() {
    let (mut server, app, root) = start_with_clients();
    let token = server.acquire(app, "A k 30 - min_hold=5");
    server.request(root, &format!("R k {token} evict=1"));

    let release = format!("R k {token}");
    assert_eq!(server.request(root, &release), "R k stale outranked=1");
    assert_eq!(server.request(root, &release), "R k stale");
}

#[test]
fn evicted_permit_counts_until_it_ends_and_spares_the_others() {
    let (mut server, app, root) = start_with_clients();
    let evicted = server.acquire(app, "A k 30 - limit=2");
    let spared = server.acquire(app, "A k 30 - limit=2");

    server.request(root, &format!("R k {evicted} evict=1"));
    assert_prefix(&server.request(root, "A k 30 - limit=2"), "T k");
    assert_eq!(server.request(root, &format!("K k {spared} 30")), "K k ok");
}

#[test]
fn evicting_another_users_grant_needs_release_others() {
    let (mut server, app, root) = start_with_clients();
    let token = server.acquire(root, "A k 30 -");

    let reply = server.request(app, &format!("R k {token} evict=1"));
    assert_eq!(reply, "E R k denied no permission to evict this lock");
    assert_eq!(server.request(root, &format!("K k {token} 30")), "K k ok");
}

#[test]
fn renewal_that_extends_a_grant_after_max_hold_evicts_it() {
    let (mut server, app, root) = start_with_clients();
    let token = server.acquire(app, "A k 30 -");
    let renewal = format!("K k {token} 30");

    server.advance(MAX_HOLD - 1);
    assert_eq!(server.request(app, &renewal), "K k ok");

    // A verification extends nothing, so it succeeds at any age.
    server.advance(1);
    assert_eq!(server.request(app, &format!("K k {token} 0.001")), "K k ok");

    // Even a small extension is refused if it would exceed `max_hold` plus `max_lease`.
    server.advance(1);
    let expected = format!("! ended k {token} cause=max_hold\nK k stale");
    assert_eq!(server.request(app, &renewal), expected);

    // The key stays held for the lease of the last successful renewal.
    let reply = server.request(root, "I k");
    assert_prefix(&reply, &format!("I k held {token} 29.998 "));
    assert!(
        reply.contains(" state=outranked evicted=1 free_in="),
        "{reply}"
    );
}

#[test]
fn late_verification_of_the_remaining_time_evicts_nothing() {
    let (mut server, app, _) = start_with_clients();
    let token = server.acquire(app, "A k 30 -");
    server.advance(MAX_HOLD);

    // The client has 20 s left, and its request takes 0.5 s to arrive.
    server.advance(500);
    assert_eq!(server.request(app, &format!("K k {token} 20")), "K k ok");

    let reply = server.request(app, &format!("K k {token} 22"));
    assert!(reply.ends_with("K k stale"), "{reply}");
}

#[test]
fn deferred_verification_neither_evicts_nor_extends() {
    let (mut server, app, root) = start_with_clients();
    let token = server.acquire(app, "A k 30 -");
    server.advance(MAX_HOLD);

    // The client has 20 s left, and its request waits for as long as an election takes.
    let reply = request_deferred(&mut server, app, &format!("K k {token} 20"), 1500);
    assert_eq!(reply, "K k ok");
    assert_prefix(
        &server.request(root, "I k"),
        &format!("I k held {token} 18.5 "),
    );
}

#[test]
fn deferred_renewal_is_judged_by_its_arrival() {
    for (age, expected) in [(MAX_HOLD - 1, "K k ok"), (MAX_HOLD, "K k stale")] {
        let (mut server, app, _) = start_with_clients();
        let token = server.acquire(app, "A k 30 -");
        server.advance(age);

        let reply = request_deferred(&mut server, app, &format!("K k {token} 30"), 1500);
        assert!(reply.ends_with(expected), "{age}: {reply}");
    }
}

#[test]
fn max_hold_exempts_campaigns_and_renewals_by_another_user() {
    let (mut server, app, root) = start_with_clients();
    let limited = server.acquire(app, "A limited 30 -");
    let campaign = server.acquire(app, "A campaign 30 - campaign=1");
    let unlimited = server.acquire(root, "A unlimited 30 -");
    server.advance(MAX_HOLD);

    let mut renew = |by, key, token| server.request(by, &format!("K {key} {token} 30"));
    assert_eq!(renew(root, "limited", limited), "K limited ok");
    assert_eq!(renew(app, "campaign", campaign), "K campaign ok");
    assert_eq!(renew(root, "unlimited", unlimited), "K unlimited ok");
}

#[test]
fn reloaded_max_hold_applies_to_existing_grants() {
    let (mut server, app, _) = start_with_clients();
    let token = server.acquire(app, "A k 30 -");
    let renewal = format!("K k {token} 30");
    server.advance(MAX_HOLD);

    server.input(Input::UsersReloaded(users(None)));
    assert_eq!(server.request(app, &renewal), "K k ok");

    server.advance(1);
    server.input(Input::UsersReloaded(users(Some(Millis(MAX_HOLD)))));
    assert!(server.request(app, &renewal).ends_with("K k stale"));
}
