//! Notifications of ended grants.

use super::harness::{Harness, assert_prefix};
use crate::acl::{Credential, Permission, User};
use crate::journal::{DiskQueue, Durability};
use crate::secret::Secret;
use crate::{Config, SocketId};

/// Connects with a client ID, which is the same in every call. `fields` is appended to the hello.
pub(super) fn hello(server: &mut Harness, fields: &str) -> SocketId {
    let socket = server.connect();
    let line = format!("H 1 id={}{fields}", "1".repeat(32));
    assert_prefix(&server.request(socket, &line), "H 1 ");
    socket
}

#[test]
fn ended_grant_is_sent_to_the_newest_connections_of_its_client_and_user() {
    /// The number of a client's connections that are notified.
    const NOTIFIED: usize = 16;

    let user = |name: &str| {
        let password = Credential::Password(Secret::new("pw"));
        User::new(name.to_owned(), vec![password], &Permission::ALL, None)
    };
    let mut server = Harness::start(|config| config.users = Some(vec![user("app"), user("root")]));

    // All connections have the same client ID, but the last one belongs to another user.
    let oldest = hello(&mut server, " auth=app:pw");
    let newest = [(); NOTIFIED].map(|()| hello(&mut server, " auth=app:pw"));
    let other = hello(&mut server, " auth=root:pw");

    // That user ends the grant by a release, a forced release or an attach, and is not notified.
    for (opcode, rest) in [("R", ""), ("R", " force=1"), ("D", " 30")] {
        let token = server.acquire(oldest, "A k 30 -");
        let reply = server.request(other, &format!("{opcode} k {token}{rest}"));
        assert!(reply.starts_with(opcode) && !reply.contains('!'), "{reply}");

        assert_eq!(server.read(oldest), "");
        for holder in newest {
            assert_eq!(server.read(holder), format!("! ended k {token}"));
        }
    }
}

#[test]
fn own_forced_release_is_notified_after_the_attach_that_it_overtakes() {
    let mut server = Harness::new(Config::default(), Durability::Fsync);
    server.advance(0);
    let client = hello(&mut server, "");
    let old = server.acquire(client, "A k 30 -");
    let new = old + 1;

    // The attach waits for an fsync, while the release of its new token does not.
    server.stalled = Some(DiskQueue::Sync);
    let requests = format!("D k {old} 30\nR k {new} force=1");
    assert_eq!(server.request(client, &requests), "R k ok");

    server.resume_disk();
    assert_eq!(server.read(client), format!("D k {new}\n! ended k {new}"));
}

#[test]
fn own_release_expiry_and_anonymous_holders_get_no_notification() {
    let mut server = Harness::start(|_| {});
    let first = hello(&mut server, "");
    let second = hello(&mut server, "");
    let anonymous = server.connect();

    // A holder without a client ID is not notified when another client releases its grant.
    let token = server.acquire(anonymous, "A k 30 -");
    assert_eq!(server.request(second, &format!("R k {token}")), "R k ok");

    // A client releases its own grant, on another of its connections.
    let token = server.acquire(first, "A k 30 -");
    assert_eq!(server.request(second, &format!("R k {token}")), "R k ok");

    // A lease of 1 s expires.
    server.acquire(first, "A k 1 -");
    server.advance(2000);
    assert_eq!(server.node.status().stats.held, 0);

    for client in [first, second, anonymous] {
        assert_eq!(server.read(client), "");
    }
}

#[test]
fn notification_does_not_overtake_a_renewal() {
    let mut server = Harness::new(Config::default(), Durability::Fsync);
    let holder = hello(&mut server, "");
    let other = server.connect();
    let token = server.acquire(holder, "A k 30 -");

    // The renewal waits for an fsync, while the release by another client does not.
    server.stalled = Some(DiskQueue::Sync);
    assert_eq!(server.request(holder, &format!("K k {token} 60")), "");
    assert_eq!(server.request(other, &format!("R k {token}")), "R k ok");
    assert_eq!(server.read(holder), "");

    server.resume_disk();
    assert_eq!(server.read(holder), format!("K k ok\n! ended k {token}"));
}
