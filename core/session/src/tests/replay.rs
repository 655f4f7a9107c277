//! Replays of recent releases on a new active node, which may not have received them.
//!
//! A node is assumed to have replicated a release if it still sends data `REPLAY_WINDOW` after
//! confirming it (Clients 10).

use super::release::{LEASE_MS, release};
use super::*;

/// A time after which a release has been retransmitted exactly once.
const ONE_RETRANSMISSION: Micros = RETRANSMIT_INTERVAL * 5 / 4;
/// How far a test stays from the end of the replay window, on either side.
const MARGIN: Micros = 100 * MS;

/// Starts to release `k` on the active node `a:1`, whose standby is `b:1`.
fn releasing_on_cluster() -> Harness {
    let mut h = Harness::new(&["a:1", "b:1"]);
    h.accept_as(0, "active", "a:1", "a:1,b:1");
    h.accept_as(1, "standby", "a:1", "a:1,b:1");
    h.reply(1, "N a:1");
    let grant = h.hold("k", LEASE_MS, false);
    release(&mut h, grant.lock);
    h
}

/// Like `releasing_on_cluster`, with the release confirmed.
fn released_on_cluster() -> Harness {
    let mut h = releasing_on_cluster();
    let line = h.line(0);
    h.reply(0, &format!("R k ok {}", tag(&line)));
    h
}

#[test]
fn failover_replays_only_recent_releases() {
    let within_window = REPLAY_WINDOW / 3;
    // The idle connection is pinged after the replay window. Its pong shows that the node has
    // lived long enough to replicate the release.
    let after_pongs = 2 * PING_INTERVAL + SECOND;
    for (passed, expected) in [(within_window, 1), (after_pongs, 0)] {
        let mut h = released_on_cluster();

        h.advance_alive(passed);
        h.all_lines();

        h.reply(1, "N b:1");
        let lines = h.lines(1);
        let replays = lines.iter().filter(|line| line.starts_with("R k 100"));
        assert_eq!(replays.count(), expected);
    }
}

#[test]
fn replays_after_disconnect() {
    let mut h = Harness::new(&["a:1", "b:1"]);
    h.accept_as(0, "starting", "-", "a:1,b:1");
    h.accept_as(1, "standby", "a:1", "a:1,b:1");

    // The first request discovers the active node.
    let call = h.acquire("k", Wait::Forever);
    let line = h.line(1);
    h.reply(1, &format!("M A k a:1 {}", tag(&line)));
    let line = h.line(0);
    h.reply(0, &format!("A k 100 {}", tag(&line)));
    let grant = h.grant(call);

    let call = release(&mut h, grant.lock);
    let line = h.line(0);
    h.reply(0, &format!("R k ok {}", tag(&line)));
    assert_eq!(h.result(call), Some(Ok(CallOutcome::Confirmed)));

    // The node fails within the replay window, so the standby receives the release too.
    h.advance(SECOND);
    h.all_lines();
    h.disconnect(0);
    let line = h.line(1);
    assert!(line.starts_with("R k 100 #"), "{line}");
    h.reply(1, &format!("R k stale {}", tag(&line)));

    // The queued request may have been replicated without its grant.
    let cancel = h.line(1);
    assert_eq!(cancel, "C k #1.1");
    h.reply(1, "C k ok #1.1");

    // Neither request is sent again, during the replay window or after it.
    h.advance(REPLAY_WINDOW + SECOND);
    let all = h.all_lines();
    assert!(
        !all.iter().any(|(_, line)| line.starts_with(['R', 'C'])),
        "once: {all:?}"
    );
}

#[test]
fn second_address_of_a_single_node_causes_no_replay() {
    let mut h = Harness::connected(&["a:1", "b:1"]);
    let grant = h.hold("k", LEASE_MS, false);
    release(&mut h, grant.lock);
    let (slot, line) = h.all_lines().pop().expect("a release");
    h.reply(slot, &format!("R k ok {}", tag(&line)));

    // The other connection breaks, and returns within the replay window.
    h.disconnect(1 - slot);
    h.advance_alive(SECOND);
    h.accept_all();

    assert_eq!(h.sockets.len(), 2);
    assert_eq!(h.all_lines(), []);
}

/// A standby could only redirect the replays to the node that has confirmed them.
#[test]
fn failed_redial_causes_no_replay_until_another_node_is_active() {
    let mut h = Harness::new(&["a:1", "a:1", "b:1"]);
    h.accept_as(0, "active", "a:1", "a:1,b:1");
    h.accept_as(1, "active", "a:1", "a:1,b:1");
    h.accept_as(2, "standby", "a:1", "a:1,b:1");
    h.reply(2, "N a:1");

    let grant = h.hold("k", LEASE_MS, false);
    release(&mut h, grant.lock);
    let (slot, line) = h.all_lines().pop().expect("a release");
    h.reply(slot, &format!("R k ok {}", tag(&line)));

    // Both connections to `a:1` break, and then both redials fail.
    h.disconnect(0);
    h.disconnect(1);
    h.refuse(0);
    h.refuse(1);
    assert_eq!(h.all_lines(), []);

    h.reply(2, "N b:1");
    assert!(h.line(2).starts_with("R k 100 #"));
}

