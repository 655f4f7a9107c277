//! A counter per key, which every holder increments with two-step fencing (Fencing tokens 9).

use crate::coverage::{Case, Coverage};
use crate::history::Hold;
use fairlock_protocol::{Key, Mode, Token};
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct Counters {
    highest_tokens: BTreeMap<Key, Token>,
    values: BTreeMap<Key, u64>,
    /// The value that each holder has read, and will increment when it stops working.
    reads: BTreeMap<Hold, u64>,
}

impl Counters {
    /// Records the holder's token and reads the counter, unless the token is stale.
    pub(super) fn read(&mut self, hold: &Hold) {
        if self.admits(hold) {
            let value = self.values.get(&hold.key).copied().unwrap_or(0);
            self.reads.insert(hold.clone(), value);
        }
    }

    /// Writes the incremented value. The holder may have lost its lock since the read.
    pub(super) fn write(&mut self, hold: &Hold, coverage: &mut Coverage) -> Result<(), String> {
        let read = match self.reads.remove(hold) {
            Some(read) if self.admits(hold) => read,
            _ => {
                coverage.hit(Case::FenceRejection);
                return Ok(());
            }
        };

        coverage.hit(Case::FencedWrite);
        match self.values.insert(hold.key.clone(), read + 1) {
            Some(value) if value != read => {
                Err(format!("{hold:?} read {read} and overwrote {value}"))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn rejects(&self, hold: &Hold) -> bool {
        hold.mode == Mode::Exclusive && self.highest_tokens.get(&hold.key) > Some(&hold.token)
    }

    pub(super) fn highest_token(&self) -> Option<Token> {
        self.highest_tokens.values().copied().max()
    }

    /// Records the token, unless it is stale.
    fn admits(&mut self, hold: &Hold) -> bool {
        let entry = self.highest_tokens.entry(hold.key.clone());
        let highest = entry.or_insert(hold.token);
        *highest = hold.token.max(*highest);
        *highest == hold.token
    }
}
