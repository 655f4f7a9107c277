//! Changes of the members and of their addresses.

use crate::nodes::Cluster;
use fairlock::server::ClusterMode::Raft;
use fairlock::{MemberRole, Server, blocking};
use fairlock_test_support::until;
use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

#[test]
fn replaces_adds_and_removes_members() {
    let mut cluster = Cluster::running(Raft, 3);
    let held = cluster.connect(0).acquire("A k 3600 0");

    // The fourth address is for a node that joins later.
    cluster.addresses.push(Server::free_address().unwrap());
    let names = Vec::from_iter(cluster.addresses.iter().map(SocketAddr::to_string));
    let admin = blocking::Client::new(names[2].as_str()).unwrap();
    let before = admin.members().unwrap();
    assert_eq!(before[0].role, MemberRole::Leader);

    // Node 1 loses its data and waits to be added again, so node 2 is the only standby.
    cluster.kill(1);
    fs::remove_dir_all(cluster.directory(1)).unwrap();
    cluster.start(1);
    cluster.until_active(0, 1);
    until(&mut cluster.connect(1), "S", |status| {
        status.contains("role=starting") && status.contains("member%20add")
    });

    // Its clients are served meanwhile, sooner than the 5 s for which a node defers a request.
    let newcomer = blocking::Client::new(names[1].as_str()).unwrap();
    let lock = newcomer.acquire_with("other", |acquire| acquire.wait(Duration::from_secs(4)));
    assert!(lock.is_ok(), "{lock:?}");

    // It keeps its position in the list, but has a new ID.
    let after = admin.add_member(&names[1]).unwrap();
    assert_eq!(after.len(), before.len());
    assert_eq!(after[1].address, names[1]);
    assert_ne!(after[1].id, before[1].id);

    // A new node must be running before it can be added.
    let error = admin.add_member(&names[3]).unwrap_err().to_string();
    assert!(error.contains("member: cannot reach"), "{error}");

    // It then becomes the third standby.
    cluster.start(3);
    admin.add_member(&names[3]).unwrap();
    cluster.until_active(0, 3);

    // The leader itself can be removed. Of the three remaining members, node 1 is now the first in
    // the list, and leads the other two.
    let remaining = admin.remove_member(&names[0]).unwrap();
    assert_eq!(remaining.len(), names.len() - 1);
    let mut successor = cluster.until_active(1, 2);
    assert_eq!(successor.request(&format!("R k {held}")), "R k ok");
    assert_eq!(admin.members().unwrap()[0].role, MemberRole::Leader);
}

#[test]
fn lists_changed_advertise_address() {
    let mut cluster = Cluster::running(Raft, 3);
    cluster.kill(2);
    cluster.start_node(2, |settings| settings.advertise = Some("moved:1".into()));

    // The leader's list of standbys ends with the new address.
    until(&mut cluster.connect(0), "S", |status| {
        status.contains(",moved:1 ")
    });
}
