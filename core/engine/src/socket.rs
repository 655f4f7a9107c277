//! Socket identifiers.

/// Identifies a client or peer socket. The node allocates IDs in order and never reuses them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct SocketId(pub u64);

impl SocketId {
    pub(crate) fn next(self) -> Self {
        Self(self.0 + 1)
    }
}
