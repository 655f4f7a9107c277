//! Goal: a node that comes too late with a newer disk gives the grants that the others have missed, and no others (behaviour
//! 3.2). Method: node 1 is killed first and comes back first; nodes 0 and 2 have the rest of the history.

use crate::journals::is_held;
use fairlock_processes::cluster::{Cluster, field};
use fairlock_processes::Peer;

/// Node 1 serves alone, with the key `old` and without `missed`, `released` and `short`. The tokens of the first three.
fn served_by_the_older_disk() -> (Cluster, [u64; 3]) {
    let arguments = ["--preempt=false", "--discovery-timeout", "1"];
    let mut cluster = Cluster::start_with(3, &arguments);
    let until_held = |cluster: &Cluster, index, count: &str| {
        cluster.until(index, |status| field(status, "held") == count);
    };
    let mut peer = Peer::connect(cluster.address(0));
    let old = peer.acquire("A old 600 5");
    until_held(&cluster, 1, "1");
    cluster.kill(1);
    let missed = peer.acquire("A missed 600 5");
    let released = peer.acquire("A released 600 5");
    until_held(&cluster, 2, "3");
    cluster.kill(2);
    // It is over when node 1 has waited for the others.
    peer.acquire("A short 0.9 5");
    cluster.kill(0);
    cluster.bring_up(1);
    cluster.until(1, |status| field(status, "role") == "active");
    is_free(&mut Peer::connect(cluster.address(1)), "missed");
    (cluster, [old, missed, released])
}

/// Starts a node, and waits until the active one has it as a standby: whatever it gives comes before that.
fn join(cluster: &mut Cluster, index: usize, active: usize) -> Peer {
    cluster.bring_up(index);
    cluster.settle(active);
    Peer::connect(cluster.address(active))
}

fn is_free(peer: &mut Peer, key: &str) {
    let reply = peer.ask(&format!("I {key}"));
    assert!(reply.starts_with(&format!("I {key} free ")), "{reply}");
}

#[test]
fn what_was_missed_is_held_again_unless_it_has_ended_meanwhile() {
    let (mut cluster, [old, missed, released]) = served_by_the_older_disk();
    let mut peer = Peer::connect(cluster.address(1));
    assert_eq!(peer.ask(&format!("R old {old}")), "R old ok");
    peer.ask(&format!("R released {released}"));
    let mut peer = join(&mut cluster, 0, 1);
    is_held(&mut peer, "missed", missed);
    for key in ["old", "released", "short"] {
        is_free(&mut peer, key);
    }
}

#[test]
fn a_key_that_was_granted_meanwhile_is_held_until_both_have_let_go() {
    let (mut cluster, [_, missed, _]) = served_by_the_older_disk();
    let second = Peer::connect(cluster.address(1)).acquire("A missed 600 5");
    let mut peer = join(&mut cluster, 0, 1);
    for token in [second, missed] {
        is_held(&mut peer, "missed", token);
        assert_eq!(peer.ask(&format!("R missed {token}")), "R missed ok");
    }
    is_free(&mut peer, "missed");
}

#[test]
fn who_has_taken_over_meanwhile_is_given_what_was_missed_and_no_more() {
    let (mut cluster, [old, missed, _]) = served_by_the_older_disk();
    assert_eq!(
        Peer::connect(cluster.address(1)).ask(&format!("R old {old}")),
        "R old ok"
    );
    std::fs::remove_dir_all(cluster.data_dir(2)).expect("it is the test's");
    join(&mut cluster, 2, 1);
    cluster.kill(1);
    cluster.until(2, |status| field(status, "role") == "active");
    let mut peer = join(&mut cluster, 0, 2);
    is_held(&mut peer, "missed", missed);
    is_free(&mut peer, "old");
}

#[test]
fn a_second_late_disk_does_not_bring_back_what_the_first_gave_and_was_released() {
    let (mut cluster, [_, missed, _]) = served_by_the_older_disk();
    let mut peer = join(&mut cluster, 2, 1);
    cluster.until(2, |status| field(status, "held") == "3");
    assert_eq!(peer.ask(&format!("R missed {missed}")), "R missed ok");
    cluster.until(2, |status| field(status, "held") == "2");
    // With it goes what it remembers of releases.
    cluster.kill(1);
    cluster.until(2, |status| field(status, "role") == "active");
    is_free(&mut join(&mut cluster, 0, 2), "missed");
}

#[test]
fn a_standby_that_was_only_away_gives_nothing() {
    let mut cluster = Cluster::start(3);
    let mut peer = Peer::connect(cluster.address(0));
    let token = peer.acquire("A k 600 5");
    for index in [1, 2] {
        cluster.until(index, |status| field(status, "held") == "1");
    }
    cluster.kill(2);
    assert_eq!(peer.ask(&format!("R k {token}")), "R k ok");
    cluster.until(1, |status| field(status, "held") == "0");
    cluster.kill(0);
    cluster.until(1, |status| field(status, "role") == "active");
    is_free(&mut join(&mut cluster, 2, 1), "k");
}
