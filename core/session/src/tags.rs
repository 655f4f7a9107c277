//! Allocates the tags of requests.

use fairlock_protocol::Tag;

/// Tags are unique across all connections, and rise until they are reseeded.
#[derive(Default)]
pub(crate) struct Tags {
    last: u64,
    /// The last tag that was allocated before a node may have started the timer of
    /// `release_after_disconnect`.
    last_before_disconnect: u64,
}

impl Tags {
    pub(crate) fn allocate(&mut self) -> Tag {
        self.last += 1;
        Tag::first(self.last)
    }

    /// Continues at a random number. It has only 62 bits, so that later tags cannot overflow.
    ///
    /// No acquire may be pending, because [`Self::predates_disconnect`] relies on the order of
    /// tags.
    pub(crate) fn reseed(&mut self, entropy: u64) {
        self.last = entropy >> 2;
        self.last_before_disconnect = 0;
    }

    /// Records that a node may have started the timer of `release_after_disconnect` just now.
    pub(crate) fn record_disconnect(&mut self) {
        self.last_before_disconnect = self.last;
    }

    /// Returns whether a node may have started a disconnect timer since `tag` was allocated.
    pub(crate) fn predates_disconnect(&self, tag: Tag) -> bool {
        tag.number <= self.last_before_disconnect
    }
}
