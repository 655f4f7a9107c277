//! Releases that must be applied on another node, or to a grant that has not arrived yet.

use crate::record::{Grant, Owner, UserId};
use fairlock_protocol::{Key, Token};
use serde::{Deserialize, Serialize};

/// A remembered release (Clustering 14, Authorization 7).
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct ReleaseTombstone {
    /// The released token.
    pub token: Token,
    /// The released key.
    pub key: Key,
    /// Restricts the release to a grant of this user. Tokens are predictable, so this is set
    /// whenever the sender was not permitted to release other users' grants.
    pub only_user: Option<UserId>,
}

impl ReleaseTombstone {
    /// Returns whether this release ends `grant`.
    pub fn matches(&self, grant: &Grant) -> bool {
        self.token == grant.token && self.key == grant.key && self.permits(&grant.owner)
    }

    pub(super) fn permits(&self, owner: &Owner) -> bool {
        self.only_user.is_none_or(|user| owner.user == Some(user))
    }
}
