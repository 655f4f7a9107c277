//! Authentication and authorization of clients. See "Authorization" in `docs/semantics.md`.
//!
//! Verifying a password hash takes milliseconds, so the driver does it on another thread. Verified
//! credentials are cached, and connections with identical credentials share one check.

mod user;

pub use user::{Credential, Permission, User};

use crate::record::Owner;
use crate::secret::Secret;
use crate::socket::SocketId;
use blake2::{Blake2s256, Digest};
use fairlock_protocol::KeyRef;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

const MAX_CHECKS: usize = 256;
const MAX_WAITING: usize = 16_384;
// One source cannot use up either limit.
const MAX_CHECKS_PER_SOURCE: usize = MAX_CHECKS / 4;
const MAX_WAITING_PER_SOURCE: usize = MAX_WAITING / 4;

/// A keyed hash of `user:password`. The time to look one up reveals nothing about a password.
type Fingerprint = [u8; 32];

/// A request to verify a password against a hash.
#[derive(Clone, Debug)]
pub struct PasswordCheck {
    /// Identifies the check in its result.
    pub id: u64,
    /// The password that the client sent.
    pub password: Secret,
    /// The hash from the users file.
    pub hash: Secret,
}

pub(crate) enum AuthResult {
    /// Authenticated as a user or, with `None`, as an unrestricted client.
    Accepted(Option<Arc<User>>),
    Rejected,
    /// Too many checks are pending.
    Busy,
    /// The connection must wait for this new check or, with `None`, for a running one.
    Pending(Option<PasswordCheck>),
}

struct PendingCheck {
    id: u64,
    fingerprint: Fingerprint,
    /// `None` if the check uses the decoy hash.
    user: Option<Arc<User>>,
    /// Whether the users were reloaded after the check started.
    outdated: bool,
    source: IpAddr,
    waiting: Vec<(SocketId, IpAddr)>,
}

/// The shared secret, the users and the pending password checks.
pub(crate) struct Acl {
    requires_auth: bool,
    secret: Option<Secret>,
    users: BTreeMap<String, Arc<User>>,
    verified: BTreeMap<Fingerprint, Arc<User>>,
    fingerprint_key: [u8; 32],
    /// Checked for users without a hash, so that timing does not reveal which names exist.
    decoy_hash: Option<Secret>,
    checks: Vec<PendingCheck>,
    last_check_id: u64,
}

impl Acl {
    pub(crate) fn new(
        secret: Option<Secret>,
        users: Option<Vec<User>>,
        fingerprint_key: [u8; 32],
    ) -> Self {
        let mut acl = Self {
            requires_auth: secret.is_some() || users.is_some(),
            secret,
            users: BTreeMap::new(),
            verified: BTreeMap::new(),
            fingerprint_key,
            decoy_hash: None,
            checks: Vec::new(),
            last_check_id: 0,
        };
        acl.reload(users.unwrap_or_default());
        acl
    }

    pub(crate) fn requires_auth(&self) -> bool {
        self.requires_auth
    }

    pub(crate) fn user_count(&self) -> usize {
        self.users.len()
    }

    /// Replaces the users. Unchanged credentials stay cached.
    pub(crate) fn reload(&mut self, users: Vec<User>) {
        self.users = users
            .into_iter()
            .map(|user| (user.name().to_owned(), Arc::new(user)))
            .collect();
        self.verified = std::mem::take(&mut self.verified)
            .into_iter()
            .filter_map(|(fingerprint, user)| Some((fingerprint, self.current(&user)?)))
            .collect();
        self.decoy_hash = None;
        for user in self.users.values() {
            match user.credential() {
                Credential::Password(password) => {
                    let auth = [user.name().as_bytes(), b":", password.as_bytes()].concat();
                    self.verified.insert(self.fingerprint(&auth), user.clone());
                }
                Credential::Hash(hash) => self.decoy_hash = Some(hash.clone()),
            }
        }
        for check in &mut self.checks {
            check.outdated = true;
        }
    }

    /// Returns the current entry for `user`, or `None` if it was removed or its password changed.
    pub(crate) fn current(&self, user: &User) -> Option<Arc<User>> {
        let current = self.users.get(user.name())?;
        (current.credential() == user.credential()).then(|| current.clone())
    }

