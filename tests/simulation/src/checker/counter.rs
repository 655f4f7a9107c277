//! A counter per key, which exclusive holders increment with two-step fencing (Fencing tokens 9).

use crate::coverage::{Case, Coverage};
use crate::history::Hold;
use fairlock_protocol::{Key, Mode, Token};
use std::collections::BTreeMap;

/// The fenced resource. It loses an update if the tokens fail to order two overlapping holders.
#[derive(Default)]
pub(super) struct Counters {
    /// The fence: the highest token that has read each counter.
    highest_tokens: BTreeMap<Key, Token>,
    values: BTreeMap<Key, u64>,
    /// The value that each holder has read, and will increment when it stops working.
    reads: BTreeMap<Hold, u64>,
}

impl Counters {
    /// Records the holder's token and reads the counter, unless the token is stale.
    pub(super) fn read(&mut self, hold: &Hold) {
        if self.rejects(hold) {
            return;
        }

        self.highest_tokens.insert(hold.key.clone(), hold.token);
        let value = self.value(&hold.key);
        self.reads.insert(hold.clone(), value);
    }

    /// Checks that the holder's write would not overwrite an update that it has not read.
    pub(super) fn check_write(&self, hold: &Hold) -> Result<(), String> {
        let value = self.value(&hold.key);
        match self.accepted_read(hold) {
            Some(read) if read != value => {
                Err(format!("{hold:?} read {read} and overwrote {value}"))
            }
            _ => Ok(()),
        }
    }

    /// Writes the incremented value. The holder may have lost its lock since the read.
    pub(super) fn write(&mut self, hold: &Hold, coverage: &mut Coverage) {
        if let Some(read) = self.accepted_read(hold) {
            coverage.hit(Case::FencedWrite);
            self.values.insert(hold.key.clone(), read + 1);
        } else {
            coverage.hit(Case::FenceRejection);
        }
        self.reads.remove(hold);
    }

    /// Returns whether the holder's token is stale. Only exclusive holders use the counters.
    pub(super) fn rejects(&self, hold: &Hold) -> bool {
        let highest = self.highest_tokens.get(&hold.key);
        hold.mode == Mode::Exclusive && highest.is_some_and(|highest| *highest > hold.token)
    }

    pub(super) fn highest_token(&self) -> Option<Token> {
        self.highest_tokens.values().copied().max()
    }

    fn value(&self, key: &Key) -> u64 {
        self.values.get(key).copied().unwrap_or(0)
    }

    /// Returns the value that the holder has read, unless its token is stale.
    fn accepted_read(&self, hold: &Hold) -> Option<u64> {
        if self.rejects(hold) {
            return None;
        }
        self.reads.get(hold).copied()
    }
}
