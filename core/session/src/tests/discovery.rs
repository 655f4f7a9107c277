//! Nodes that the client learns of from a hello or a redirect, including those behind a load
//! balancer: when it dials them, and which connections it keeps.

use super::*;

/// The time until a search through a load balancer makes its first dial.
const MIN_SEARCH_INTERVAL: Micros = 25 * MS;
/// The backoff limit for a discovered connection that no request depends on.
const MAX_RECONNECT_INTERVAL: Micros = 30 * SECOND;
/// Enough time for the backoff of an unreachable peer to reach `MAX_RECONNECT_INTERVAL`. The
/// earlier backoffs of 3, 6, 12 and 24 s add up to less, even with their jitter.
const UNTIL_MAX_BACKOFF: Micros = 60 * SECOND;
/// The time by which a failed dial has been repeated, unless its backoff has grown. The 100 ms are
/// only a margin.
const UNTIL_REDIAL: Micros = LATEST_RECONNECT + 100 * MS;

/// Creates a client whose only address is a load balancer, which leads to the active node `n0`.
/// The client is dialing the standby `n1` in slot 2. If that fails, it dials `n2` in slot 3.
fn load_balanced() -> Harness {
    let mut h = Harness::new(&["svc:1"]);
    for slot in [0, 1] {
        h.connect(slot);
        h.reply(slot, &cluster_hello("active", "n0:1"));
    }
    h
}

/// Returns the hello of a node in a cluster of three, whose active node is `n0`.
fn cluster_hello(role: &str, node: &str) -> String {
    format!("H 1 role={role} node={node} active=n0:1 peers=n0:1,n1:1,n2:1 server=0")
}

/// Completes a handshake with `node`, which claims to be active.
fn accept_active(h: &mut Harness, slot: PoolSlot, node: &str, peers: &str) {
    h.connect(slot);
    let hello = format!("H 1 role=active node={node} active={node} peers={peers} server=0");
    h.reply(slot, &hello);
}

/// Returns the addresses of all open connections.
fn addresses(h: &Harness) -> Vec<&str> {
    h.sockets.values().map(|socket| &*socket.address).collect()
}

/// Identifies the two sockets to the configured address. A reconnect changes the result.
fn seed_sockets(h: &Harness) -> [PoolConnectionId; 2] {
    [0, 1].map(|slot| h.sockets[&slot].id)
}

/// Advances time while the configured address answers pings, and dials in slots 2 and 3 fail.
fn refuse_discovered(h: &mut Harness, time: Micros) {
    let until = h.now + time;
    while h.now < until {
        for slot in [2, 3] {
            if h.sockets.contains_key(&slot) {
                h.refuse(slot);
            }
        }
        h.advance_alive(POLL_INTERVAL);
    }
}

#[test]
fn peers_are_dialed_when_seeds_are_down() {
    let mut h = Harness::new(&["a:1"]);
    h.accept_as(0, "active", "a:1", "a:1,y:1,z:1");
    h.accept_as(1, "active", "a:1", "a:1,y:1,z:1");
    let call = h.acquire("k", Wait::Forever);
    h.all_lines();

    // The configured address fails while the request is waiting.
    h.disconnect(0);
    h.disconnect(1);
    h.refuse(0);
    h.refuse(1);
    assert_eq!(addresses(&h), ["y:1", "z:1"]);
    assert_eq!(h.result(call), None);

    // One of its peers has taken over.
    h.accept_as(2, "active", "y:1", "a:1,y:1,z:1");
    assert_eq!(h.line(2), "A k 30 0 #1.1");
    h.reply(2, "A k 100 #1.1");
    h.grant(call);
}

#[test]
fn discovered_standby_announces_failover() {
    let mut h = load_balanced();
    assert_eq!(addresses(&h), ["svc:1", "svc:1", "n1:1"]);
    h.connect(2);
    h.reply(2, &cluster_hello("standby", "n1:1"));

    let waiting = h.acquire("k", Wait::Forever);
    assert!(h.lines(2).is_empty(), "sent to the active node");

    h.advance(SECOND);
    h.reply(2, "N n1:1");
    let lines = h.lines(2);
    assert_eq!(lines, ["A k 30 0 #1.1"]);
    h.reply(2, "A k 200 #1.1");
    h.grant(waiting);
}