/// Thousands of replays could otherwise delay the verification of a held lock.
#[test]
fn verification_after_a_redirect_precedes_the_replay() {
    let mut h = released_on_cluster();
    h.hold("held", LEASE_MS, false);
    h.acquire("other", Wait::Forever);
    let acquire = h.line(0);

    // A redirect reveals the failover.
    h.reply(0, &format!("M A other b:1 {}", tag(&acquire)));

    let requests = Vec::from_iter(h.lines(1).iter().map(|line| opcode_and_key(line)));
    let position = |request| requests.iter().position(|r| r == request).expect(request);
    assert!(position("K held") < position("R k"), "{requests:?}");
}

/// Time alone does not end the replay window: the node may have failed right after its `ok`.
#[test]
fn slow_failover_replays_release() {
    let mut h = released_on_cluster();

    // No ping is answered. The silence is too short to close the connections.
    h.advance(REPLAY_WINDOW + PING_INTERVAL);
    h.all_lines();

    h.reply(1, "N b:1");
    assert!(h.line(1).starts_with("R k 100 #"));
}

/// Data from the previous node would otherwise show that it has had time to replicate the release.
#[test]
fn late_reply_during_a_failover_drops_no_replay() {
    let mut h = released_on_cluster();
    h.advance(REPLAY_WINDOW - SECOND);
    h.reply(1, "N c:1");

    // The replay window ends while the client is dialing the new node.
    h.advance(SECOND + MARGIN);
    h.reply(0, "P");
    // A timeout is when the session drops the releases that count as replicated.
    h.session.handle_timeout(h.now);

    h.accept_as(2, "active", "c:1", "a:1,b:1,c:1");
    assert!(h.line(2).starts_with("R k 100 #"));
}

/// A replayed release keeps its original time, but is recorded behind newer ones. It must still
/// expire, or every later failover would replay it.
#[test]
fn replayed_release_expires_behind_a_later_one() {
    let release_on_b = |h: &mut Harness, key: &str| {
        let grant = h.hold(key, LEASE_MS, false);
        release(h, grant.lock);
        let line = h.line(1);
        h.reply(1, &format!("R {key} ok {}", tag(&line)));
    };

    let mut h = released_on_cluster();
    h.advance(REPLAY_WINDOW * 2 / 3);

    // The new node confirms another release before the replay of `k`.
    h.reply(1, "N b:1");
    let replay = h.line(1);
    release_on_b(&mut h, "second");
    h.reply(1, &format!("R k ok {}", tag(&replay)));

    // By the next failover, `k` is older than the replay window, and `second` is not.
    h.advance(REPLAY_WINDOW * 2 / 3);
    release_on_b(&mut h, "third");
    h.reply(0, "N a:1");
    let lines = h.lines(0);
    let keys = Vec::from_iter(lines.iter().filter_map(|line| line.split(' ').nth(1)));
    assert_eq!(keys, ["second", "third"]);
}

#[test]
fn second_failover_replays_release_again() {
    let mut h = released_on_cluster();

    // Two failovers follow each other within the replay window.
    for (slot, node) in [(1, "b:1"), (0, "a:1")] {
        h.advance(SECOND);
        h.reply(slot, &format!("N {node}"));
        let line = h.line(slot);
        assert!(line.starts_with("R k 100 #"), "{line}");
        h.reply(slot, &format!("R k ok {}", tag(&line)));
    }

    // A replay does not restart the replay window, of which 2 s have passed.
    h.advance(REPLAY_WINDOW - 2 * SECOND + MARGIN);
    h.reply(0, "P");
    // A timeout is when the session drops the releases that count as replicated.
    h.session.handle_timeout(h.now);
    h.reply(1, "N b:1");
    assert!(h.all_lines().is_empty());
}

#[test]
fn redirected_replay_is_repeated_on_the_node_that_redirected_it() {
    // The whole scenario takes place within the replay window.
    let mut h = released_on_cluster();
    h.advance(SECOND);

    // The connection to `a:1` breaks. The standby redirects the replay back to that node.
    h.disconnect(0);
    let line = h.line(1);
    h.reply(1, &format!("M R k a:1 {}", tag(&line)));

    // `a:1` is still active, and confirms the replay.
    h.accept_as(0, "active", "a:1", "a:1,b:1");
    let line = h.line(0);
    h.reply(0, &format!("R k ok {}", tag(&line)));

    // The standby never executed the replay, so it needs another when it takes over.
    h.reply(1, "N b:1");
    assert!(h.line(1).starts_with("R k 100 #"));
}

