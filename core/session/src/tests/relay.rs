//! Reaching the active node through a standby (Relays 1 to 3).
//!
//! Node `a` is active, and the slot of each node is its index in `NODES`.

use super::*;

const NODES: [&str; 3] = ["a:1", "b:1", "c:1"];
const PEERS: &str = "a:1,b:1,c:1";
const ACTIVE_HELLO: &str = "H 1 role=active node=a:1 active=a:1 peers=a:1,b:1,c:1 server=0";

/// A lease that outlasts each test, in ms.
const LONG_LEASE_MS: u64 = 600_000;

impl Harness {
    /// Returns the slots whose dials go to a standby, although the seeds are connected to both.
    fn relay_dials(&self) -> Vec<PoolSlot> {
        let sockets = self.sockets.iter();
        let dials = sockets.filter(|(_, socket)| !socket.connected && socket.address != NODES[0]);
        dials.map(|(slot, _)| *slot).collect()
    }

    /// Advances time, while the standbys redirect every request and all nodes answer pings.
    fn advance_redirecting(&mut self, time: Micros) {
        for slot in [1, 2] {
            for line in self.lines(slot) {
                let reply = match &line[..1] {
                    "P" => line.clone(),
                    "S" => standby_status(slot, NODES[0]),
                    _ => format!("M {} a:1 {}", opcode_and_key(&line), tag(&line)),
                };
                self.reply(slot, &reply);
            }
        }
        self.advance_alive(time);
    }

    /// Runs until a relay is dialed, and returns its slot and how long that took.
    #[track_caller]
    fn await_relay_dial(&mut self) -> (PoolSlot, Micros) {
        let start = self.now;
        loop {
            if let Some(&slot) = self.relay_dials().first() {
                return (slot, self.now - start);
            }
            assert!(self.now < start + SILENCE_TIMEOUT, "no relay is dialed");
            self.advance_redirecting(MS);
        }
    }

    /// Answers the hello of a relay as the active node.
    fn accept_relay(&mut self, slot: PoolSlot) {
        let hello = self.connect(slot);
        assert!(hello.ends_with(" relay=a:1"), "{hello}");
        self.reply(slot, &format!("{ACTIVE_HELLO} relayed=1"));
    }

    /// Runs for `time`, and checks that no relay is dialed.
    #[track_caller]
    fn assert_no_relay(&mut self, time: Micros) {
        for _ in 0..time / POLL_INTERVAL {
            self.advance_redirecting(POLL_INTERVAL);
            assert_eq!(self.relay_dials(), []);
        }
    }
}

fn standby_status(slot: PoolSlot, active: &str) -> String {
    let counts = "term=1 held=0 waiting=0 connections=1";
    let node = NODES[slot];
    format!("S role=standby node={node} active={active} {counts} standbys=- server=0")
}

/// A client that is connected to both standbys, while its dial of the active node is unanswered.
fn without_active_node() -> Harness {
    let mut h = Harness::new(&NODES);
    for slot in [1, 2] {
        h.accept_as(slot, "standby", NODES[0], PEERS);
    }
    h
}

/// Starts an acquire, which a standby redirects.
fn redirected_acquire(h: &mut Harness) -> CallId {
    let call = h.acquire("k", Wait::Forever);
    let redirected = h.reply_to_each('A', |tag| format!("M A k a:1 {tag}"));
    assert_eq!(redirected.len(), 1);
    call
}

/// A client that holds a lock, and is connected to every node.
fn holder() -> Harness {
    let mut h = without_active_node();
    h.accept_as(0, "active", NODES[0], PEERS);
    h.hold("held", LONG_LEASE_MS, false);
    h
}

/// A holder whose direct connection has broken and been replaced by a relay in the returned slot.
fn relayed_holder() -> (Harness, PoolSlot) {
    let mut h = holder();
    h.disconnect(0);
    let (relay, _) = h.await_relay_dial();
    h.accept_relay(relay);
    h.advance_redirecting(MAX_BACKOFF);
    h.reply_to_each('K', |tag| format!("K held ok {tag}"));
    (h, relay)
}

