//! Decides how to release late grants, which arrive after their acquire has ended.

use fairlock_protocol::{Tag, Token};
use std::collections::{BTreeSet, VecDeque};

/// Beyond this limit the oldest acquires are forgotten, and their minimum holds may apply.
const MAX_CANCELLED: usize = 16_384;

/// What the session remembers about the acquires that may still get a grant.
#[derive(Default)]
pub(crate) struct LateGrants {
    /// The late grants that are being released. Each attempt of an acquire can receive the same
    /// grant, which needs only one release.
    releasing: BTreeSet<Token>,
    /// The tag numbers of the latest cancelled acquires that had a minimum hold time. An entry
    /// stays after its cancel has ended, because a cancel can time out or be lost in a failover.
    cancelled: VecDeque<u64>,
}

impl LateGrants {
    /// Records that no caller will get a grant with `tag`, so that the release of such a grant ends
    /// its minimum hold.
    ///
    /// The acquire's cancel is not enough, because it has no effect once that release has overtaken
    /// it.
    pub(crate) fn waive_min_hold(&mut self, tag: Tag) {
        if self.cancelled.len() == MAX_CANCELLED {
            self.cancelled.pop_front();
        }
        self.cancelled.push_back(tag.number);
    }

    /// Returns whether the release of a late grant with `tag` must end its minimum hold.
    ///
    /// That is true only for a cancelled acquire. If the acquire succeeded, the late grant may be a
    /// duplicate of the grant that its caller has used and released, whose minimum hold must
    /// remain.
    pub(crate) fn needs_force(&self, tag: Tag) -> bool {
        self.cancelled.contains(&tag.number)
    }

    /// Records that a release starts. Returns false if the grant already has one.
    pub(crate) fn start_release(&mut self, token: Token) -> bool {
        self.releasing.insert(token)
    }

    pub(crate) fn finish_release(&mut self, token: Token) {
        self.releasing.remove(&token);
    }
}
