//! The choice between two nodes of a priority cluster that both claim to be active (Clients 16).
//!
//! The *own node* is the one that the client uses. A *rival* is another node that is reported to be
//! active. The slot of each node is its index in `NODES`. In a hello, `active_for` is the number of
//! seconds for which the sender has been active.

use super::*;

const NODES: [&str; 3] = ["a:1", "b:1", "c:1"];

/// A lease that outlasts each test, in ms.
const LONG_LEASE_MS: u64 = 60_000;

/// How far before or after a deadline a test checks the client.
const MARGIN: Micros = 10 * MS;

/// The latest time at which the client must have left a node that declines every attempt. It allows
/// for the backoff between two attempts, and for the steps of 100 ms in which the tests advance.
const LATEST_MOVE: Micros = DECLINE_TIMEOUT + 500 * MS;

impl Harness {
    /// Completes the handshake of a priority node that names `active`, with further `fields`.
    fn greet(&mut self, slot: PoolSlot, active: &str, fields: &str) {
        self.connect(slot);
        self.send_hello(slot, active, fields);
    }

    /// Answers the client's hello. The field `peers_hash` marks the sender as a priority node.
    fn send_hello(&mut self, slot: PoolSlot, active: &str, fields: &str) {
        let node = &self.sockets[&slot].address;
        let role = if node == active { "active" } else { "standby" };
        let cluster = "peers=a:1,b:1,c:1 server=0 cluster=0000000000000001 peers_hash=7";
        let hello = format!("H 1 role={role} node={node} active={active} {cluster} {fields}");
        self.reply(slot, hello.trim_end());
    }

    /// Advances time while only `slots` answer pings and status requests, as active nodes.
    fn advance_answering(&mut self, slots: &[PoolSlot], time: Micros) {
        for _ in 0..time / MS {
            self.advance(MS);
            for &slot in slots {
                let lines = &mut self.sockets.get_mut(&slot).expect("open").lines;
                let probes =
                    Vec::from_iter(lines.extract_if(.., |line| line.starts_with(['P', 'S'])));
                for probe in probes {
                    let reply = match probe.as_str() {
                        "S" => active_status(NODES[slot]),
                        ping => ping.to_owned(),
                    };
                    self.reply(slot, &reply);
                }
            }
        }
    }

    /// Sends and completes a new request, and returns the slot that it used. Discards all other
    /// unread requests.
    fn next_route(&mut self) -> PoolSlot {
        self.acquire("probe", Wait::No);
        let mut lines = self.all_lines().into_iter();
        let sent = lines.find(|(_, line)| line.starts_with("A probe"));
        let (slot, line) = sent.expect("an acquire");
        self.reply(slot, &format!("T probe {}", tag(&line)));
        slot
    }

    fn logged_failovers(&self) -> usize {
        let records = self.logs.iter();
        records.filter(|record| record.event == "failover").count()
    }
}

/// Returns the reply of an active `node` to a status request.
fn active_status(node: &str) -> String {
    format!(
        "S role=active node={node} active={node} term=1 held=0 waiting=0 connections=1 \
         standbys=- server=0"
    )
}

/// Returns the reply that declines the acquire of `k` with this `tag`.
fn unavailable(tag: &str, reason: &str) -> String {
    format!("E A k unavailable {tag} {reason}")
}

/// A client of a healthy cluster whose first node is active.
fn healthy() -> Harness {
    let mut h = Harness::new(&NODES);
    for slot in 0..3 {
        h.greet(slot, "a:1", "");
    }
    h
}

/// A client that has stayed with the first node, although the second has announced itself.
fn split() -> Harness {
    let mut h = healthy();
    h.reply(1, "N b:1");
    h.advance_alive(SECOND);
    h
}

#[test]
fn stays_with_node_that_answers() {
    // The report comes from the rival itself, or from a standby.
    for announcer in [1, 2] {
        let mut h = healthy();
        h.hold("held", LONG_LEASE_MS, false);
        h.acquire("k", Wait::Forever);
        h.line(0);

        // The own node answers pings for longer than any timeout, even `MAX_SILENCE`.
        h.reply(announcer, "N b:1");
        h.advance_alive(20 * SECOND);
        assert_eq!(h.lines(1), [""; 0]);
        assert_eq!(h.next_route(), 0);
        assert_eq!(h.logged_failovers(), 0);
    }
}