#[test]
fn keeps_one_standby_connection() {
    /// Spans several of the longest backoffs.
    const PERIOD: Micros = 100 * SECOND;

    // The first standby is down, so the client connects to the second.
    let mut h = load_balanced();
    h.refuse(2);
    assert_eq!(addresses(&h), ["svc:1", "svc:1", "n2:1"]);
    h.connect(3);
    h.reply(3, &cluster_hello("standby", "n2:1"));

    // While that standby is up, the client neither closes the connection nor dials the other one.
    h.dials.clear();
    h.advance_alive(PERIOD);
    assert_eq!(addresses(&h), ["svc:1", "svc:1", "n2:1"]);
    assert_eq!(h.dials, [], "no reconnects");

    // With both standbys down, each backoff doubles up to 30 s, which makes four to seven dials
    // of each. At a fixed `RECONNECT_INTERVAL`, there would be over 30 of each.
    h.disconnect(3);
    refuse_discovered(&mut h, PERIOD);
    let dials = h.dials.len();
    assert!((8..=14).contains(&dials), "{:?}", h.dials);
}

#[test]
fn seed_outage_ends_standby_backoff() {
    let mut h = load_balanced();
    refuse_discovered(&mut h, UNTIL_MAX_BACKOFF);

    // Once the configured address is down too, both standbys are dialed without a delay.
    h.dials.clear();
    h.disconnect(0);
    h.refuse(0);
    h.disconnect(1);
    h.refuse(1);
    let tried: Vec<PoolSlot> = h.dials.iter().map(|(_, slot)| *slot).collect();
    assert!(tried.contains(&2) && tried.contains(&3), "{tried:?}");
}

#[test]
fn listed_mode_does_not_dial_peers() {
    let mut h = Harness::with(&["svc:1"], |config| {
        config.follow_redirects = FollowRedirects::Listed
    });
    for slot in [0, 1] {
        h.connect(slot);
        h.reply(slot, &cluster_hello("active", "n0:1"));
    }
    assert_eq!(addresses(&h), ["svc:1", "svc:1"]);
}

#[test]
fn unused_discovered_connection_is_closed() {
    let mut h = Harness::connected(&["a:1"]);

    // A redirect makes the client dial `z:9`.
    let call = h.acquire("k", Wait::No);
    let (slot, line) = h.all_lines().pop().expect("sent");
    h.reply(slot, &format!("M A k z:9 {}", tag(&line)));

    // The discovered node redirects back, and the call ends at the configured address.
    h.accept_as(2, "active", "z:9", "a:1");
    let line = h.line(2);
    h.reply(2, &format!("M A k a:1 {}", tag(&line)));
    let (slot, line) = h.all_lines().pop().expect("a retry");
    h.reply(slot, &format!("T k {}", tag(&line)));
    let result = h.result(call);
    assert!(
        matches!(result, Some(Ok(CallOutcome::NotAcquired(_)))),
        "{result:?}"
    );
    assert_eq!(addresses(&h), ["a:1", "a:1", "z:9"]);

    // The client closes the connection to `z:9` instead of pinging it.
    h.advance_alive(4 * PING_INTERVAL);
    assert!(!h.sockets.contains_key(&2));
    assert_eq!(h.sockets.len(), 2);
}

#[test]
fn waiters_leave_unavailable_node_behind_load_balancer() {
    let mut h = load_balanced();
    let lock = h.hold("held", 30_000, false).lock;
    h.acquire("a", Wait::Forever);
    h.acquire("b", Wait::Forever);
    let waiters = [h.line(0), h.line(1)];
    let before = seed_sockets(&h);

    // The node declines a renewal, so the client searches through the load balancer.
    h.submit(Command::RenewLock { lock, lease: None });
    let (slot, line) = h.all_lines().pop().expect("a renewal");
    h.reply(
        slot,
        &format!("E K held unavailable {} no quorum", tag(&line)),
    );

    // Give the search ample time to start dialing.
    h.advance(4 * MIN_SEARCH_INTERVAL);
    assert_eq!(seed_sockets(&h), before, "the search closes nothing");
    let (_, spare) = *h.dials.last().expect("a dial");
    assert_eq!(h.sockets[&spare].address, "svc:1");

    // The new connection reaches the next active node, and both waiters move there.
    accept_active(&mut h, spare, "n1:1", "n0:1,n1:1,n2:1");
    let resent = h.lines(spare);
    for waiter in waiters {
        assert!(resent.contains(&format!("{waiter}.1")), "{resent:?}");
    }
}

