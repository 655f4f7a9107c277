//! Authentication and authorization of clients. See "Authorization" in `docs/semantics.md`.
//!
//! Verifying a password hash takes milliseconds, so the driver does it on another thread. Verified
//! credentials are cached, and connections with identical credentials share one check.

mod user;

pub use user::{Credential, Permission, User};

use crate::locks::HoldLimit;
use crate::record::{Owner, UserId};
use crate::secret::Secret;
use crate::socket::SocketId;
use blake2::{Blake2s256, Digest};
use fairlock_protocol::{KeyRef, Millis};
use rustc_hash::{FxHashMap, FxHashSet};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

/// The maximum number of pending password checks.
const MAX_CHECKS: usize = 256;
/// The maximum number of connections that wait for those checks.
const MAX_WAITING: usize = 16_384;

// One source, which is a host or an IPv6 network (see `source_of`), cannot use up either limit.
const MAX_CHECKS_PER_SOURCE: usize = MAX_CHECKS / 4;
const MAX_WAITING_PER_SOURCE: usize = MAX_WAITING / 4;

const IPV6_NETWORK_MASK: Ipv6Addr = Ipv6Addr::from_bits(u128::MAX << 64);

/// A keyed hash of a secret or `user:password`. Credentials are looked up by fingerprint, so that
/// the duration of a lookup reveals nothing about them.
pub(crate) type Fingerprint = [u8; 32];

/// The users, by name.
pub(crate) type Users = BTreeMap<String, Arc<User>>;

/// The number of logins by user, and by the index that the secret had at the time. Logins with a
/// shared secret have no user.
pub(crate) type LoginCounts = FxHashMap<(Option<UserId>, usize), u64>;

/// A request to verify a password against hashes.
#[derive(Clone, Debug)]
pub struct PasswordCheck {
    /// Identifies the check in its result.
    pub id: u64,
    /// The password that the client sent.
    pub password: Secret,
    /// The hashes from the users file, to try in order.
    pub hashes: Vec<Secret>,
}

/// An authenticated client. The default is a client of a node that requires no credentials.
#[derive(Default)]
pub(crate) struct Login {
    /// `None` for an unrestricted client without a user.
    pub(crate) user: Option<Arc<User>>,
    /// The fingerprint of the client's credentials, or `None` if the node requires none.
    pub(crate) fingerprint: Option<Fingerprint>,
}

/// The secret for which a fingerprint is accepted.
struct Accepted {
    /// `None` for a shared secret.
    user: Option<Arc<User>>,
    /// The index among the user's credentials, or among the shared secrets.
    index: usize,
}

/// The result of [`Acl::authenticate`].
pub(crate) enum AuthResult {
    Accepted(Login),
    Rejected,
    /// Too many checks are pending.
    Busy,
    /// The connection must wait for a password check. The caller must pass a new check to the
    /// driver. With `None`, a check of the same credentials is running already.
    Pending(Option<PasswordCheck>),
}

/// The result of [`Acl::finish_check`].
#[derive(Default)]
pub(crate) struct FinishedCheck {
    /// The connections that waited for the check.
    pub(crate) sockets: Vec<SocketId>,
    /// Whether they are rejected. Otherwise they must call [`Acl::authenticate`] again.
    pub(crate) rejected: bool,
}

/// A password check that the driver has yet to complete.
struct PendingCheck {
    id: u64,
    fingerprint: Fingerprint,
    /// The user that the client named, if it exists. Its hashes come first in the check, so a match
    /// at a later index is a decoy's, and does not count.
    user: Option<Arc<User>>,
    /// Whether the users or secrets were reloaded after the check started.
    outdated: bool,
    source: IpAddr,
    /// The connections that wait for the result, each with its source.
    waiting: Vec<(SocketId, IpAddr)>,
}

