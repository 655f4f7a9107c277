//! The states of a grant.

use std::fmt;

/// Whether a grant is still valid, or only keeps its key until its `min_hold` has passed.
///
/// See "Minimum hold time" in `docs/semantics.md`.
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
    /// The lock was released, so the token is stale.
    Released,
    /// The lease expired, so the token is stale.
    Expired,
}

impl GrantState {
    /// Returns `"held"`, `"released"` or `"expired"`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            GrantState::Held => "held",
            GrantState::Released => "released",
            GrantState::Expired => "expired",
        }
    }

    pub(crate) fn parse(name: &[u8]) -> Option<GrantState> {
        [GrantState::Held, GrantState::Released, GrantState::Expired]
            .into_iter()
            .find(|state| state.as_str().as_bytes() == name)
    }
}

impl fmt::Display for GrantState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
