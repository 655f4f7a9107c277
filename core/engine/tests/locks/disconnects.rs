//! `release_after_disconnect`, which ends a grant soon after its client's last connection closes.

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
    node: &mut Fixture,
    from: ConnectionId,
    name: &str,
    options: GrantOptions,
) -> AcquireResult {
    let number = name.bytes().map(u64::from).sum();
    node.submit(from, name, options, Wait::Forever, tag(number, 0))
}

/// Returns client 1's connection and grant of `k`, and a connection that waits for the key.
fn held() -> (Fixture, ConnectionId, GrantId, ConnectionId) {
    let (mut node, [holder, waiter]) = setup();
    let grant = granted(request(&mut node, holder, "k", options(DELAY)));
    node.queue(waiter, "k", None);
    (node, holder, grant, waiter)
}

/// Changes the grant's delay, as a renewal does. A delay of 0 turns the option off.
fn renew(node: &mut Fixture, from: ConnectionId, grant: GrantId, delay: u64) {
    node.engine
        .set_release_after_disconnect(from, key("k"), grant.token, Millis(delay));
}

#[test]
fn timer_starts_with_the_last_connection_and_stops_when_the_client_returns() {
    let (mut node, first, grant, waiter) = held();
    let second = node.connect(1);

    // The client still has a connection.
    node.disconnect(first, &[]);
    node.advance(2 * DELAY);

    // It loses the last one, and returns just in time.
    node.disconnect(second, &[]);
    node.advance(DELAY - 1);
    let third = node.connect(1);
    node.advance(2 * DELAY);

    // It leaves for good, and the delay starts from the beginning.
    node.disconnect(third, &[]);
    node.expect_grant_after(DELAY, waiter);
    assert_eq!(node.ended(), [(grant.token, EndCause::Disconnected)]);
}

#[test]
fn lease_applies_if_the_node_closed_a_connection_that_the_client_may_rely_on() {
    use ClosedBy::{Client, Node};
    for (first_by, second_by) in [(Node, Client), (Client, Node), (Node, Node)] {
        let (mut node, first, _, waiter) = held();
        let second = node.connect(1);
        node.engine.disconnect(node.now, first, first_by);
        node.engine.disconnect(node.now, second, second_by);
        node.expect_grant_after(LEASE, waiter);
    }
}

#[test]
fn timeout_of_a_replaced_connection_does_not_disable_the_option() {
    let (mut node, dead, grant, waiter) = held();
    let current = node.connect(1);
    renew(&mut node, current, grant, DELAY);

    // The client has used the option on its new connection, which it closes itself.
    node.engine.disconnect(node.now, dead, ClosedBy::Node);
    node.disconnect(current, &[]);
    node.expect_grant_after(DELAY, waiter);
}

#[test]
fn other_clients_cannot_affect_the_timer() {
    let (mut node, holder, grant, waiter) = held();

    // The impostor has the holder's client ID, but not its user.
    let impostor = node.engine.connect("host:9");
    let client = Some(ClientId([1; 16]));
    assert!(node.engine.hello(impostor, client, None, NameRef::NONE));
    for (from, delay) in [(impostor, 0), (impostor, 1), (waiter, 0), (waiter, 1)] {
        renew(&mut node, from, grant, delay);
    }

    node.disconnect(holder, &[]);
    node.expect_grant_after(DELAY, waiter);
}

#[test]
fn turning_the_option_off_is_final() {
    let (mut node, holder, grant, waiter) = held();
    renew(&mut node, holder, grant, 0);
    renew(&mut node, holder, grant, DELAY);
    node.disconnect(holder, &[]);
    node.expect_grant_after(LEASE, waiter);
}

#[test]
fn attach_and_demotion_drop_the_option() {
    for by_attach in [true, false] {
        let (mut node, [holder, waiter]) = setup();
        let token = granted(request(&mut node, holder, "k", options(DELAY))).token;
        node.disconnect(holder, &[]);

        if by_attach {
            assert!(node.attach(waiter, "k", token).is_some());
        } else {
            node.engine.demote();
            node.promote(Leases::Exact);
        }

        node.queue(waiter, "k", None);
        node.expect_grant_after(LEASE, waiter);
    }
}

#[test]
fn waiter_keeps_the_option_and_min_hold_applies() {
    let (mut node, [a, b]) = setup();
    node.hold(a, "k");
    let options = GrantOptions {
        min_hold: Millis(3 * DELAY),
        ..options(DELAY)
    };
    assert_eq!(request(&mut node, b, "k", options), Queued);
    node.queue(a, "k", None);

    node.release_holder("k");
    let grant = node.expect_grant(b);

    // The grant ends after `DELAY`, but its key is retained for the rest of the minimum hold time.
    node.disconnect(b, &[]);
    node.advance(DELAY);
    assert!(!node.renew("k", grant, LEASE));
    node.expect_grant_after(2 * DELAY, a);
}

#[test]
fn mass_expiry_does_not_delay_the_timer() {
    let (mut node, [a, b]) = setup();
    node.request_many(a, 1000);
    granted(node.submit(b, "job", options(DELAY), Wait::No, None));

    // The timer becomes due together with the 1000 leases.
    node.advance(LEASE - DELAY);
    node.disconnect(b, &[]);
    node.now = node.now.after(Millis(DELAY));
    assert!(node.handle_timeout(100));
    assert_eq!(node.engine.stats().released_after_disconnect, 1);
}

#[test]
fn many_grants_end_in_batches_after_their_own_delays() {
    let (mut node, [a]) = setup();
    // A third of the grants lack the option, and the others have one of two delays.
    for index in 0..3000 {
        let options = options([0, DELAY, 2 * DELAY][index % 3]);
        granted(node.submit(a, &index.to_string(), options, Wait::No, None));
    }

    // A budget of 100 ends at most 100 of the 1000 grants that are due.
    node.disconnect(a, &[]);
    node.now = node.now.after(Millis(DELAY));
    assert!(node.handle_timeout(100));
    assert!((3000 - 100..3000).contains(&node.engine.stats().held));

    // The rest of those end before the longer delay has elapsed, and the next 1000 after it.
    node.advance(DELAY - 1);
    assert_eq!(node.engine.stats().held, 2000);
    node.advance(DELAY - 1);
    assert_eq!(node.engine.stats().held, 1000);
}