/// The shared secrets, the users and the pending password checks.
pub(crate) struct Acl {
    /// Fixed at startup, so that a reload without users or secrets does not open the node.
    requires_auth: bool,
    secrets: Vec<Secret>,
    users: Arc<Users>,
    users_digest: u64,
    /// Whether any user has a `max_hold`. If not, renewals skip its check.
    has_max_hold: bool,
    logins: LoginCounts,
    /// The credentials that need no check: secrets, plain passwords, and the cached passwords that
    /// have matched a hash.
    accepted: BTreeMap<Fingerprint, Accepted>,
    fingerprint_key: [u8; 32],
    /// The hashes of the user that has the most. Each check is padded to that length with these
    /// decoys, so that its duration does not reveal which user names exist.
    decoy_hashes: Vec<Secret>,
    checks: Vec<PendingCheck>,
    last_check_id: u64,
}

impl Acl {
    pub(crate) fn new(
        secrets: Vec<Secret>,
        users: Option<Vec<User>>,
        fingerprint_key: [u8; 32],
    ) -> Self {
        let mut acl = Self {
            requires_auth: !secrets.is_empty() || users.is_some(),
            secrets,
            users: Arc::default(),
            users_digest: 0,
            has_max_hold: false,
            logins: LoginCounts::default(),
            accepted: BTreeMap::new(),
            fingerprint_key,
            decoy_hashes: Vec::new(),
            checks: Vec::new(),
            last_check_id: 0,
        };
        acl.set_users(users.unwrap_or_default());
        acl
    }

    pub(crate) fn requires_auth(&self) -> bool {
        self.requires_auth
    }

    pub(crate) fn user_count(&self) -> usize {
        self.users.len()
    }

    pub(crate) fn secret_count(&self) -> usize {
        self.secrets.len()
    }

    pub(crate) fn users(&self) -> &Arc<Users> {
        &self.users
    }

    pub(crate) fn user_ids(&self) -> impl Iterator<Item = UserId> {
        self.users.values().map(|user| user.id())
    }

    /// Returns a digest of the users, which does not depend on their order or their passwords.
    pub(crate) fn users_digest(&self) -> u64 {
        self.users_digest
    }

    /// Returns a hash of the users, their passwords and the shared secrets, in any order. It could
    /// confirm a guess, so it must not leave the process.
    pub(crate) fn credentials_hash(&self) -> [u8; 32] {
        let mut digest = Blake2s256::new();
        for user in self.users.values() {
            user.add_to_digest(&mut digest);
            add_secrets(&mut digest, "password", user.passwords());
            add_secrets(&mut digest, "hash", user.hashes());
        }
        add_secrets(&mut digest, "secret", self.secrets.iter());
        digest.finalize().into()
    }

    pub(crate) fn logins(&self) -> &LoginCounts {
        &self.logins
    }

    pub(crate) fn set_users(&mut self, users: Vec<User>) {
        let by_name = users
            .into_iter()
            .map(|user| (user.name().to_owned(), Arc::new(user)));
        self.users = Arc::new(by_name.collect());
        self.users_digest = digest_of(&self.users);
        self.has_max_hold = self.users.values().any(|user| user.max_hold().is_some());

        let ids: FxHashSet<_> = self.user_ids().collect();
        self.logins
            .retain(|(user, _), _| user.is_none_or(|user| ids.contains(&user)));

        let longest = self.users.values().max_by_key(|user| user.hashes().count());
        self.decoy_hashes = longest.map_or_else(Vec::new, |user| user.hashes().cloned().collect());

        self.rebuild();
    }

    pub(crate) fn set_secrets(&mut self, secrets: Vec<Secret>) {
        self.secrets = secrets;
        self.rebuild();
    }

