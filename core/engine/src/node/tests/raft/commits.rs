//! How a leader proposes its changes and delays its replies until they are committed, and what
//! happens to unfinished requests when its epoch ends.

use super::*;

#[test]
fn batches_requests_during_commit() {
    let mut node = leader();
    let client = node.connect();
    for line in ["A a 30 0", "A b 30 0", "A c 30 0"] {
        assert_eq!(node.request(client, line), "");
    }

    // The first request is proposed at once, and the others form the next batch.
    for grants in [1, 2] {
        commit(&mut node);
        assert_eq!(node.read(client).lines().count(), grants);
    }
    assert_eq!(node.raft, []);
}

#[test]
fn batches_are_bounded_in_bytes() {
    /// One client could not fill a batch: a connection stops at 256 KiB of uncommitted bytes.
    const CLIENTS: usize = 20;
    const KEYS_PER_CLIENT: usize = 400;
    const KEYS: usize = CLIENTS * KEYS_PER_CLIENT;
    /// All keys together have 4 MB, so they need several batches.
    const KEY_BYTES: usize = 500;
    /// A batch is closed at 1 MiB, which one step can exceed by the records of 512 expirations, or
    /// about 0.3 MB.
    const BATCH_LIMIT: usize = 1_400_000;

    let assert_bounded = |batches: &[Bytes]| {
        let sizes = Vec::from_iter(batches.iter().map(Bytes::len));
        assert!(sizes.iter().sum::<usize>() > KEYS * KEY_BYTES, "{sizes:?}");
        assert!(sizes.iter().all(|size| *size < BATCH_LIMIT), "{sizes:?}");
    };

    // All keys are requested before anything is committed.
    let mut node = leader();
    let clients = [(); CLIENTS].map(|()| node.connect());
    for key in 0..KEYS {
        let client = clients[key / KEYS_PER_CLIENT];
        node.request(client, &format!("A {key:0KEY_BYTES$} 1 -"));
    }
    let grants = commit_all(&mut node);
    assert_bounded(&grants);
    assert_eq!(node.node.status().stats.held, KEYS as u64);

    // Their leases of 1 s expire at the same time.
    node.advance(1000);
    let expirations = commit_all(&mut node);
    assert_bounded(&expirations);
    assert_eq!(node.node.status().stats.held, 0);
}

#[test]
fn half_used_term_is_replaced() {
    let mut node = leader();

    // The counter in a token has 28 bits. Start a term with two tokens left, so that one grant
    // uses half of them.
    let number = node.node.engine().term() + 1;
    let term = Term {
        number,
        node: 0,
        first_counter: (1 << 28) - 2,
    };
    let engine = &mut node.node.store.engine;
    engine.advance_term(node.now.time, term).unwrap();

    // The second grant is in the next term, which is the upper 32 bits of its token.
    let client = node.connect();
    for (key, term) in [("a", number), ("b", number + 1)] {
        assert_eq!(node.request(client, &format!("A {key} 30 0")), "");
        commit_all(&mut node);
        let token = token_in(&node.read(client));
        assert_eq!(token >> 32, u64::from(term));
    }
}

#[test]
fn reads_confirm_leadership() {
    let mut node = leader();
    let client = node.connect();
    node.request(client, "A k 30 0");
    commit(&mut node);
    let grant = node.read(client);

    // None of these requests changes anything, so each waits for an empty batch.
    let key_and_token = grant.strip_prefix("A ").expect("a grant");
    let shorter_renewal = format!("K {key_and_token} 1");
    for (line, reply) in [
        (shorter_renewal.as_str(), "K k ok"),
        ("I k", "I k held "),
        ("A k 30 -", "T k"),
        ("R k 1", "R k stale"),
        ("L - 1", "l k "),
        ("O k #1", "O k - #1"),
        ("A k 30 - limit=2", "E A k conflict "),
    ] {
        assert_eq!(node.request(client, line), "");
        assert_eq!(commit(&mut node), "");
        assert_prefix(&node.read(client), reply);
    }
}

#[test]
fn notification_waits_for_commit() {
    let mut node = leader();
    let holder = node.connect();
    let other = node.connect();
    node.request(holder, &format!("H 1 id={}\nA k 30 0", "1".repeat(32)));
    commit(&mut node);
    let grant = node.read(holder);
    let key_and_token = grant.strip_prefix("A ").expect("a grant");

    node.request(other, &format!("R {key_and_token}"));
    assert_eq!(node.read(holder), "");

    commit(&mut node);
    assert_eq!(node.read(holder), format!("! ended {key_and_token}"));
}