#[test]
fn first_call_is_relayed_if_the_dial_hangs_or_fails() {
    for is_refused in [false, true] {
        let mut h = without_active_node();
        if is_refused {
            h.refuse(0);
        }
        let call = redirected_acquire(&mut h);

        let (relay, delay) = h.await_relay_dial();
        assert_eq!(delay, RELAY_DELAY);
        h.accept_relay(relay);
        assert_eq!(h.count_logs("relayed"), 1);

        // The call may be in a backoff.
        h.advance_redirecting(MAX_BACKOFF);
        let line = h.line(relay);
        h.reply(relay, &format!("A k 100 {}", tag(&line)));
        h.grant(call);
    }
}

#[test]
fn dial_whose_hello_is_unanswered_counts_as_hanging() {
    let mut h = without_active_node();
    h.connect(0);
    redirected_acquire(&mut h);

    let (_, delay) = h.await_relay_dial();
    assert_eq!(delay, RELAY_DELAY);
}

#[test]
fn relay_that_the_active_node_does_not_confirm_is_closed() {
    let mut h = holder();
    h.disconnect(0);
    let (relay, _) = h.await_relay_dial();

    h.connect(relay);
    h.reply(relay, ACTIVE_HELLO);
    assert!(!h.sockets.contains_key(&relay));
}

#[test]
fn relay_to_the_previous_node_does_not_block_one_to_its_successor() {
    // The client reaches only the third node.
    let mut h = Harness::new(&NODES);
    h.accept_as(2, "standby", NODES[0], PEERS);
    redirected_acquire(&mut h);
    h.advance_redirecting(RELAY_DELAY);
    h.accept_relay(3);

    let line = h.line(3);
    h.reply(3, &format!("M A k b:1 {}", tag(&line)));
    h.advance_alive(RELAY_DELAY);
    assert_eq!(h.sockets[&4].address, NODES[2]);
    assert!(h.connect(4).ends_with(" relay=b:1"));
}

#[test]
fn waiter_moves_to_the_direct_connection() {
    for has_arrived in [true, false] {
        let mut h = without_active_node();
        redirected_acquire(&mut h);
        let (relay, _) = h.await_relay_dial();
        h.accept_relay(relay);
        assert_eq!(h.line(relay), "A k 30 0 #1");

        h.advance(BUSY_PING_INTERVAL / 2);
        h.accept_as(0, "active", NODES[0], PEERS);
        h.advance(MS);
        let [acquire, ping] = h.lines(0).try_into().unwrap();
        assert_eq!(acquire, "A k 30 0 #1.1");
        if has_arrived {
            h.reply(0, &ping);
        }

        // The first attempt is still unanswered, so the node must close the relay. That starts the
        // waiter's `reconnect_grace`, unless the second attempt has arrived.
        h.advance(BUSY_PING_INTERVAL / 2);
        assert_eq!(h.line(relay).starts_with("P close=1 "), has_arrived);
    }
}

#[test]
fn idle_client_dials_no_relay() {
    let mut h = without_active_node();
    h.assert_no_relay(2 * SILENCE_TIMEOUT);
}

#[test]
fn node_that_refuses_the_client_is_not_bypassed() {
    for error in ["busy max_connections reached", "auth wrong secret"] {
        let mut h = holder();
        h.disconnect(0);

        for _ in 0..SILENCE_TIMEOUT / POLL_INTERVAL {
            if h.sockets.contains_key(&0) {
                h.connect(0);
                h.reply(0, &format!("E H - {error}"));
            }
            h.assert_no_relay(POLL_INTERVAL);
        }
    }
}

#[test]
fn disconnect_leaves_time_for_an_election() {
    let mut h = holder();
    h.disconnect(0);
    h.refuse(0);

    let (_, delay) = h.await_relay_dial();
    assert_eq!(delay, RELAY_DELAY_AFTER_DISCONNECT);
}

#[test]
fn refused_relays_rotate_and_back_off() {
    let mut h = holder();
    h.disconnect(0);

    let mut standbys = Vec::new();
    let mut delays = Vec::new();
    for _ in 0..25 {
        let (slot, delay) = h.await_relay_dial();
        standbys.push(h.sockets[&slot].address.clone());
        delays.push(delay);

        // A standby that does not relay answers the hello itself.
        h.accept_as(slot, "standby", NODES[0], PEERS);
        assert!(!h.sockets.contains_key(&slot));
    }

    assert!(standbys.windows(2).all(|pair| pair[0] != pair[1]));
    assert_eq!(delays[1], RELAY_DELAY);
    assert!(delays[1..].is_sorted());
    assert_eq!(delays[24], RECONNECT_INTERVAL);
    assert_eq!(h.count_logs("relayed"), 0);
}