    /// Returns the user that the decoded `auth` field of a hello names, without checking the
    /// password. An unknown name must not be logged, because it may be part of a secret.
    pub(crate) fn claimed_user(&self, auth: &[u8]) -> Option<&Arc<User>> {
        let colon = auth.iter().position(|&byte| byte == b':')?;
        self.users.get(str::from_utf8(&auth[..colon]).ok()?)
    }

    /// Returns whether the sender of a request may currently inspect `key`.
    pub(crate) fn can_inspect(&self, owner: &Owner, key: KeyRef<'_>) -> bool {
        let can = |user: &Arc<User>| user.can(Permission::Inspect, key);
        (owner.user_name()).is_none_or(|name| self.users.get(name).is_some_and(can))
    }

    /// Checks the decoded `auth` field of a hello.
    pub(crate) fn authenticate(
        &mut self,
        socket: SocketId,
        address: IpAddr,
        auth: Option<&[u8]>,
    ) -> AuthResult {
        if !self.requires_auth {
            return AuthResult::Accepted(None);
        }
        let Some(auth) = auth else {
            return AuthResult::Rejected;
        };
        if self
            .secret
            .as_ref()
            .is_some_and(|secret| secret.matches(auth))
        {
            return AuthResult::Accepted(None);
        }
        match self.verified.get(&self.fingerprint(auth)) {
            Some(user) => AuthResult::Accepted(Some(user.clone())),
            None => self.start_check(socket, source_of(address), auth),
        }
    }

    fn start_check(&mut self, socket: SocketId, source: IpAddr, auth: &[u8]) -> AuthResult {
        let colon = auth.iter().position(|&byte| byte == b':');
        let (Some(colon), Some(decoy_hash)) = (colon, &self.decoy_hash) else {
            return AuthResult::Rejected;
        };
        if self.too_many_waiting(source) {
            return AuthResult::Busy;
        }
        let fingerprint = self.fingerprint(auth);
        let mut checks = self.checks.iter_mut();
        if let Some(check) = checks.find(|check| check.fingerprint == fingerprint) {
            check.waiting.push((socket, source));
            return AuthResult::Pending(None);
        }
        let from_source = self.checks.iter().filter(|check| check.source == source);
        if self.checks.len() >= MAX_CHECKS || from_source.count() >= MAX_CHECKS_PER_SOURCE {
            return AuthResult::Busy;
        }
        self.last_check_id += 1;
        let user = self.claimed_user(auth);
        let (user, hash) = match user.map(|user| user.credential()) {
            Some(Credential::Hash(hash)) => (user.cloned(), hash.clone()),
            _ => (None, decoy_hash.clone()),
        };
        self.checks.push(PendingCheck {
            id: self.last_check_id,
            fingerprint,
            user,
            outdated: false,
            source,
            waiting: vec![(socket, source)],
        });
        AuthResult::Pending(Some(PasswordCheck {
            id: self.last_check_id,
            password: Secret::new(&auth[colon + 1..]),
            hash,
        }))
    }

    fn too_many_waiting(&self, source: IpAddr) -> bool {
        let total: usize = self.checks.iter().map(|check| check.waiting.len()).sum();
        let waiting = self.checks.iter().flat_map(|check| &check.waiting);
        let from_source = waiting.filter(|(_, other)| *other == source);
        total >= MAX_WAITING
            || (total >= MAX_WAITING_PER_SOURCE && from_source.count() >= MAX_WAITING_PER_SOURCE)
    }

    /// Completes a check. Returns the waiting sockets, and whether they are rejected. If they are
    /// not, they must call [`Self::authenticate`] again.
    pub(crate) fn finish_check(&mut self, id: u64, valid: bool) -> Option<(Vec<SocketId>, bool)> {
        let position = self.checks.iter().position(|check| check.id == id)?;
        let check = self.checks.remove(position);
        let user = check
            .user
            .filter(|_| valid)
            .and_then(|user| self.current(&user));
        let rejected = user.is_none() && !check.outdated;
        if let Some(user) = user {
            self.verified.insert(check.fingerprint, user);
        }
        let sockets = check.waiting.into_iter().map(|(socket, _)| socket);
        Some((sockets.collect(), rejected))
    }

    fn fingerprint(&self, auth: &[u8]) -> Fingerprint {
        let hasher = Blake2s256::new_with_prefix(self.fingerprint_key);
        hasher.chain_update(auth).finalize().into()
    }
}

/// Returns the IPv4 address or the IPv6 /64 network, within which a host can choose any address.
fn source_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6((u128::from(address) >> 64 << 64).into()),
        address => address,
    }
}
