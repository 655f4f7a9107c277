//! `release_after_disconnect`.

use crate::fixture::*;

const DELAY: u64 = 2000;

fn options(delay: u64) -> GrantOptions {
    GrantOptions {
        release_after_disconnect: Millis(delay),
        ..Millis(LEASE).into()
    }
}

/// Acquires `name`, with a tag that is derived from the name.
fn request(
    f: &mut Fixture,
    from: ConnectionId,
    name: &str,
    options: GrantOptions,
) -> AcquireResult {
    let number = name.bytes().map(u64::from).sum();
    f.submit(from, name, options, Wait::Forever, tag(number, 0))
}

/// Returns client 1's connection and grant of `k`, and a connection that waits for the key.
fn held() -> (Fixture, ConnectionId, GrantId, ConnectionId) {
    let (mut f, [holder, waiter]) = setup();
    let grant = granted(request(&mut f, holder, "k", options(DELAY)));
    f.queue(waiter, "k", None);
    (f, holder, grant, waiter)
}

/// Changes the grant's delay, as a renewal does. A delay of 0 turns the option off.
fn renew(f: &mut Fixture, from: ConnectionId, grant: GrantId, delay: u64) {
    f.engine
        .set_release_after_disconnect(from, key("k"), grant.token, Millis(delay));
}

#[test]
fn timer_starts_with_the_last_connection_and_stops_when_the_client_returns() {
    let (mut f, first, grant, waiter) = held();
    let second = f.connect(1);

    f.disconnect(first, &[]);
    f.advance(2 * DELAY);

    f.disconnect(second, &[]);
    f.advance(DELAY - 1);
    let third = f.connect(1);
    f.advance(2 * DELAY);

    f.disconnect(third, &[]);
    f.expect_grant_after(DELAY, waiter);
    assert_eq!(f.ended(), [(grant.token, EndCause::Disconnected)]);
}

#[test]
fn lease_applies_if_the_node_closed_a_connection_that_the_client_may_rely_on() {
    use ClosedBy::{Client, Node};
    for (first_by, second_by) in [(Node, Client), (Client, Node), (Node, Node)] {
        let (mut f, first, _, waiter) = held();
        let second = f.connect(1);
        f.engine.disconnect(f.now, first, first_by);
        f.engine.disconnect(f.now, second, second_by);
        f.expect_grant_after(LEASE, waiter);
    }
}

#[test]
fn timeout_of_a_replaced_connection_does_not_disable_the_option() {
    let (mut f, dead, grant, waiter) = held();
    let current = f.connect(1);
    renew(&mut f, current, grant, DELAY);
    f.engine.disconnect(f.now, dead, ClosedBy::Node);
    f.disconnect(current, &[]);
    f.expect_grant_after(DELAY, waiter);
}

#[test]
fn other_clients_cannot_affect_the_timer() {
    let (mut f, holder, grant, waiter) = held();

    // The impostor has the holder's client ID, but not its user.
    let impostor = f.engine.connect("host:9");
    let client = Some(ClientId([1; 16]));
    assert!(f.engine.hello(impostor, client, None, NameRef::NONE));
    for (from, delay) in [(impostor, 0), (impostor, 1), (waiter, 0), (waiter, 1)] {
        renew(&mut f, from, grant, delay);
    }

    f.disconnect(holder, &[]);
    f.expect_grant_after(DELAY, waiter);
}

#[test]
fn turning_the_option_off_is_final() {
    let (mut f, holder, grant, waiter) = held();
    renew(&mut f, holder, grant, 0);
    renew(&mut f, holder, grant, DELAY);
    f.disconnect(holder, &[]);
    f.expect_grant_after(LEASE, waiter);
}

#[test]
fn attach_and_demotion_drop_the_option() {
    for attach in [true, false] {
        let (mut f, [holder, waiter]) = setup();
        let token = granted(request(&mut f, holder, "k", options(DELAY))).token;
        f.disconnect(holder, &[]);

        if attach {
            assert!(f.attach(waiter, "k", token).is_some());
        } else {
            f.engine.demote();
            f.promote(Leases::Exact);
        }

        f.queue(waiter, "k", None);
        f.expect_grant_after(LEASE, waiter);
    }
}

#[test]
fn waiter_keeps_the_option_and_min_hold_applies() {
    let (mut f, [a, b]) = setup();
    f.hold(a, "k");
    let options = GrantOptions {
        min_hold: Millis(3 * DELAY),
        ..options(DELAY)
    };
    assert_eq!(request(&mut f, b, "k", options), Queued);
    f.queue(a, "k", None);

    f.release_holder("k");
    let grant = f.expect_grant(b);

    f.disconnect(b, &[]);
    f.advance(DELAY);
    assert!(!f.renew("k", grant, LEASE));
    f.expect_grant_after(2 * DELAY, a);
}

#[test]
fn mass_expiry_does_not_delay_the_timer() {
    let (mut f, [a, b]) = setup();
    f.request_many(a, 1000);
    granted(f.submit(b, "job", options(DELAY), Wait::No, None));

    // The timer becomes due together with the 1000 leases.
    f.advance(LEASE - DELAY);
    f.disconnect(b, &[]);
    f.now = f.now.after(Millis(DELAY));
    assert!(f.handle_timeout(100));
    assert_eq!(f.engine.stats().released_after_disconnect, 1);
}

#[test]
fn many_grants_end_in_batches_after_their_own_delays() {
    let (mut f, [a]) = setup();
    // A third of the grants lack the option, and the others have one of two delays.
    for index in 0..3000 {
        let options = options([0, DELAY, 2 * DELAY][index % 3]);
        granted(f.submit(a, &index.to_string(), options, Wait::No, None));
    }

    f.disconnect(a, &[]);
    f.now = f.now.after(Millis(DELAY));
    assert!(f.handle_timeout(100));
    assert!((2900..3000).contains(&f.engine.stats().held));

    for held in [2000, 1000] {
        f.advance(DELAY - 1);
        assert_eq!(f.engine.stats().held, held);
    }
}