#[test]
fn broken_relay_is_replaced_at_once_unless_it_flaps() {
    let (mut h, relay) = relayed_holder();
    let first_standby = h.sockets[&relay].address.clone();
    h.advance_alive(2 * SECOND);
    h.disconnect(relay);

    // This takes one step of the test, in which the standbys name the same active node.
    let (relay, delay) = h.await_relay_dial();
    assert_eq!(delay, MS);
    assert_ne!(h.sockets[&relay].address, first_standby);

    h.accept_relay(relay);
    h.disconnect(relay);
    let (_, delay) = h.await_relay_dial();
    assert_eq!(delay, RELAY_DELAY_AFTER_DISCONNECT);
}

#[test]
fn broken_relay_is_not_replaced_through_a_standby_that_is_leaving() {
    let (mut h, relay) = relayed_holder();
    h.advance_alive(2 * SECOND);
    for slot in [relay, 1, 2] {
        h.disconnect(slot);
    }

    // A node that shuts down still answers a hello, but relays nothing.
    h.accept_as(1, "leaving", NODES[0], PEERS);
    h.accept_as(2, "standby", NODES[0], PEERS);

    let (relay, delay) = h.await_relay_dial();
    assert_eq!(h.sockets[&relay].address, NODES[2]);
    assert_eq!(delay, 0);
}

#[test]
fn relay_is_dialed_if_the_spare_stalls_too() {
    let mut h = holder();
    h.acquire("k", Wait::Forever);

    // Only the standbys answer from now on, except for one hello on the spare.
    let mut has_spare = false;
    let start = h.now;
    while h.relay_dials().is_empty() {
        assert!(h.now < start + SILENCE_TIMEOUT, "no relay is dialed");
        for slot in [1, 2] {
            for line in h.lines(slot) {
                match &line[..1] {
                    "S" => h.reply(slot, &standby_status(slot, NODES[0])),
                    _ => h.reply(slot, &line),
                }
            }
        }
        if !has_spare && h.sockets.contains_key(&NODES.len()) {
            h.accept_as(NODES.len(), "active", NODES[0], PEERS);
            has_spare = true;
        }
        h.advance(POLL_INTERVAL);
    }
    assert!(has_spare);
}

#[test]
fn broken_relay_is_not_replaced_during_an_election() {
    let (mut h, relay) = relayed_holder();
    h.advance_alive(2 * SECOND);
    h.disconnect(relay);

    for slot in [1, 2] {
        assert!(h.lines(slot).contains(&"S".to_owned()));
        h.reply(slot, &standby_status(slot, "-"));
    }
    h.advance_alive(RELAY_DELAY_AFTER_DISCONNECT - MS);
    assert_eq!(h.relay_dials(), []);
}

#[test]
fn direct_connection_replaces_the_relay() {
    let (mut h, relay) = relayed_holder();

    // The relay stays while the direct dials fail.
    h.advance_alive(4 * SILENCE_TIMEOUT);
    assert!(h.sockets[&relay].connected);

    while !h.sockets.contains_key(&0) {
        h.advance_alive(POLL_INTERVAL);
    }
    h.accept_as(0, "active", NODES[0], PEERS);
    h.reply_to_each('K', |tag| format!("K held ok {tag}"));
    for key in ["x", "y"] {
        h.acquire(key, Wait::Forever);
        assert!(h.line(0).starts_with(&format!("A {key}")));
    }

    h.advance_alive(PING_INTERVAL);
    assert_eq!(h.slots(), [0, 1, 2]);
}

#[test]
fn unanswered_relay_through_a_balancer_does_not_block_the_next() {
    let mut h = Harness::new(&["lb:1"]);
    for slot in [0, 1] {
        h.connect(slot);
        let hello = format!("H 1 role=standby node=b:1 active=a:1 peers={PEERS} server=0");
        h.reply(slot, &hello);
    }
    redirected_acquire(&mut h);

    // Every further connection reaches the balancer, but its backend never answers.
    let mut relays = 0;
    for _ in 0..CONNECT_TIMEOUT / POLL_INTERVAL {
        h.advance_redirecting(POLL_INTERVAL);
        for slot in h.relay_dials() {
            relays += usize::from(h.connect(slot).contains("relay="));
        }
    }
    assert!(relays > 1, "{relays} relays within one connect timeout");
}

