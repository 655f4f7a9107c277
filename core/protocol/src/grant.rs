//! The states of a grant, and the causes of its eviction.

use std::fmt;

/// Whether a grant is still valid, and whether its holder is connected.
///
/// A grant that has ended keeps its key until its `min_hold` has passed. See "Disconnected holders"
/// and "Minimum hold time" in `docs/semantics.md`.
///
/// # Examples
///
/// ```
/// # use fairlock_protocol::GrantState;
/// assert_eq!(GrantState::Released.to_string(), "released");
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum GrantState {
    /// The token is valid.
    Held,
    /// The token is valid, but the holder's client has no connection to the active node. It may
    /// have exited, handed the lock to another process, or be reconnecting.
    Disconnected,
    /// The lock was released, so the token is stale.
    Released,
    /// The lease expired, so the token is stale.
    Expired,
    /// The grant was evicted, or a merge found a conflicting grant with a higher token. The token
    /// is stale, but the grant keeps its key until it is released or its lease expires.
    Outranked,
}

impl GrantState {
    /// Returns `"held"`, `"disconnected"`, `"released"`, `"expired"` or `"outranked"`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            GrantState::Held => "held",
            GrantState::Disconnected => "disconnected",
            GrantState::Released => "released",
            GrantState::Expired => "expired",
            GrantState::Outranked => "outranked",
        }
    }

    pub(crate) fn parse(name: &[u8]) -> Option<GrantState> {
        [
            Self::Held,
            Self::Disconnected,
            Self::Released,
            Self::Expired,
            Self::Outranked,
        ]
        .into_iter()
        .find(|state| state.as_str().as_bytes() == name)
    }
}

impl fmt::Display for GrantState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Why a grant was evicted. See "Eviction" in `docs/semantics.md`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EvictionCause {
    /// A client requested it.
    Requested,
    /// The grant was renewed after its user's `max_hold`.
    MaxHold,
}

impl EvictionCause {
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Requested => "evicted",
            Self::MaxHold => "max_hold",
        }
    }

    pub(crate) fn parse(name: &[u8]) -> Option<Self> {
        [Self::Requested, Self::MaxHold]
            .into_iter()
            .find(|cause| cause.as_str().as_bytes() == name)
    }
}