#[test]
fn leaves_node_that_misses_prompt_ping() {
    let mut h = healthy();
    h.acquire("k", Wait::Forever);
    // The node has been silent for longer than `TAKEOVER_SILENCE`, so only the ping is left.
    h.advance(TAKEOVER_SILENCE + 50 * MS);

    h.reply(1, "N b:1");
    h.advance_answering(&[1], PROMPT_PING_TIMEOUT - MARGIN);
    assert_eq!(h.lines(1), [""; 0]);

    // A second announcement does not extend the time.
    h.reply(2, "N b:1");
    h.advance_answering(&[1], 2 * MARGIN);
    assert_eq!(h.line(1), "A k 30 0 #1.1");
    assert_eq!(h.logged_failovers(), 1);
}

#[test]
fn check_keeps_the_connection_of_its_reporter() {
    // The second seed is down at first, so the client connects to the third node instead.
    let mut h = Harness::new(&NODES[..2]);
    h.refuse(1);
    h.greet(0, "a:1", "");
    h.greet(2, "a:1", "");

    // Once the seed is back, that connection would close instead of sending its next ping.
    h.advance_alive(LATEST_RECONNECT);
    h.greet(1, "a:1", "");

    h.reply(2, "N c:1");
    h.advance_answering(&[2], TAKEOVER_SILENCE + MARGIN);
    assert_eq!(h.logged_failovers(), 1);
    assert_eq!(h.next_route(), 2);
}

#[test]
fn leaves_node_that_fails_later() {
    /// Makes the own node fail, given the tag of the pending acquire.
    type Fail = fn(&mut Harness, &str);

    let failures: [(&str, Fail); 5] = [
        ("steps down", |h, _| h.reply(0, "N b:1")),
        ("redirects", |h, tag| {
            h.reply(0, &format!("M A k b:1 {tag}"))
        }),
        ("declines", |h, tag| {
            h.advance_alive(DECLINE_TIMEOUT);
            h.reply(0, &unavailable(tag, "no active node"));
        }),
        ("falls silent", |h, _| {
            h.advance_answering(&[1], STALL_AFTER + PROMPT_PING_TIMEOUT + 50 * MS);
        }),
        ("crashes", |h, _| {
            h.disconnect(0);
            h.refuse(0);
        }),
    ];

    for (failure, fail) in failures {
        let mut h = split();
        h.acquire("k", Wait::Forever);
        let line = h.line(0);

        fail(&mut h, tag(&line));
        assert!(h.line(1).starts_with("A k "), "the node {failure}");
        assert_eq!(h.next_route(), 1);
        assert_eq!(h.logged_failovers(), 1);
    }
}

#[test]
fn stays_with_node_that_reconnects_promptly() {
    let mut h = split();
    h.acquire("k", Wait::Forever);

    // The redial succeeds well within `TAKEOVER_SILENCE`.
    h.disconnect(0);
    h.advance_answering(&[1], 100 * MS);
    h.greet(0, "a:1", "");
    h.advance_alive(SECOND);

    assert!(h.line(0).starts_with("A k "));
    assert_eq!(h.all_lines(), []);
}

#[test]
fn does_not_wait_for_node_that_has_failed_to_reconnect() {
    let mut h = healthy();
    h.disconnect(0);
    h.refuse(0);
    h.advance_alive(LATEST_RECONNECT);
    assert!(h.sockets.contains_key(&0), "the next dial has started");

    h.reply(1, "N b:1");
    assert_eq!(h.next_route(), 1);
    assert_eq!(h.logged_failovers(), 1);
}

#[test]
fn late_reply_sends_nothing_to_other_nodes() {
    for mut h in [healthy(), split()] {
        let lock = h.hold("k", LONG_LEASE_MS, false).lock;
        h.submit(Command::ReleaseLock { lock });

        // The release is retransmitted several times, but the connection does not stall.
        h.advance(BUSY_PING_INTERVAL - 100 * MS);
        assert!(h.lines(0).len() > 1, "a retransmission");
        assert_eq!(h.all_lines(), []);
        assert_eq!(h.next_route(), 0);
    }
}

#[test]
fn failure_of_cancelled_acquire_does_not_move_client() {
    let mut h = split();
    let call = h.acquire("k", Wait::Forever);
    let line = h.line(0);

    // The client would tolerate an earlier decline even without the cancel.
    h.advance_alive(DECLINE_TIMEOUT);

    h.cancel(call);
    h.reply(0, &unavailable(tag(&line), "lease expired"));
    h.advance_alive(10 * MS);
    assert_eq!(h.next_route(), 0);
    assert_eq!(h.logged_failovers(), 0);
}

