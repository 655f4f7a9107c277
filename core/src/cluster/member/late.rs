//! A node that comes too late with a newer disk gives its grants (behaviour 3.2). After all nodes were down one has begun to
//! serve with the newest state that it could find, and every standby is told what that may have missed, so that whoever is
//! active later knows it too.
//!
//! ```text
//! ── the state that was found ──┤ after      missed      before ├── served since ──▶
//! ── a disk that comes late ──────────────────────┤
//!                               └───── given ─────┘
//! ```
//!
//! Nothing else of a disk is given, and nothing twice: it may have been released since. Nor is a grant whose lease is over by
//! that disk, since nobody could renew it meanwhile.

use super::{Member, Output};
use crate::cluster::frame::Frame;
use crate::cluster::members::Slot;
use crate::cluster::message::{Missed, Progress};
use crate::cluster::roles::{Note, Now};
use crate::engine::{Change, Engine};

impl Member {
    /// The active node has said what it may have missed. Its state follows, and will replace the one that is here.
    pub(super) fn hear_missed(&mut self, now: Now, engine: &Engine, from: Slot, missed: Missed) {
        self.missed = missed;
        let is_newer = |disk: &Progress| {
            disk.position > missed.after.position && disk.position.0.term < missed.before
        };
        let Some(disk) = self.from_disk.take().filter(is_newer) else {
            return;
        };
        let is_missed = |grant: &Change| {
            matches!(grant, Change::Granted { token, ends, .. }
                if Some(*token) > missed.after.highest && *ends > now.time)
        };
        let grants: Vec<Change> = engine.grants().filter(is_missed).collect();
        let note = Note::CameLate(grants.len());
        self.outputs.push_back(Output::Note(note));
        self.give_grants(now, from, grants);
        self.outgoing.frame(now.time, from, &Frame::GivenUpTo(disk));
    }

    /// This active node has been given the grants of a state that had come so far.
    pub(super) fn given_up_to(&mut self, now: Now, given: Progress) {
        let after = &mut self.missed.after;
        after.position = after.position.max(given.position);
        after.highest = after.highest.max(given.highest);
        let missed = Frame::Missed(self.missed);
        for to in self.members.others().filter(|to| self.feeds.tells(*to)) {
            self.outgoing.frame(now.time, to, &missed);
        }
    }
}
