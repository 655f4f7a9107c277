//! The locks that applications hold. No incompatible ones may overlap, and no node may deny one,
//! unless the faults are allowed to have lost it.

use super::durability::Durability;
use crate::coverage::{Case, Coverage};
use crate::history::Hold;
use crate::time::{Micros, seconds};
use fairlock_protocol::{Mode, Token};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct Holders {
    /// Each hold, with the time until which its client considers it valid.
    held: BTreeMap<Hold, Micros>,
    /// The holds whose applications know of the loss, and have not stopped working.
    lost: BTreeSet<Hold>,
}

impl Holders {
    /// Adds or extends a hold.
    pub(super) fn hold(&mut self, hold: &Hold, until: Micros) {
        if !self.held.contains_key(hold) {
            tracing::debug!("acquired {hold:?}");
        }
        self.held.insert(hold.clone(), until);
    }

    /// Checks mutual exclusion between a new hold and those that are not `excused`.
    pub(super) fn check_exclusion(
        &self,
        now: Micros,
        hold: &Hold,
        excused: impl Fn(Token) -> bool,
        grants: &Durability,
        coverage: &mut Coverage,
    ) -> Result<(), String> {
        let others: Vec<_> = self
            .valid(now)
            .filter(|other| other.key == hold.key && *other != hold)
            .collect();
        for other in &others {
            cover_sharing(hold.mode, other.mode, coverage);
        }

        for conflict in conflicts(hold, &others) {
            let tokens = || conflict.iter().map(|hold| hold.token);
            let overlap_start = tokens()
                .map(|token| grants.sent_at(token))
                .fold(0, Micros::max);
            let is_excused = tokens().any(&excused);
            let all_guaranteed = tokens().all(|token| {
                grants.is_guaranteed_since(token, overlap_start)
                    || grants.is_protected_at(token, overlap_start)
            });

            if all_guaranteed && !is_excused {
                return Err(format!("{conflict:?} overlap"));
            }
            coverage.hit(Case::ExcusedOverlap);
        }

        Ok(())
    }

    pub(super) fn release(&mut self, hold: &Hold) {
        tracing::debug!("dropped {hold:?}");
        self.held.remove(hold);
        self.lost.remove(hold);
    }

    pub(super) fn lose(&mut self, hold: &Hold) {
        tracing::debug!("lost {hold:?}");
        self.held.remove(hold);
        self.lost.insert(hold.clone());
    }

    /// Like [`Self::lose`], but the hold must keep its key for the rest of its validity.
    pub(super) fn evict(&mut self, hold: &Hold) {
        tracing::debug!("evicted {hold:?}");
        self.lost.insert(hold.clone());
    }

    /// Returns the holds that applications work under, including those that they know are lost.
    pub(super) fn working(&self, now: Micros) -> impl Iterator<Item = &Hold> {
        self.valid(now).chain(&self.lost)
    }

    /// Checks a reply that says that the `denied` holds do not exist.
    pub(super) fn check_denial(
        &self,
        now: Micros,
        read_at: Micros,
        denied: impl Fn(&Hold) -> bool,
        grants: &Durability,
        coverage: &mut Coverage,
    ) -> Result<(), String> {
        let denied_holds = self
            .valid(now)
            .filter(|hold| denied(hold) && grants.sent_at(hold.token) < read_at);
        for hold in denied_holds {
            if grants.is_guaranteed_since(hold.token, read_at) {
                return Err(format!(
                    "lost {hold:?}, granted at {:.6} s",
                    seconds(grants.sent_at(hold.token))
                ));
            }
            coverage.hit(Case::ExcusedLoss);
        }
        Ok(())
    }

    pub(super) fn valid_until(&self, hold: &Hold) -> Option<Micros> {
        self.held.get(hold).copied()
    }

    /// Returns the holds that their clients still consider valid.
    pub(super) fn valid(&self, now: Micros) -> impl Iterator<Item = &Hold> {
        self.held
            .iter()
            .filter(move |(_, until)| now < **until)
            .map(|(hold, _)| hold)
    }
}

/// Counts the ways in which a new holder shares its key with another.
fn cover_sharing(new: Mode, other: Mode, coverage: &mut Coverage) {
    match (new, other) {
        (Mode::Shared, Mode::Shared) => coverage.hit(Case::SharedTogether),
        (Mode::Permit(own), Mode::Permit(theirs)) => {
            coverage.hit(Case::PermitsTogether);
            coverage.add(Case::WeightsTogether, own.weight() > 1);
            coverage.add(Case::LimitsMixed, own.limit() != theirs.limit());
        }
        _ => {}
    }
}

/// Returns the groups, each including `hold`, that must not hold a key together.
pub(super) fn conflicts<'a>(hold: &'a Hold, others: &[&'a Hold]) -> Vec<Vec<&'a Hold>> {
    let mut groups = Vec::new();
    // The groups of permits that fit so far.
    let mut fitting = vec![vec![hold]];

    for &other in others {
        match (hold.mode, other.mode) {
            (Mode::Shared, Mode::Shared) => {}
            (Mode::Permit(_), Mode::Permit(_)) => {
                for mut group in fitting.clone() {
                    group.push(other);
                    if permits_fit(&group) {
                        fitting.push(group);
                    } else {
                        groups.push(group);
                    }
                }
            }
            _ => groups.push(vec![hold, other]),
        }
    }

    groups
}

/// Returns whether the total weight of `group` is within the limit of one of its permits.
///
/// Clients do not know the order of admission, but whichever permit came last counted the others.
fn permits_fit(group: &[&Hold]) -> bool {
    let weight: u32 = group.iter().map(|hold| hold.mode.weight()).sum();
    let mut limits = group.iter().filter_map(|hold| hold.mode.limit());
    limits.any(|limit| weight <= limit.get())
}