    /// Recomputes the accepted credentials, and marks the pending checks as outdated. A cached
    /// password stays if its user still has the hash that it matched.
    fn rebuild(&mut self) {
        for (fingerprint, accepted) in std::mem::take(&mut self.accepted) {
            if let Some(user) = accepted.user
                && let Credential::Hash(hash) = &user.credentials()[accepted.index]
            {
                self.cache(fingerprint, user.name(), hash);
            }
        }

        // Insert in reverse, so that a secret that is listed twice gets its first index.
        for user in self.users.values() {
            for (index, credential) in user.credentials().iter().enumerate().rev() {
                if let Credential::Password(password) = credential {
                    let auth = [user.name().as_bytes(), b":", password.as_bytes()].concat();
                    let user = Some(user.clone());
                    let accepted = Accepted { user, index };
                    self.accepted.insert(self.fingerprint(&auth), accepted);
                }
            }
        }

        for (index, secret) in self.secrets.iter().enumerate().rev() {
            let fingerprint = self.fingerprint(secret.as_bytes());
            let accepted = Accepted { user: None, index };
            self.accepted.insert(fingerprint, accepted);
        }

        for check in &mut self.checks {
            check.outdated = true;
        }
    }

    /// Accepts a password that matched `hash`, if the user still has that hash.
    fn cache(&mut self, fingerprint: Fingerprint, name: &str, hash: &Secret) {
        let is_hash =
            |current: &Credential| matches!(current, Credential::Hash(own) if own == hash);
        if let Some(user) = self.users.get(name)
            && let Some(index) = user.credentials().iter().position(is_hash)
        {
            let user = Some(user.clone());
            self.accepted.insert(fingerprint, Accepted { user, index });
        }
    }

    /// Returns the login for `fingerprint`, or `None` if the credentials are wrong, revoked or not
    /// yet verified.
    pub(crate) fn login(&self, fingerprint: &Fingerprint) -> Option<Login> {
        Some(Login {
            user: self.accepted.get(fingerprint)?.user.clone(),
            fingerprint: Some(*fingerprint),
        })
    }

    /// Returns the user that the decoded `auth` field of a hello names, without checking the
    /// password. An unknown name must not be logged, because it may be part of a secret.
    pub(crate) fn claimed_user(&self, auth: &[u8]) -> Option<&Arc<User>> {
        let colon = auth.iter().position(|&byte| byte == b':')?;
        let name = str::from_utf8(&auth[..colon]).ok()?;
        self.users.get(name)
    }

    /// Returns whether the sender of a request may currently inspect `key`.
    pub(crate) fn can_inspect(&self, owner: &Owner, key: KeyRef<'_>) -> bool {
        let Some(name) = owner.user_name() else {
            return true;
        };
        self.users
            .get(name)
            .is_some_and(|user| user.can(Permission::Inspect, key))
    }

    pub(crate) fn has_max_hold(&self) -> bool {
        self.has_max_hold
    }

    /// Returns the current limits of the user that owns a grant, if it has a `max_hold`.
    pub(crate) fn hold_limit(&self, owner: &Owner) -> Option<HoldLimit> {
        let user = self.users.get(owner.user_name()?)?;
        Some(HoldLimit {
            max_hold: user.max_hold()?,
            max_lease: user.max_lease().unwrap_or(Millis(0)),
        })
    }

    /// Checks the decoded `auth` field of a hello.
    pub(crate) fn authenticate(
        &mut self,
        socket: SocketId,
        address: IpAddr,
        auth: Option<&[u8]>,
    ) -> AuthResult {
        if !self.requires_auth {
            return AuthResult::Accepted(Login::default());
        }
        let Some(auth) = auth else {
            return AuthResult::Rejected;
        };

        let fingerprint = self.fingerprint(auth);
        let Some(login) = self.login(&fingerprint) else {
            return self.start_or_join_check(socket, source_of(address), auth);
        };

        let user = login.user.as_deref().map(User::id);
        let index = self.accepted[&fingerprint].index;
        *self.logins.entry((user, index)).or_default() += 1;
        AuthResult::Accepted(login)
    }

