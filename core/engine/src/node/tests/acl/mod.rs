//! Authentication, permissions and per-user limits.

mod authentication;
mod limits;
mod permissions;

use super::harness::{DEFAULT_DISCOVERY_TIMEOUT, Harness, Pair, SETTLE, STARTUP, assert_prefix};
use crate::acl::{Credential, Permission, User};
use crate::cluster::Membership;
use crate::journal::{DiskQueue, Durability};
use crate::metrics::Limit;
use crate::secret::Secret;
use crate::{Config, Input, SocketId};
use fairlock_protocol::Millis;

/// Creates a user with a hashed password. The hash function of these tests is the identity.
fn user(name: &str, password: &str, permissions: &[Permission]) -> User {
    let credential = Credential::Hash(Secret::new(password));
    User::new(name.to_owned(), vec![credential], permissions, None)
}

fn start() -> Harness {
    let users = vec![
        user("root", "pw", &Permission::ALL),
        user("app", "pw", &[Permission::Lock]),
    ];
    Harness::start(|config| config.users = Some(users))
}

/// Completes the pending password checks.
fn run_checks(server: &mut Harness) {
    while let Some(check) = server.checks.pop() {
        let matched = check.hashes.iter().position(|hash| *hash == check.password);
        let id = check.id;
        server.input(Input::PasswordChecked { id, matched });
    }
}

/// Connects and sends a hello. The reply is empty while the password check is pending.
fn hello(server: &mut Harness, fields: &str) -> (SocketId, String) {
    let client = server.connect();
    let reply = server.request(client, &format!("H 1 {fields}"));
    (client, reply)
}

fn login(server: &mut Harness, fields: &str) -> SocketId {
    let (client, reply) = hello(server, fields);
    run_checks(server);
    assert_prefix(&(reply + &server.read(client)), "H 1 ");
    client
}