#[test]
fn node_closes_a_relay_that_has_carried_release_after_disconnect() {
    const DELAY: Millis = Millis(1000);

    let mut h = without_active_node();
    let mut command = acquire("k", LONG_LEASE_MS, Wait::Forever);
    if let Command::Acquire { options, .. } = &mut command {
        options.release_after_disconnect = Some(DELAY);
    }
    let call = h.submit(command);
    let (relay, _) = h.await_relay_dial();
    h.accept_relay(relay);
    h.reply_to_each('A', |tag| format!("A k 100 {tag}"));
    let lock = h.grant(call).lock;

    // Once the direct path works, the relay's next ping asks the node to close it.
    h.accept_as(0, "active", NODES[0], PEERS);
    h.advance(PING_INTERVAL);
    let ping = h.line(relay);
    assert!(ping.starts_with("P close=1 "), "{ping}");
    h.reply(relay, &format!("P {}", tag(&ping)));
    h.disconnect(relay);
    assert_eq!(h.count_logs("disconnected"), 0);

    // The option moves to the direct connection. The lock does not depend on a prompt reply.
    h.advance_alive(2 * DELAY.0 * MS);
    let renewals = h.lines(0);
    assert!(renewals[0].contains(" release_after_disconnect=1 "));
    assert!(h.status(lock).held);
    assert_eq!(h.slots(), [0, 1, 2]);
}

#[test]
fn standbys_that_have_answered_late_still_relay() {
    let mut h = holder();
    let lock = h.hold("brief", LONG_LEASE_MS, false).lock;

    // The client's network is down, so the release is retransmitted to every node in turn.
    let release = h.submit(Command::ReleaseLock { lock });
    h.advance(4 * RETRANSMIT_INTERVAL);

    // The active node answers first, and the redirects arrive after the release has ended.
    for line in h.lines(0) {
        h.reply(0, &format!("R brief ok {}", tag(&line)));
    }
    assert_eq!(h.result(release), Some(Ok(CallOutcome::Confirmed)));
    h.advance_redirecting(SECOND);

    h.disconnect(0);
    h.await_relay_dial();
}

#[test]
fn standby_relays_once_its_status_names_the_active_node() {
    // The standby is suspect, because its hello names no active node.
    let mut h = Harness::new(&NODES);
    h.accept_as(0, "active", NODES[0], PEERS);
    h.accept_as(1, "standby", "-", PEERS);
    h.refuse(2);

    // The active node falls silent. After the stall, the client asks the standby for its status.
    h.acquire("k", Wait::Forever);
    h.advance(STALL_AFTER);
    h.lines(0);
    h.reply(1, &standby_status(1, NODES[0]));

    h.advance(RELAY_DELAY);
    let mut dialed = h.relay_dials().into_iter();
    assert!(dialed.any(|slot| h.sockets[&slot].address == NODES[1]));
}

/// Returns a client whose only call has failed before a relay was due, and that call's error.
fn after_impatient_call(retry_for: Duration, wait: Wait) -> (Harness, Error) {
    let mut h = Harness::with(&NODES, |config| config.retry_for = retry_for);
    for slot in [1, 2] {
        h.accept_as(slot, "standby", NODES[0], PEERS);
    }

    let call = h.acquire("k", wait);
    for _ in 0..RELAY_DELAY / MS {
        if h.sockets.contains_key(&0) {
            h.refuse(0);
        }
        h.advance_redirecting(MS);
        if let Some(result) = h.result(call) {
            return (h, result.unwrap_err());
        }
    }
    panic!("the call is still pending");
}

#[test]
fn failed_call_gets_a_relay_for_the_next() {
    let (mut h, _) = after_impatient_call(Duration::ZERO, Wait::Forever);

    let (relay, _) = h.await_relay_dial();
    h.accept_relay(relay);

    let call = h.acquire("k", Wait::Forever);
    h.respond("A k", "A k 100");
    h.grant(call);
}

#[test]
fn call_that_ends_before_its_relay_names_the_limit() {
    let default = crate::config::DEFAULT_RETRY_FOR;
    for (retry_for, wait, limit) in [
        (default, wait_ms(100), "wait"),
        (Duration::ZERO, wait_ms(5_000), "retry_for"),
        (Duration::ZERO, Wait::No, "retry_for"),
    ] {
        let (_, error) = after_impatient_call(retry_for, wait);
        let advice = format!("raise {limit} to leave time for a relay through a standby");
        assert!(error.to_string().ends_with(&advice), "{error}");
    }
}
