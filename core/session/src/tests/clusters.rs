//! How the session carries out the choice of a cluster. The selector's tests cover the choice.

use super::*;

const ABC: [&str; 3] = ["a:1", "b:1", "c:1"];
const PEERS: &str = "a:1,b:1,c:1";
const CLUSTER: u64 = 1;
const OTHER_CLUSTER: u64 = 2;

impl Harness {
    /// Sends a hello with the cluster ID `id`, after opening the socket if necessary.
    fn hello(&mut self, slot: PoolSlot, role: &str, peers: &str, id: u64) {
        if !self.sockets[&slot].connected {
            self.connect(slot);
        }

        let node = &self.sockets[&slot].address;
        let fields = format!("peers={peers} server=0 cluster={id:016x}");
        self.reply(
            slot,
            &format!("H 1 role={role} node={node} active={node} {fields}"),
        );
    }
}

#[test]
fn independent_servers_receive_no_request() {
    let mut h = Harness::new(&ABC);
    let call = h.acquire("k", Wait::Forever);

    // Each server has its own cluster ID. They keep answering for longer than `retry_for`.
    for _ in 0..(RETRY_FOR + SECOND) / MIN_RECONNECT_DELAY {
        for slot in h.slots() {
            h.hello(slot, "active", ABC[slot], slot as u64);
            assert_eq!(h.all_lines(), []);
        }
        h.advance(MIN_RECONNECT_DELAY);
    }

    let error = h.result(call).unwrap().unwrap_err();
    assert_eq!(*error.kind(), ErrorKind::ConnectionFailed);
    for (id, address) in ABC.iter().enumerate() {
        let reason = "the servers are not one cluster, and this one has the ID";
        let expected = format!("{address}: {reason} {id:016x}");
        assert!(error.to_string().contains(&expected), "{error}");
    }
    assert_eq!(h.count_logs("cluster_mismatch"), ABC.len());
}

#[test]
fn dead_address_delays_first_call_by_200_ms() {
    let mut h = Harness::new(&["a:1", "b:1"]);
    h.acquire("k", Wait::Forever);
    h.hello(0, "active", "a:1,b:1", CLUSTER);

    h.advance(BRIEF_WAIT - MS);
    assert_eq!(h.all_lines(), []);
    h.advance(MS);
    assert!(h.line(0).starts_with("A k "));
}

#[test]
fn short_wait_outlasts_the_choice() {
    // A wait that ends during the choice is sent as the shortest possible one. Of a longer wait,
    // the choice uses up `BRIEF_WAIT`.
    for (wait, sent) in [(50, "0.001"), (200, "0.001"), (1000, "0.8")] {
        let mut h = Harness::new(&["a:1", "b:1"]);
        let call = h.acquire("k", Wait::For(Millis(wait)));
        h.hello(0, "active", "a:1,b:1", CLUSTER);

        h.advance(BRIEF_WAIT);
        assert!(h.result(call).is_none());
        let line = h.line(0);
        assert_eq!(line, format!("A k 30 {sent} {}", tag(&line)));
    }
}

#[test]
fn single_node_waits_briefly_for_the_others() {
    let mut h = Harness::new(&["a:1", "b:1"]);
    h.acquire("k", Wait::Forever);
    h.hello(0, "active", "a:1", CLUSTER);

    // The node is not chosen yet, so its notification must not cause a third dial.
    h.reply(0, "N x:1");

    h.advance(BRIEF_WAIT - MS);
    assert_eq!(h.all_lines(), []);
    assert_eq!(h.sockets.len(), 2);

    h.advance(MS);
    assert!(h.line(0).starts_with("A k "));
}

/// A server that was down may have started since, and then has a vote in the choice.
#[test]
fn first_answer_redials_the_other_addresses() {
    let mut h = Harness::new(&["a:1", "b:1"]);

    // The second address has been down for longer than `MIN_RECONNECT_DELAY`, but its next regular
    // dial is not due until `EARLIEST_RECONNECT`.
    h.refuse(1);
    h.advance(SECOND);

    h.hello(0, "active", "a:1", CLUSTER);
    h.acquire("k", Wait::Forever);

    // It is redialed nevertheless, and its vote causes a tie.
    h.hello(1, "active", "b:1", OTHER_CLUSTER);
    assert_eq!(h.all_lines(), []);
    assert_eq!(h.count_logs("connected"), 0);
}

