//! Users and their permissions.

use crate::locks::LockTable;
use crate::record::UserId;
use crate::secret::Secret;
use blake2::{Blake2s256, Digest};
use fairlock_protocol::{ClientId, Key, KeyRef, Millis, Request, Token};
use std::collections::BTreeSet;
use std::num::NonZeroU64;

/// An operation that a user may perform on its keys (`docs/semantics.md`, Authorization 3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// Acquire locks, and renew the user's own grants.
    Lock,
    /// See a key's holders and waiters, and observe its leader.
    Inspect,
    /// List held keys.
    List,
    /// Release, evict or renew any grant.
    ReleaseOthers,
}

impl Permission {
    /// All permissions, in declaration order.
    pub const ALL: [Self; 4] = [Self::Lock, Self::Inspect, Self::List, Self::ReleaseOthers];

    /// Returns the name in the users file.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Lock => "lock",
            Self::Inspect => "inspect",
            Self::List => "list",
            Self::ReleaseOthers => "release_others",
        }
    }
}

/// A user's password, as stored in the users file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credential {
    /// The password itself.
    Password(Secret),
    /// A password hash, which only the driver interprets.
    Hash(Secret),
}

/// An entry of the users file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    id: UserId,
    name: String,
    credentials: Vec<Credential>,
    /// Indexed by [`Permission`].
    permissions: [bool; Permission::ALL.len()],
    key_prefixes: Option<Vec<Key>>,
    max_memory: Option<u64>,
    max_lease: Option<Millis>,
    max_hold: Option<Millis>,
}

impl User {
    /// Creates a user. If `key_prefixes` is `None`, the permissions apply to all keys.
    pub fn new(
        name: String,
        credentials: Vec<Credential>,
        permissions: &[Permission],
        key_prefixes: Option<Vec<Key>>,
    ) -> Self {
        // With a hash as the ID, nodes agree on it regardless of the order of their users files.
        let hash = u64::from_le_bytes(derive_id(name.as_bytes()));
        Self {
            id: UserId(NonZeroU64::new(hash).unwrap_or(NonZeroU64::MIN)),
            name,
            credentials,
            permissions: Permission::ALL.map(|permission| permissions.contains(&permission)),
            key_prefixes,
            max_memory: None,
            max_lease: None,
            max_hold: None,
        }
    }

    /// Sets the user's own limits. The node's limits apply as well.
    pub fn with_limits(self, max_memory: Option<u64>, max_lease: Option<Millis>) -> Self {
        Self {
            max_memory,
            max_lease,
            ..self
        }
    }

    /// Sets the age after which a renewal evicts one of the user's grants (Eviction 5).
    pub fn with_max_hold(self, max_hold: Option<Millis>) -> Self {
        Self { max_hold, ..self }
    }

    /// Returns the user's memory limit (Limits 8). By default, a restricted user gets half of
    /// `node_limit`, and an unrestricted user has no limit of its own.
    pub(crate) fn max_memory(&self, node_limit: u64) -> Option<u64> {
        match self.max_memory {
            Some(limit) => Some(limit),
            None if self.is_unrestricted() => None,
            None => Some(node_limit / 2),
        }
    }

    pub(crate) fn max_lease(&self) -> Option<Millis> {
        self.max_lease
    }

    pub(crate) fn max_hold(&self) -> Option<Millis> {
        self.max_hold
    }

