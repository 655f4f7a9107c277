//! Authentication, permissions, and limits on memory and leases.
//!
//! Requests and replies are lines of the protocol in `docs/protocol.md`. Their opcodes are:
//!
//! - `H` hello, `P` ping, `S` status, `G` members, `E` error, `T` timeout
//! - `A` acquire, `R` release, `K` renew, `D` attach, `C` cancel
//! - `I` inspect, `W` waiters, `B` holders, `O` observe, `L` list
//!
//! `A k 30 -` acquires `k` for 30 s without waiting, and `A k 30 0` waits without a limit. The tag
//! `#1.2` marks attempt 2 of the client's request 1.

mod authentication;
mod eviction;
mod limits;
mod permissions;
mod stats;

use super::harness::{DEFAULT_DISCOVERY_TIMEOUT, Harness, Pair, SETTLE, STARTUP, assert_prefix};
use crate::acl::{Credential, Permission, User};
use crate::cluster::{Membership, RESTART_GRACE};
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

/// Starts a single node. The user `root` is unrestricted, and `app` may only lock.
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

/// A new connection that has sent its hello.
struct Hello {
    client: SocketId,
    /// The immediate reply, which is empty while a password check is pending.
    reply: String,
}

/// Connects and sends a hello with `fields`. Further requests can follow them on new lines.
fn hello(server: &mut Harness, fields: &str) -> Hello {
    let client = server.connect();
    let reply = server.request(client, &format!("H 1 {fields}"));
    Hello { client, reply }
}

/// Like [`hello`], but completes any password check, so that the reply is final.
fn try_login(server: &mut Harness, fields: &str) -> Hello {
    let Hello { client, mut reply } = hello(server, fields);
    run_checks(server);
    reply += &server.read(client);
    Hello { client, reply }
}

/// Logs in, and asserts that the hello is accepted.
#[track_caller]
fn login(server: &mut Harness, fields: &str) -> SocketId {
    let Hello { client, reply } = try_login(server, fields);
    assert_prefix(&reply, "H 1 ");
    client
}
