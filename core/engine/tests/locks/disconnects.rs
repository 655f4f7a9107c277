//! `release_after_disconnect`, which ends a grant soon after its client's last connection closes.

use crate::fixture::*;

const DELAY: u64 = 2000;
/// The delay that leaves the option off in an acquire, and turns it off in a renewal.
const OFF: u64 = 0;
/// The number of grants that end together in the tests of batching.
const MANY: usize = 1000;
/// The budget of a step that can end only some of them.
const BUDGET: usize = MANY / 10;

fn options(delay: u64) -> GrantOptions {
    GrantOptions {
        release_after_disconnect: Millis(delay),
        ..Millis(LEASE).into()
    }
}

/// Acquires `k` with a tag, so that the request survives a disconnect if it has to wait.
fn request(node: &mut Fixture, from: ConnectionId, options: GrantOptions) -> AcquireResult {
    node.submit(from, "k", options, Wait::Forever, tag(1, 0))
}

/// Grants `k` to `holder` with `DELAY`, and queues `waiter` for it.
fn hold_contended(node: &mut Fixture, holder: ConnectionId, waiter: ConnectionId) -> GrantId {
    let grant = granted(request(node, holder, options(DELAY)));
    node.queue(waiter, "k", None);
    grant
}

/// Changes the grant's delay, as a renewal does.
fn set_delay(node: &mut Fixture, from: ConnectionId, grant: GrantId, delay: u64) {
    node.engine
        .set_release_after_disconnect(from, key("k"), grant.token, Millis(delay));
}

#[test]
fn timer_starts_with_the_last_connection_and_stops_when_the_client_returns() {
    let (mut node, [first, waiter]) = setup();
    let grant = hold_contended(&mut node, first, waiter);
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
        let (mut node, [first, waiter]) = setup();
        hold_contended(&mut node, first, waiter);
        let second = node.connect(1);

        // The option was used only on the first connection, and the second is the last to close.
        node.engine.disconnect(node.now, first, first_by);
        node.engine.disconnect(node.now, second, second_by);
        node.expect_grant_after(LEASE, waiter);
    }
}

#[test]
fn timeout_of_a_replaced_connection_does_not_disable_the_option() {
    let (mut node, [dead, waiter]) = setup();
    let grant = hold_contended(&mut node, dead, waiter);
    let current = node.connect(1);
    set_delay(&mut node, current, grant, DELAY);

    // The client has used the option on its new connection, which it closes itself.
    node.engine.disconnect(node.now, dead, ClosedBy::Node);
    node.disconnect(current, &[]);
    node.expect_grant_after(DELAY, waiter);
}

#[test]
fn other_clients_cannot_affect_the_timer() {
    let (mut node, [holder, waiter]) = setup();
    let grant = hold_contended(&mut node, holder, waiter);

    // The impostor has the holder's client ID, but not its user.
    let impostor = node.engine.connect("host:9");
    let client = Some(ClientId([1; 16]));
    assert!(node.engine.hello(impostor, client, None, NameRef::NONE));

    // Both other clients try to turn the option off, and to shorten the delay.
    for from in [impostor, waiter] {
        set_delay(&mut node, from, grant, OFF);
        set_delay(&mut node, from, grant, 1);
    }

    node.disconnect(holder, &[]);
    node.expect_grant_after(DELAY, waiter);
}

#[test]
fn turning_the_option_off_is_final() {
    let (mut node, [holder, waiter]) = setup();
    let grant = hold_contended(&mut node, holder, waiter);
    set_delay(&mut node, holder, grant, OFF);
    set_delay(&mut node, holder, grant, DELAY);
    node.disconnect(holder, &[]);
    node.expect_grant_after(LEASE, waiter);
}

#[test]
fn attach_and_demotion_drop_the_option() {
    for by_attach in [true, false] {
        let (mut node, [holder, waiter]) = setup();
        let token = granted(request(&mut node, holder, options(DELAY))).token;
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
    assert_eq!(request(&mut node, b, options), Queued);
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
    node.request_many(a, MANY);
    granted(node.submit(b, "job", options(DELAY), Wait::No, None));

    // The timer becomes due together with all the leases, and fires in the first step.
    node.advance(LEASE - DELAY);
    node.disconnect(b, &[]);
    node.advance_without_timers(DELAY);
    assert!(node.handle_timeout(BUDGET));
    assert_eq!(node.engine.stats().released_after_disconnect, 1);
}

#[test]
fn many_grants_end_in_batches_after_their_own_delays() {
    const DELAYS: [u64; 3] = [OFF, DELAY, 2 * DELAY];
    const TOTAL: usize = DELAYS.len() * MANY;
    let held = |node: &Fixture| node.engine.stats().held as usize;

    let (mut node, [a]) = setup();
    for index in 0..TOTAL {
        let options = options(DELAYS[index % DELAYS.len()]);
        granted(node.submit(a, &index.to_string(), options, Wait::No, None));
    }

    // One step ends some of the grants that are due, but stays within its budget.
    node.disconnect(a, &[]);
    node.advance_without_timers(DELAY);
    assert!(node.handle_timeout(BUDGET));
    assert!((TOTAL - BUDGET..TOTAL).contains(&held(&node)));

    // The rest of those end before the longer delay has elapsed.
    node.advance(DELAY - 1);
    assert_eq!(held(&node), 2 * MANY);

    // Once it has, only the grants without the option are left, and they stay.
    node.advance(1);
    assert_eq!(held(&node), MANY);
    node.advance(DELAY);
    assert_eq!(held(&node), MANY);
}