    /// Returns the user's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn id(&self) -> UserId {
        self.id
    }

    /// Returns the passwords, any of which authenticates the user.
    pub fn credentials(&self) -> &[Credential] {
        &self.credentials
    }

    pub(super) fn passwords(&self) -> impl Iterator<Item = &Secret> {
        self.credentials
            .iter()
            .filter_map(|credential| match credential {
                Credential::Password(password) => Some(password),
                Credential::Hash(_) => None,
            })
    }

    pub(super) fn hashes(&self) -> impl Iterator<Item = &Secret> {
        self.credentials
            .iter()
            .filter_map(|credential| match credential {
                Credential::Hash(hash) => Some(hash),
                Credential::Password(_) => None,
            })
    }

    /// Maps a client ID into this user's namespace, so that sending another user's client ID gives
    /// no access to that user's requests (Authorization 6).
    pub fn scope(&self, client: ClientId) -> ClientId {
        let input = [&self.id.0.get().to_le_bytes()[..], &client.0].concat();
        ClientId(derive_id(&input))
    }

    /// Adds the user's entry to a digest that nodes compare (Authorization 12).
    ///
    /// Every client can read the digest, so it depends on the number of passwords, but not on their
    /// contents. Nodes of different releases must agree on it, so a new field may be added only if
    /// it is set.
    pub(super) fn add_to_digest(&self, digest: &mut Blake2s256) {
        let Self {
            id: _,
            name,
            credentials,
            permissions,
            key_prefixes,
            max_memory,
            max_lease,
            max_hold,
        } = self;
        let mut add = |field: &str, value: &[u8]| {
            digest.update(format!("{field} {} ", value.len()));
            digest.update(value);
        };

        add("name", name.as_bytes());
        add("secrets", &(credentials.len() as u64).to_le_bytes());
        for permission in Permission::ALL {
            if permissions[permission as usize] {
                add("permission", permission.as_str().as_bytes());
            }
        }

        // The order of the prefixes has no effect. The empty prefix matches all keys.
        let prefixes: BTreeSet<&[u8]> = match key_prefixes {
            Some(prefixes) => prefixes.iter().map(Key::bytes).collect(),
            None => BTreeSet::from([&b""[..]]),
        };
        for prefix in prefixes {
            add("key_prefix", prefix);
        }

        if let Some(limit) = max_memory {
            add("max_memory", &limit.to_le_bytes());
        }
        if let Some(limit) = max_lease {
            add("max_lease", &limit.micros().to_le_bytes());
        }
        if let Some(limit) = max_hold {
            add("max_hold", &limit.micros().to_le_bytes());
        }
    }

    /// Returns whether the user has every permission on every key.
    pub(crate) fn is_unrestricted(&self) -> bool {
        self.key_prefixes.is_none() && !self.permissions.contains(&false)
    }

    pub(crate) fn has_lock_permission(&self) -> bool {
        self.permissions[Permission::Lock as usize]
    }

    /// Returns whether the user has a permission on `key`.
    pub(crate) fn can(&self, permission: Permission, key: KeyRef<'_>) -> bool {
        if !self.permissions[permission as usize] {
            return false;
        }
        let Some(prefixes) = &self.key_prefixes else {
            return true;
        };

        let key = key.bytes();
        prefixes
            .iter()
            .any(|prefix| key.starts_with(prefix.bytes()))
    }

    /// Checks that the user may send a request. The error is the message for the client.
    pub(crate) fn authorize(
        &self,
        request: &Request<'_>,
        table: &LockTable,
    ) -> Result<(), &'static str> {
        let (allowed, message) = match *request {
            Request::Acquire { key, .. } => (
                self.can(Permission::Lock, key),
                "no permission to lock this key",
            ),
            Request::Release { key, token, .. } => (
                self.can_release(table, key, token),
                "no permission to release this lock",
            ),
            Request::Evict { key, token, .. } => (
                self.can_release(table, key, token),
                "no permission to evict this lock",
            ),
            Request::Renew { key, token, .. } => (
                self.can_renew(table, key, token),
                "no permission to renew this lock",
            ),
            Request::Attach { key, token, .. } => (
                self.can_renew(table, key, token),
                "no permission to attach this lock",
            ),
            Request::Inspect { key, .. }
            | Request::Waiters { key, .. }
            | Request::Holders { key, .. }
            | Request::Observe { key, .. } => (
                self.can(Permission::Inspect, key),
                "no permission to inspect this key",
            ),
            Request::List { .. } => (
                self.permissions[Permission::List as usize],
                "no permission to list keys",
            ),
            Request::Members { .. } => (
                self.is_unrestricted(),
                "handoffs and membership requests need every permission on every key",
            ),
            Request::Cancel { .. } | Request::Hello(_) | Request::Ping { .. } | Request::Status => {
                return Ok(());
            }
        };

        if allowed { Ok(()) } else { Err(message) }
    }

    fn can_release(&self, table: &LockTable, key: KeyRef<'_>, token: Token) -> bool {
        if self.can(Permission::ReleaseOthers, key) {
            return true;
        }

        match table.grant_owner(key, token) {
            Some(owner) => owner.user == Some(self.id),
            // The grant is gone, as it is when a release is retried. A user that may lock the key
            // must then get `stale` rather than `denied`.
            None => self.can(Permission::Lock, key),
        }
    }

    /// Returns whether the user may renew or attach a grant. If `token` does not hold `key`, the
    /// permission to lock the key is enough.
    fn can_renew(&self, table: &LockTable, key: KeyRef<'_>, token: Token) -> bool {
        if self.can(Permission::ReleaseOthers, key) {
            return true;
        }

        self.can(Permission::Lock, key)
            && table
                .grant_owner(key, token)
                .is_none_or(|owner| owner.user == Some(self.id))
    }
}

/// Returns the first `N` bytes of a hash of `input`. The IDs are journaled and replicated, so
/// changing this function changes the journal format and the peer protocol.
fn derive_id<const N: usize>(input: &[u8]) -> [u8; N] {
    let hash = Blake2s256::digest(input);
    std::array::from_fn(|index| hash[index])
}