#[test]
fn refused_server_does_not_change_routing() {
    let mut h = Harness::new(&ABC);
    // The third server is outvoted by the other two.
    h.hello(2, "active", "c:1,x:1,y:1", OTHER_CLUSTER);
    h.hello(0, "standby", PEERS, CLUSTER);
    h.hello(1, "active", PEERS, CLUSTER);

    // All requests go to the majority's active node, and the third server's peers are not dialed.
    for key in ["k", "l", "m"] {
        h.acquire(key, Wait::Forever);
    }
    assert_eq!(h.lines(1).len(), 3);
    assert_eq!(Vec::from_iter(h.sockets.keys()), [&0, &1]);
}

#[test]
fn grant_after_a_foreign_id_is_discarded() {
    let mut h = Harness::new(&["a:1", "b:1"]);
    h.hello(0, "standby", "a:1,b:1", CLUSTER);

    // The second server has no cluster ID yet, so the client uses it.
    h.accept(1);
    let call = h.acquire("k", Wait::Forever);
    let request = h.line(1);

    // The grant arrives in the same read as a hello from another cluster.
    let fields = format!("peers=b:1 server=0 cluster={OTHER_CLUSTER:016x}");
    let hello = format!("H 1 role=active node=b:1 active=b:1 {fields}");
    h.reply(1, &format!("{hello}\nA k 100 {}", tag(&request)));

    // The call continues on the server of the client's own cluster.
    assert!(h.result(call).is_none());
    assert!(h.lines(0)[0].starts_with("A k "));
}

#[test]
fn new_id_on_an_open_connection_verifies_locks() {
    let mut h = Harness::new(&["a:1"]);
    h.hello(0, "active", "a:1", CLUSTER);
    let held = h.hold("k", 30_000, false);

    // The server repeats its hello with another ID, so it may have lost the lock.
    h.hello(0, "active", "a:1", OTHER_CLUSTER);
    assert_eq!(h.count_logs("cluster_changed"), 1);
    let verification = h.line(0);
    assert!(verification.starts_with("K k 100 0.001 "));

    h.reply(0, &format!("K k stale {}", tag(&verification)));
    assert_eq!(h.lost, [(held.lock, LostReason::Taken)]);
}

#[test]
fn grant_commits_the_client_to_a_single_node() {
    let mut h = Harness::new(&["a:1", "b:1"]);
    h.refuse(1);
    h.hello(0, "active", "a:1", CLUSTER);
    h.hold("k", 30_000, false);

    // Another single node starts later, and is found by the next regular dial. The extra second
    // covers the jitter.
    h.advance(RECONNECT_INTERVAL + SECOND);
    h.hello(1, "active", "b:1", OTHER_CLUSTER);
    h.acquire("l", Wait::Forever);
    assert!(h.line(0).starts_with("A l "));
}

#[test]
fn outvoted_client_moves_its_requests() {
    let mut h = Harness::new(&ABC);

    // Only a stray single node is up. The client holds one lock there, and waits for another.
    h.refuse(1);
    h.refuse(2);
    h.hello(0, "active", "a:1", OTHER_CLUSTER);
    h.hold("k", 30_000, false);
    h.acquire("l", Wait::Forever);

    // The other two servers are redialed, for which the extra second covers the jitter. They turn
    // out to be a cluster with another ID.
    h.advance(RECONNECT_INTERVAL + SECOND);
    h.hello(1, "standby", PEERS, CLUSTER);
    h.hello(2, "active", PEERS, CLUSTER);

    // The client resends the acquire, verifies the lock, and leaves the stray node.
    let lines = h.lines(2);
    assert!(
        lines.iter().any(|line| line.starts_with("A l ")),
        "{lines:?}"
    );
    assert!(
        lines.iter().any(|line| line.starts_with("K k 100 0.001 ")),
        "{lines:?}"
    );
    assert!(!h.sockets[&0].connected);
}