    /// Starts a check of the password in `auth`, or joins a pending check of the same credentials.
    fn start_or_join_check(&mut self, socket: SocketId, source: IpAddr, auth: &[u8]) -> AuthResult {
        // If no user has a hash, there is nothing to check the password against.
        if self.decoy_hashes.is_empty() {
            return AuthResult::Rejected;
        }
        let Some(colon) = auth.iter().position(|&byte| byte == b':') else {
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

        if self.too_many_checks(source) {
            return AuthResult::Busy;
        }

        self.last_check_id += 1;
        let user = self.claimed_user(auth).cloned();
        let hashes = self.padded_hashes(user.as_deref());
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
            hashes,
        }))
    }

    /// Returns the hashes of a user, followed by enough decoys to give every check the same length.
    fn padded_hashes(&self, user: Option<&User>) -> Vec<Secret> {
        let mut hashes: Vec<_> = user.into_iter().flat_map(User::hashes).cloned().collect();
        hashes.extend_from_slice(&self.decoy_hashes[hashes.len()..]);
        hashes
    }

    fn too_many_checks(&self, source: IpAddr) -> bool {
        let from_source = self.checks.iter().filter(|check| check.source == source);
        self.checks.len() >= MAX_CHECKS || from_source.count() >= MAX_CHECKS_PER_SOURCE
    }

    fn too_many_waiting(&self, source: IpAddr) -> bool {
        let total: usize = self.checks.iter().map(|check| check.waiting.len()).sum();
        if total >= MAX_WAITING {
            return true;
        }
        // Counting by source visits every socket, so skip it if no source can be at its limit.
        if total < MAX_WAITING_PER_SOURCE {
            return false;
        }

        let from_source = self
            .checks
            .iter()
            .flat_map(|check| &check.waiting)
            .filter(|(_, other)| *other == source)
            .count();
        from_source >= MAX_WAITING_PER_SOURCE
    }

    /// Completes the check `id`, and caches the password if it was correct. `matched` is the index
    /// of the first hash that the password matches.
    ///
    /// Returns `None` for an unknown `id`.
    pub(crate) fn finish_check(
        &mut self,
        id: u64,
        matched: Option<usize>,
    ) -> Option<FinishedCheck> {
        let position = self.checks.iter().position(|check| check.id == id)?;
        let check = self.checks.remove(position);

        if let Some(user) = &check.user
            && let Some(hash) = matched.and_then(|index| user.hashes().nth(index))
        {
            self.cache(check.fingerprint, user.name(), hash);
        }

        // After a reload, the check may have used outdated hashes, so its failure is not final. The
        // sockets authenticate again, which starts a new check.
        let rejected = !self.accepted.contains_key(&check.fingerprint) && !check.outdated;
        let sockets = check.waiting.into_iter().map(|(socket, _)| socket);
        Some(FinishedCheck {
            sockets: sockets.collect(),
            rejected,
        })
    }

    fn fingerprint(&self, auth: &[u8]) -> Fingerprint {
        let hasher = Blake2s256::new_with_prefix(self.fingerprint_key);
        hasher.chain_update(auth).finalize().into()
    }
}

fn digest_of(users: &Users) -> u64 {
    let mut digest = Blake2s256::new();
    for user in users.values() {
        user.add_to_digest(&mut digest);
    }

    let hash = digest.finalize();
    u64::from_le_bytes(std::array::from_fn(|index| hash[index]))
}

fn add_secrets<'a>(
    digest: &mut Blake2s256,
    field: &str,
    secrets: impl Iterator<Item = &'a Secret>,
) {
    for secret in BTreeSet::from_iter(secrets.map(Secret::as_bytes)) {
        digest.update(format!("{field} {} ", secret.len()));
        digest.update(secret);
    }
}

/// Returns the *source* against which a client's checks count: its IPv4 address, or its IPv6 /64
/// network, because a host can choose any address within that network.
fn source_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6(address & IPV6_NETWORK_MASK),
        address => address,
    }
}