#[test]
fn ping_does_not_overtake_grant() {
    let mut node = leader();
    let client = node.connect();
    let other = node.connect();
    assert_eq!(node.request(client, "A k 30 0\nP"), "");
    assert_eq!(node.request(other, "P"), "P");

    commit(&mut node);
    assert!(node.read(client).ends_with("\nP"));
    assert_eq!(node.raft, []);
}

/// The leader in between may have delivered the grant, on a connection that looks like this one.
#[test]
fn unsent_grant_of_an_earlier_epoch_is_not_revoked() {
    let mut node = leader();
    let client = node.connect();

    // The grant is committed, but the client's socket takes none of it.
    node.set_window(client, Some(0));
    node.request(client, "A k 30 0");
    commit(&mut node);

    node.input(Input::Raft(RaftEvent::SteppedDown));
    node.input(Input::Raft(RaftEvent::BecameLeader { epoch: 2 }));
    commit(&mut node);

    // A revocation would follow the close after `reconnect_grace`.
    node.input(Input::Closed(client));
    node.advance(2 * RECONNECT_GRACE);
    assert_eq!(node.node.status().stats.held, 1);
}

/// The commit of a later epoch must not release the replies to entries that were lost.
#[test]
fn uncommitted_replies_close_connection() {
    for last_epoch in [2, 3] {
        // The first grant is proposed at once, and the second waits for the next batch.
        let mut node = leader();
        let proposed = node.connect();
        let batched = node.connect();
        let idle = node.connect();
        node.request(proposed, "A a 30 0\nP");
        node.request(batched, "A b 30 0");

        // Within one step, the node loses its uncommitted entries and is elected again, once or
        // twice.
        for epoch in 2..=last_epoch {
            for event in [
                RaftEvent::SteppedDown,
                RaftEvent::Reset(Box::default()),
                RaftEvent::BecameLeader { epoch },
            ] {
                node.node.handle(node.now, Input::Raft(event));
            }
        }

        // The proposal of the first epoch is lost, and that of the last one commits.
        node.raft.clear();
        node.advance(0);
        commit(&mut node);

        // Only the connections that were owed a reply are closed.
        for client in [proposed, batched, idle] {
            assert_eq!(node.read(client), "");
        }
        assert!(node.sockets[&proposed].write_closed);
        assert!(node.sockets[&batched].write_closed);
        assert!(!node.sockets[&idle].write_closed);
        assert_eq!(node.node.status().stats.held, 0);
    }
}

/// A listing takes several steps, and must not continue on a table that may be outdated.
#[test]
fn listing_ends_with_its_epoch() {
    for subject in ["L -", "W k"] {
        let mut node = leader();
        let socket = node.connect();
        node.receive_in_step(socket, &format!("{subject} 10\n"));

        node.input(Input::Raft(RaftEvent::SteppedDown));
        assert_prefix(&node.read(socket), &format!("E {subject} unavailable "));
    }
}

#[test]
fn handoff_commits_then_redirects() {
    let mut node = leader();
    let client = node.connect();
    node.request(client, "A k 1 0\nA k 1 0");

    // The frozen leader defers new requests, but commits what it has already proposed.
    node.input(Input::Raft(RaftEvent::Freeze));
    assert_eq!(node.request(client, "I k"), "");
    commit(&mut node);
    assert!(node.read(client).starts_with("A k "));

    // The lease of 1 s does not expire in the meantime, so the waiter stays queued.
    node.advance(1500);
    commit(&mut node);
    assert_eq!(node.raft, [RaftRequest::Frozen { epoch: 1 }]);

    // Once the successor is known, the waiter and the deferred request are redirected.
    let status = RaftStatus {
        leader: Some("b:1".into()),
        ..RaftStatus::default()
    };
    node.input(Input::Raft(RaftEvent::Status(status)));
    node.input(Input::Raft(RaftEvent::SteppedDown));
    assert_eq!(node.read(client), "M A k b:1\nM I k b:1");
}

#[test]
fn observers_see_only_committed_leaders() {
    let mut node = leader();
    let client = node.connect();
    let observer = node.connect();
    node.request(observer, "O k - #1\nO other - #2");
    node.request(client, "A k 30 0 value=v campaign=1");
    assert_eq!(node.read(observer), "");

    commit_all(&mut node);
    assert!(node.read(observer).ends_with(" value=v #1"));

    // The observer that is still waiting fails when the epoch ends.
    node.input(Input::Raft(RaftEvent::SteppedDown));
    assert!(node.read(observer).starts_with("E O other unavailable #2 "));
}