#[test]
fn pause_of_client_is_no_missed_ping() {
    let mut h = healthy();
    h.reply(1, "N b:1");

    // The process is suspended for much longer than `TAKEOVER_SILENCE`. No timer fires.
    h.now += 3 * SECOND;
    h.advance_alive(SECOND);
    assert_eq!(h.next_route(), 0);
}

#[test]
fn slow_path_gets_more_time() {
    // The handshake with the first node shows a round trip of 1.5 s.
    let mut h = Harness::new(&NODES[..2]);
    h.connect(0);
    h.advance(1_500 * MS);
    h.send_hello(0, "a:1", "");
    h.greet(1, "a:1", "");

    // The own node is silent for longer than `TAKEOVER_SILENCE`, but gets two round trips more.
    h.reply(1, "N b:1");
    h.advance_answering(&[1], 2 * SECOND);
    h.advance_alive(5 * SECOND);
    assert_eq!(h.next_route(), 0);
}

#[test]
fn announcement_ends_with_its_connection_or_a_correction() {
    // The rival's connection breaks, or the rival reports that the first node is active after all.
    let endings: [fn(&mut Harness); 2] = [|h| h.disconnect(1), |h| h.reply(1, "N a:1")];
    for end in endings {
        let mut h = split();
        end(&mut h);

        // The own node crashes. The client would now move to a rival that it still remembered.
        h.disconnect(0);
        h.refuse(0);
        assert_eq!(h.logged_failovers(), 0);
    }
}

#[test]
fn announcement_after_a_correction_restarts_the_ping_timeout() {
    let mut h = healthy();
    h.reply(1, "N b:1");
    h.reply(1, "N a:1");

    // Most of `TAKEOVER_SILENCE` passes, but the silence counts from the second announcement.
    h.advance(600 * MS);
    h.reply(1, "N b:1");
    h.advance_answering(&[1], TAKEOVER_SILENCE - MARGIN);
    assert_eq!(h.logged_failovers(), 0);

    h.advance_answering(&[1], 2 * MARGIN);
    assert_eq!(h.logged_failovers(), 1);
}

#[test]
fn new_client_chooses_node_that_has_been_active_longer() {
    for order in [[0, 1, 2], [1, 2, 0], [2, 1, 0], [2, 0, 1]] {
        for older in [0, 1] {
            let mut h = Harness::new(&NODES);
            h.acquire("k", Wait::Forever);

            // The first two nodes are both active, and the third follows the second. All hellos
            // arrive within `BRIEF_WAIT`.
            for slot in order {
                h.advance(10 * MS);
                match slot {
                    2 => h.greet(slot, "b:1", ""),
                    _ if slot == older => h.greet(slot, NODES[slot], "active_for=86400"),
                    _ => h.greet(slot, NODES[slot], "active_for=2"),
                }
            }

            h.advance_alive(SECOND);
            assert_eq!(h.all_lines(), [(older, "A k 30 0 #1".into())], "{order:?}");
            assert_eq!(h.logged_failovers(), 0);
        }
    }
}

#[test]
fn new_client_waits_for_silent_node_only_if_its_peer_misses_it() {
    // A hello with `active_for` shows that the sender cannot reach a peer, which may be active too.
    // The first node never answers.
    for (fields, wait) in [("", 0), ("active_for=2", BRIEF_WAIT)] {
        let mut h = Harness::new(&NODES);
        h.acquire("k", Wait::Forever);

        h.greet(1, "b:1", fields);
        h.greet(2, "b:1", "");
        let is_waiting = h.sockets[&1].lines.is_empty();
        assert_eq!(is_waiting, wait > 0);

        h.advance(wait);
        assert_eq!(h.line(1), "A k 30 0 #1");
    }
}

#[test]
fn running_client_ignores_older_node() {
    let mut h = Harness::new(&NODES[..2]);

    // The client chooses the second node, because the first does not answer within `BRIEF_WAIT`.
    h.greet(1, "b:1", "active_for=2");
    h.advance(SECOND);
    h.hold("k", LONG_LEASE_MS, false);

    h.greet(0, "a:1", "active_for=86400");
    h.advance_alive(SECOND);
    assert_eq!(h.next_route(), 1);
    assert_eq!(h.logged_failovers(), 0);
}