/// After a `stale`, a release waits for the replies to its later transmissions.
#[test]
fn failover_during_stale_wait_replays_release() {
    let mut h = Harness::new(&["a:1", "a:1", "b:1"]);
    h.accept_as(0, "active", "a:1", "a:1,b:1");
    h.accept_as(1, "active", "a:1", "a:1,b:1");
    h.accept_as(2, "standby", "a:1", "a:1,b:1");
    let grant = h.hold("k", LEASE_MS, false);
    let call = release(&mut h, grant.lock);
    let (slot, line) = h.all_lines().pop().expect("a release");

    h.advance(ONE_RETRANSMISSION);
    h.reply(slot, &format!("R k stale {}", tag(&line)));
    h.all_lines();
    assert_eq!(h.result(call), None);

    h.reply(2, "N b:1");
    assert!(h.lines(2).iter().any(|line| line.starts_with("R k 100 ")));
}

#[test]
fn release_with_many_stale_replies_is_replayed_once() {
    let mut h = Harness::new(&["a:1", "b:1"]);
    h.accept_as(0, "active", "a:1", "a:1,b:1");
    h.accept_as(1, "standby", "a:1", "a:1,b:1");
    let grant = h.hold("k", LEASE_MS, false);
    release(&mut h, grant.lock);

    // The release is retransmitted several times.
    h.advance_alive(4 * RETRANSMIT_INTERVAL);
    let releases = h.lines(0);
    assert!(releases.len() > 1);
    for line in releases {
        h.reply(0, &format!("R k stale {}", tag(&line)));
    }
    h.all_lines();

    h.reply(1, "N b:1");
    let replays = h.lines(1).into_iter().filter(|line| line.starts_with('R'));
    assert_eq!(replays.count(), 1);
}

#[test]
fn ok_after_stale_restarts_the_replay_window() {
    let mut h = Harness::new(&["a:1"]);
    for slot in [0, 1] {
        h.accept_as(slot, "active", "a:1", "a:1,b:1");
    }
    let grant = h.hold("k", LEASE_MS, false);
    release(&mut h, grant.lock);

    h.advance(ONE_RETRANSMISSION);
    let first = h.line(0);
    let second = h.line(1);

    // The retransmission has overtaken the first transmission, but its `ok` arrives later.
    h.reply(0, &format!("R k stale {}", tag(&first)));
    h.advance(2 * MARGIN);
    h.reply(1, &format!("R k ok {}", tag(&second)));

    // Both connections receive data after the replay window of the `stale`, but within that of the
    // `ok`.
    h.accept_as(2, "standby", "a:1", "a:1,b:1");
    h.advance_alive(REPLAY_WINDOW - MARGIN);
    h.reply(0, "P");
    h.reply(1, "P");
    // A timeout is when the session drops the releases that count as replicated.
    h.session.handle_timeout(h.now);
    h.all_lines();

    // Only the `ok` still causes a replay.
    h.reply(2, "N b:1");
    let lines = h.lines(2);
    let replays = lines.iter().filter(|line| line.starts_with("R k 100 "));
    assert_eq!(replays.count(), 1, "{lines:?}");
}

/// A reply to a request that followed an acquire shows that the key had not been granted by then,
/// and so moves the start of the lease. A cancel's reply may belong to an older copy with the same
/// tag, and must not do that. Replays create such copies.
#[test]
fn reply_to_earlier_cancel_does_not_date_a_grant() {
    const SHORT_LEASE_MS: u64 = 4_000;
    // A grant whose lease may have started more than an eighth of it ago is renewed before use.
    const GRANT_DELAY: Micros = SHORT_LEASE_MS * MS / 8 + 100 * MS;

    let mut h = releasing_on_cluster();

    // The release is stale, so the client cancels the acquire as well.
    h.advance(RETRANSMIT_INTERVAL);
    for (slot, line) in h.all_lines() {
        h.reply(slot, &format!("R k stale {}", tag(&line)));
    }
    let cancel = h.line(1);
    assert_eq!(cancel, "C k #1.1");

    // After a failover, the release is replayed and the cancel is retransmitted.
    h.reply(1, "N b:1");
    let replay = h.line(1);
    h.disconnect(0);
    h.advance(RETRANSMIT_INTERVAL);
    assert!(h.lines(1).contains(&cancel), "a retransmission");

    // An acquire follows the retransmitted cancel, and waits.
    let call = h.submit(acquire("other", SHORT_LEASE_MS, Wait::Forever));
    let request = h.line(1);
    h.advance(GRANT_DELAY);

    // The replayed release starts a new cancel, which receives the reply to the retransmission.
    h.reply(1, "C k none #1.1");
    h.reply(1, &format!("R k stale {}", tag(&replay)));
    h.reply(1, "C k none #1.1");
    h.all_lines();

    // The lease still counts from the request, so the client renews the grant first.
    h.reply(1, &format!("A other 101 {}", tag(&request)));
    assert_eq!(
        h.result(call),
        None,
        "over an eighth of the lease has passed"
    );
    assert!(h.line(1).starts_with("K other 101 4 #"));
}
