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
    /// The segment size in bytes above which compaction starts. If the last snapshot is larger,
    /// its size is the threshold instead.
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
            // Stay below 32 KiB, the `M_MMAP_THRESHOLD` that the server sets with glibc. From that
            // size on, an allocation gets its own `mmap`, which costs page faults.
            chunk_bytes: 28 << 10,
        }
    }
}