#[test]
fn first_redirect_is_no_failover() {
    let mut h = Harness::new(&NODES);
    h.greet(1, "a:1", "");
    h.greet(2, "a:1", "");
    // This outlasts `BRIEF_WAIT`, for which a new client waits for the first node.
    h.advance(SECOND);

    // Only the standbys are connected, and one of them redirects the request.
    h.acquire("k", Wait::Forever);
    let (slot, _) = h.all_lines().pop().expect("an acquire");
    h.reply(slot, "M A k a:1 #1");

    h.greet(0, "a:1", "");
    assert_eq!(h.next_route(), 0);
    assert_eq!(h.logged_failovers(), 0);
}

#[test]
fn reset_does_not_return_client_to_previous_node() {
    let mut h = healthy();

    // The first node is silent for long enough to lose the client, and then recovers.
    h.reply(1, "N b:1");
    h.advance_answering(&[1], SECOND);
    h.advance_alive(SECOND);

    // While the client redials the second node, it sends nothing to the first.
    h.hold("k", LONG_LEASE_MS, false);
    h.disconnect(1);
    assert_eq!(h.all_lines(), []);

    h.greet(1, "b:1", "");
    assert!(h.line(1).starts_with("K k 100 "));
}

#[test]
fn hello_replaces_suspect_node_for_good() {
    let mut h = healthy();
    h.acquire("k", Wait::Forever);
    h.advance_alive(DECLINE_TIMEOUT);

    // The own node declines the request, which makes it suspect. The second node then reconnects
    // as an active node.
    h.disconnect(1);
    h.reply(0, &unavailable("#1", "no active node"));
    h.greet(1, "b:1", "");

    // A reply from the previous node does not bring the client back. Connections of the same rank
    // would take turns, so the test sends two requests.
    h.reply(0, "R earlier ok #99");
    assert_eq!(h.next_route(), 1);
    assert_eq!(h.next_route(), 1);
}

#[test]
fn new_client_waits_beyond_a_majority_of_standbys() {
    let mut h = Harness::new(&["a:1", "b:1", "c:1", "d:1", "e:1"]);
    h.acquire("k", Wait::Forever);

    // Four of the five nodes name the second as active before the first answers.
    for slot in 2..5 {
        h.greet(slot, "b:1", "");
    }
    h.greet(1, "b:1", "active_for=2");
    h.greet(0, "a:1", "active_for=86400");
    assert_eq!(h.all_lines(), [(0, "A k 30 0 #1".into())]);
}

#[test]
fn brief_stall_at_announcement_does_not_move_client() {
    let mut h = healthy();
    h.advance_alive(3 * SECOND);

    // The idle time so far is longer than `TAKEOVER_SILENCE`, but does not count as silence.
    h.reply(1, "N b:1");
    h.advance_answering(&[1], TAKEOVER_SILENCE - 50 * MS);
    h.advance_alive(SECOND);
    assert_eq!(h.next_route(), 0);
}

#[test]
fn short_lease_is_renewed_at_rival_if_own_node_falls_silent() {
    let mut h = split();
    h.hold("k", 2_000, true);

    // The renewal is due after a third of the lease (667 ms), and the rival takes over
    // `TAKEOVER_SILENCE` later (1417 ms). The lock would be lost after seven eighths of the lease
    // (1750 ms), before the connection stalls.
    h.advance_answering(&[1], 1_500 * MS);
    assert!(h.lines(1).iter().any(|line| line.starts_with("K k 100 2 ")));
}

/// The loss is a known limitation of priority mode, and a lease of 2 s is its documented remedy.
#[test]
fn freeze_just_before_takeover_ends_only_a_short_lease() {
    // The client moves `TAKEOVER_SILENCE` after its renewal, and loses the lock after seven eighths
    // of the lease. Those times are 1083 and 875 ms for 1 s, and 1417 and 1750 ms for 2 s.
    for (lease, is_lost) in [(SECOND, true), (2 * SECOND, false)] {
        let mut h = healthy();
        let start = h.now;
        let lock = h.hold("k", lease / MS, true).lock;

        // The own node freezes when the renewal is due, and the rival takes over at once.
        h.advance_alive(lease / 3);
        h.reply(1, "N b:1");

        // Only the rival answers, until the original lease has ended.
        while h.now - start < lease {
            h.advance_answering(&[1], POLL_INTERVAL);
            for line in h.lines(1) {
                h.reply(1, &format!("K k ok {}", tag(&line)));
            }
        }

        if is_lost {
            assert_eq!(h.lost, [(lock, LostReason::Unconfirmed)]);
        } else {
            assert!(h.status(lock).held);
        }
    }
}

