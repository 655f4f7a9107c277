//! Nodes with the wrong mode, conflicting settings or another mode's data directory.

use crate::nodes::{Cluster, RAFT_SECRET};
use fairlock::server::ClusterMode::Raft;
use fairlock::server::{ClusterMode, Settings};
use fairlock_test_support::until;
use std::fs;
use std::time::Duration;

#[test]
fn priority_node_yields_to_raft_cluster() {
    let mut cluster = Cluster::running(Raft, 3);
    // The leader is killed last, so that no failover happens.
    for index in (0..3).rev() {
        cluster.kill(index);
    }

    // Node 0 starts in priority mode by mistake. Alone, it becomes active after a short discovery,
    // with no standbys.
    fs::remove_dir_all(cluster.directory(0)).unwrap();
    cluster.start_node(0, |settings| {
        settings.cluster_mode = ClusterMode::Priority;
        settings.discovery_timeout = Duration::from_millis(100);
    });
    let mut client = cluster.until_active(0, 0);

    // It steps down when the Raft nodes return.
    cluster.start(1);
    cluster.start(2);
    until(&mut client, "S", |status| {
        status.contains("role=starting") && status.contains("mixed%20cluster%20modes")
    });
}

/// A node that is started in priority mode by mistake can return to Raft mode with its directory.
#[test]
fn wrong_mode_does_not_claim_directory() {
    let mut cluster = Cluster::running(Raft, 3);
    cluster.kill(2);
    fs::remove_dir_all(cluster.directory(2)).unwrap();

    cluster.start_node(2, |settings| {
        settings.cluster_mode = ClusterMode::Priority;
    });
    until(&mut cluster.connect(2), "S", |status| {
        status.contains("mixed%20cluster%20modes")
    });

    // It has created a journal, yet starts in Raft mode without an error.
    cluster.stop(2);
    assert!(cluster.directory(2).join("journal").exists());
    cluster.start(2);
}

#[test]
fn refuses_single_peer() {
    let cluster = Cluster::planned(Raft, 1);
    // The placeholder `-` of a removed node does not count as a member.
    for placeholder in ["", ",-"] {
        let result = cluster.try_start(0, |settings| {
            settings.peers.as_mut().unwrap().push_str(placeholder);
        });
        let error = result.unwrap_err().to_string();
        assert!(error.contains("list all members"), "{error}");
    }
    assert!(!cluster.directory(0).exists());
}

/// Returns the error with which node 0 fails to start.
fn startup_error(cluster: &Cluster, configure: impl FnOnce(&mut Settings)) -> String {
    let result = cluster.try_start(0, configure);
    result.expect_err("a startup error").to_string()
}

/// Returns node 0's reply to a peer in `mode` that addresses it by a wrong name.
fn misaddressed_handshake(cluster: &Cluster, secret: &str, mode: &str) -> String {
    let fields = format!("mode={mode} node=a:1 to=a:2 incarnation=0");
    cluster.connect(0).peer_handshake(secret, &fields)
}

fn assert_refuses_conflicting_settings(cluster: &Cluster) {
    let error = startup_error(cluster, |settings| {
        settings.ephemeral = true;
        settings.data_dir = None;
    });
    assert!(error.contains("cluster_mode"), "{error}");
    assert!(error.contains("ephemeral"), "{error}");

    let error = startup_error(cluster, |settings| settings.sync_standbys = 2);
    assert!(error.contains("cluster_mode"), "{error}");
    assert!(error.contains("sync_standbys"), "{error}");

    let error = startup_error(cluster, |settings| settings.peers = None);
    assert!(error.contains("`raft`: requires `peers`"), "{error}");

    let error = startup_error(cluster, |settings| settings.data_dir = None);
    assert!(error.contains("`raft`: requires `data_dir`"), "{error}");

    assert!(!cluster.directory(0).exists());
}

fn assert_refuses_wrong_peers(cluster: &Cluster) {
    let reply = misaddressed_handshake(cluster, RAFT_SECRET, "priority");
    assert!(reply.contains("mixed%20cluster%20modes"), "{reply}");

    let reply = misaddressed_handshake(cluster, RAFT_SECRET, "raft");
    assert!(reply.contains("has%20`node`%20set%20to"), "{reply}");

    for secret in ["", "wrong"] {
        let reply = misaddressed_handshake(cluster, secret, "raft");
        assert_eq!(reply, "E ? - auth wrong or missing cluster secret");
    }
}

#[test]
fn refuses_mismatched_settings_peers_and_directories() {
    let mut cluster = Cluster::planned(Raft, 2);
    assert_refuses_conflicting_settings(&cluster);

    // Node 0 leads with one standby, and records a grant in its directory.
    cluster.start(0);
    cluster.start(1);
    cluster.until_active(0, 1).acquire("A k 60 0");
    assert_refuses_wrong_peers(&cluster);

    // A Raft directory cannot be used in priority mode.
    cluster.kill(0);
    cluster.kill(1);
    let priority = |settings: &mut Settings| settings.cluster_mode = ClusterMode::Priority;
    let error = startup_error(&cluster, priority);
    assert!(error.contains("`cluster_mode = raft`"), "{error}");
    assert!(!cluster.directory(0).join("journal").exists());

    // A priority node rejects Raft peers and member requests.
    fs::remove_dir_all(cluster.directory(0)).unwrap();
    cluster.start_node(0, |settings| {
        priority(settings);
        settings.discovery_timeout = Duration::from_secs(3);
    });
    let reply = misaddressed_handshake(&cluster, RAFT_SECRET, "raft");
    assert!(reply.contains("mixed%20cluster%20modes"), "{reply}");
    let reply = cluster.until_active(0, 0).request("G list");
    assert!(reply.starts_with("E G - member "));

    // Its directory cannot be used in Raft mode.
    cluster.kill(0);
    let error = startup_error(&cluster, |_| {});
    assert!(error.contains("`cluster_mode = priority`"), "{error}");
    assert!(!cluster.directory(0).join("raft").exists());
}
