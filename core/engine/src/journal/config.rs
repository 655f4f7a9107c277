//! Journal configuration.

/// How much a node stores on disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Durability {
    /// There is no data directory (`ephemeral`).
    Ephemeral,
    /// Replies wait until their entry is written (`journal_sync = "none"`).
    #[default]
    Write,
    /// Grants and renewals also wait for fsync (`journal_sync = "batch"`).
    Fsync,
}

impl Durability {
    /// Returns whether log entries are stored.
    pub fn stores_log(self) -> bool {
        self != Self::Ephemeral
    }
}

/// The configuration of a [`Journal`](super::Journal).
#[derive(Clone, Debug)]
pub struct JournalConfig {
    /// How much is stored.
    pub durability: Durability,
    /// This node's entry in `peers`, or `None` if it has no peers. It is stored in the files'
    /// headers, so that recovery can refuse the journal of another node.
    pub node: Option<String>,
    /// Compaction starts when the segment is larger than both this and the last snapshot.
    pub compaction_bytes: u64,
    /// The target size of a snapshot chunk, which bounds the work per step.
    pub chunk_bytes: usize,
}

impl Default for JournalConfig {
    fn default() -> Self {
        Self {
            durability: Durability::default(),
            node: None,
            compaction_bytes: 64 << 20,
            // With glibc, the server configures the allocator to use a separate `mmap` for each
            // allocation of 32 KiB or more, which costs page faults. Chunks stay below that size.
            chunk_bytes: 28 << 10,
        }
    }
}