#[test]
fn node_behind_dead_balancer_is_dialed() {
    let mut h = load_balanced();
    for slot in [0, 1] {
        h.disconnect(slot);
        h.refuse(slot);
    }
    assert!(addresses(&h).contains(&"n0:1"), "{:?}", addresses(&h));
}

#[test]
fn unreachable_advertised_address_is_dialed_rarely() {
    let mut h = Harness::new(&["svc:1"]);

    // The second round checks that the dials become rare again after an outage.
    for _ in 0..2 {
        accept_active(&mut h, 0, "n0:1", "n0:1");
        accept_active(&mut h, 1, "n0:1", "n0:1");

        // Two of the longest backoffs have room for two dials, or three with the jitter.
        refuse_discovered(&mut h, UNTIL_MAX_BACKOFF);
        h.dials.clear();
        refuse_discovered(&mut h, 2 * MAX_RECONNECT_INTERVAL);
        assert!(h.dials.len() <= 3, "{:?}", h.dials);

        // While the configured address is down, the client tries the advertised one.
        h.dials.clear();
        for slot in [0, 1] {
            h.disconnect(slot);
            h.refuse(slot);
        }
        h.advance(UNTIL_REDIAL);
        assert!(h.dials.iter().any(|(_, slot)| *slot == 2), "{:?}", h.dials);
    }
}

/// A node without peers that restarts at another address is the same node. A later reconnect must
/// not compare it with its old address and report a failover.
#[test]
fn single_node_with_new_address_is_no_later_failover() {
    let mut h = Harness::new(&["svc:1"]);

    // The client connects to the node before and after its address changes.
    for node in ["n0:1", "n1:1"] {
        accept_active(&mut h, 0, node, node);
        accept_active(&mut h, 1, node, node);
        h.disconnect(0);
        h.disconnect(1);
    }

    // After an outage, it reaches the node at the second address again.
    h.logs.clear();
    h.refuse(1);
    h.refuse(0);
    h.advance(UNTIL_REDIAL);
    accept_active(&mut h, 0, "n1:1", "n1:1");
    assert!(h.logs.iter().all(|record| record.event != "failover"));
}

/// A node that has declined requests and then recovered must not lose its connections over the next
/// slow reply.
#[test]
fn old_decline_does_not_close_busy_connection() {
    let mut h = load_balanced();
    for key in ["a", "b"] {
        h.acquire(key, Wait::Forever);
    }

    // The node declines both requests during an election, which it then wins.
    for (slot, line) in h.all_lines() {
        let key = line.split(' ').nth(1).expect("a key");
        h.reply(
            slot,
            &format!("E A {key} unavailable {} election", tag(&line)),
        );
    }

    // It queues the retries, and the declines become older than `DECLINE_TIMEOUT`.
    h.reply(0, "N n0:1");
    h.advance_alive(2 * DECLINE_TIMEOUT);
    h.all_lines();

    let lock = h.hold("held", 60_000, false).lock;
    let before = seed_sockets(&h);

    // This release is only slow, and is retransmitted twice.
    h.submit(Command::ReleaseLock { lock });
    h.advance_alive(RETRANSMIT_INTERVAL * 5 / 2);
    assert_eq!(seed_sockets(&h), before);
}

#[test]
fn only_connection_to_the_active_node_stays_open() {
    let mut h = Harness::new(&["n1:1"]);
    let peers = "n0:1,n1:1";
    for slot in [0, 1] {
        h.accept_as(slot, "standby", "n0:1", peers);
        h.disconnect(slot);
    }

    // The client finds the active node while its own address is down, so no redirect names it.
    h.accept_as(2, "active", "n0:1", peers);
    for slot in [0, 1] {
        h.accept_as(slot, "standby", "n0:1", peers);
    }

    // A connection that is not needed would be closed after `PING_INTERVAL`.
    h.hold("k", 60_000, false);
    let id = h.sockets[&2].id;
    h.advance_alive(4 * PING_INTERVAL);
    assert_eq!(addresses(&h), ["n1:1", "n1:1", "n0:1"]);
    assert_eq!(h.sockets[&2].id, id, "still the same connection");
}
