//! Node roles.

use std::fmt;

/// The current role of a server node. See "Clustering" in `docs/semantics.md`.
///
/// # Examples
///
/// ```
/// # use fairlock_protocol::Role;
/// assert_eq!(Role::Standby.to_string(), "standby");
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum Role {
    /// The node has not yet determined whether it is active or a standby.
    Starting,
    /// The node replicates the active node and redirects lock requests to it.
    Standby,
    /// The node grants locks.
    Active,
    /// The node is shutting down gracefully.
    Leaving,
}

impl Role {
    /// Returns the name used on the wire, such as `"active"`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Role::Starting => "starting",
            Role::Standby => "standby",
            Role::Active => "active",
            Role::Leaving => "leaving",
        }
    }

    pub(crate) fn parse(name: &str) -> Option<Role> {
        [Role::Starting, Role::Standby, Role::Active, Role::Leaving]
            .into_iter()
            .find(|role| role.as_str() == name)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