#[test]
fn node_that_declines_during_merge_keeps_client_for_two_seconds() {
    let mut h = split();
    let start = h.now;
    h.acquire("k", Wait::No);

    // The own node declines every attempt, until the client moves.
    while h.logged_failovers() == 0 {
        assert!(h.now - start < LATEST_MOVE, "the client has stayed");
        h.advance_alive(100 * MS);
        for line in h.lines(0) {
            h.reply(0, &unavailable(tag(&line), "no active node"));
        }
    }

    assert!(h.now - start >= DECLINE_TIMEOUT);
}

#[test]
fn late_reply_during_outage_of_standby_does_not_move_client() {
    let mut h = Harness::new(&NODES[..2]);
    h.greet(0, "a:1", "");
    h.greet(1, "a:1", "");
    let lock = h.hold("k", LONG_LEASE_MS, false).lock;

    // The standby is silent for long enough to stall.
    h.advance_answering(&[0], PING_INTERVAL + STALL_DELAY + SECOND);

    // The own node's reply to a release is late.
    h.submit(Command::ReleaseLock { lock });
    h.advance(RETRANSMIT_INTERVAL + 100 * MS);

    // The standby returns as a rival.
    h.reply(1, "N b:1");
    assert_eq!(h.next_route(), 0);
    assert_eq!(h.logged_failovers(), 0);
}

/// A node whose journal has failed still answers queries.
#[test]
fn queries_do_not_keep_client_on_node_that_declines_grants() {
    let mut h = split();
    let start = h.now;
    h.acquire("k", Wait::Forever);

    // The client must move soon after `DECLINE_TIMEOUT`, although every query succeeds.
    while h.logged_failovers() == 0 {
        assert!(h.now - start < LATEST_MOVE, "the client has stayed");
        let key = Key::new(b"other").expect("a key");
        h.submit(Command::Inspect { key });
        h.advance_alive(100 * MS);

        for line in h.lines(0) {
            let reply = if line.starts_with('I') {
                format!("I other free 0 {}", tag(&line))
            } else {
                unavailable(tag(&line), "journal write failed")
            };
            h.reply(0, &reply);
        }
    }
}

#[test]
fn declines_of_previous_node_do_not_count_against_the_next() {
    let mut h = split();
    h.acquire("k", Wait::Forever);
    let line = h.line(0);

    // The first node declines so late that the client moves to the second.
    h.advance_alive(DECLINE_TIMEOUT);
    h.reply(0, &unavailable(tag(&line), "failed"));

    // The second node gets its own `DECLINE_TIMEOUT`, so the retry stays there.
    let line = h.line(1);
    h.reply(1, &unavailable(tag(&line), "merging"));
    assert!(h.line(1).starts_with("A k "));
}

/// Moves the renewal that is pending at the first node to the second, which lacks the grant. The
/// first node's `ok` arrives before the second one's `stale`.
fn answer_renewal_on_both_sides(h: &mut Harness) {
    let first = h.line(0);
    h.reply(0, "N b:1");
    let second = h.line(1);
    assert!(first.starts_with("K k") && second.starts_with("K k"));
    h.reply(0, &format!("K k ok {}", tag(&first)));
    h.reply(1, &format!("K k stale {}", tag(&second)));
}

#[test]
fn former_node_cannot_verify_lock() {
    let mut h = healthy();
    let lock = h.hold("k", LONG_LEASE_MS, false).lock;

    // After the reconnect, the client verifies its lock with a renewal.
    h.disconnect(0);
    h.disconnect(1);
    h.disconnect(2);
    h.greet(0, "a:1", "");
    h.greet(1, "a:1", "");

    answer_renewal_on_both_sides(&mut h);
    assert_eq!(h.lost, [(lock, LostReason::Taken)]);
}

#[test]
fn former_node_cannot_confirm_grant() {
    let mut h = healthy();
    let call = h.submit(acquire("k", 900, Wait::Forever));
    let request = h.line(0);

    // Over an eighth of the lease passes, so the client confirms the grant with a renewal.
    h.advance(800 * MS);
    h.reply(0, &format!("A k 100 {}", tag(&request)));

    answer_renewal_on_both_sides(&mut h);
    assert_eq!(h.result(call), None);
}
