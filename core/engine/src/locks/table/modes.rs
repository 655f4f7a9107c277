//! The modes of requests. They are stored apart from the requests, most of which are exclusive.

use crate::locks::collections::RequestSlot;
use fairlock_protocol::Mode;
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct Modes(BTreeMap<RequestSlot, Mode>);

impl Modes {
    pub(super) fn get(&self, slot: RequestSlot) -> Mode {
        self.0.get(&slot).copied().unwrap_or(Mode::Exclusive)
    }

    pub(super) fn insert(&mut self, slot: RequestSlot, mode: Mode) {
        if mode != Mode::Exclusive {
            self.0.insert(slot, mode);
        }
    }

    pub(super) fn remove(&mut self, slot: RequestSlot) -> Mode {
        self.0.remove(&slot).unwrap_or(Mode::Exclusive)
    }
}
