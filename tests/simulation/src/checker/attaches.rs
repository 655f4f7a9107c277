//! Exactly one attach of a held token succeeds (Detach and attach 2).

use super::model::Model;
use super::replies::AcquireId;
use crate::coverage::{Case, Coverage};
use crate::time::Micros;
use fairlock_protocol::Token;
use std::collections::BTreeMap;

/// A grant that clients have tried to attach.
struct Detached {
    /// When the first attach started.
    since: Micros,
    /// Until when the attach must not be refused. `None` if the grant may already have been lost,
    /// or if several attaches compete.
    attachable_until: Option<Micros>,
    /// The first attach that succeeded.
    winner: Option<AcquireId>,
    /// The new token of the last attach that succeeded.
    replacement: Option<Token>,
    /// The holders of the key when an attach started.
    holders: Vec<Token>,
}

impl Detached {
    /// In priority mode, a fault can lose the grant or the attach that replaced it.
    fn is_guaranteed(&self, model: &Model) -> bool {
        model.is_raft() || model.is_settled_since(self.since)
    }
}

/// The attaches of the run, by the token that they replace.
#[derive(Default)]
pub(super) struct Attaches(BTreeMap<Token, Detached>);

impl Attaches {
    /// Records the start of an attach of `token`, and the current holders of its key.
    pub(super) fn started(
        &mut self,
        now: Micros,
        token: Token,
        attachable_until: Option<Micros>,
        holders: impl Iterator<Item = Token>,
    ) {
        if let Some(detached) = self.0.get_mut(&token) {
            // Either of two competing attaches may be refused.
            detached.attachable_until = None;
            detached.holders.extend(holders);
            return;
        }

        let detached = Detached {
            since: now,
            attachable_until,
            winner: None,
            replacement: None,
            holders: holders.collect(),
        };
        self.0.insert(token, detached);
    }

    /// Records a reply that replaces `old` with `new`.
    pub(super) fn succeeded(&mut self, id: AcquireId, old: Token, new: Token) {
        let detached = self.0.get_mut(&old).expect("the attach has started");
        detached.winner.get_or_insert(id);
        detached.replacement = Some(new);
    }

    /// Checks a reply that replaces `old` with `new`.
    pub(super) fn check_success(
        &self,
        id: AcquireId,
        old: Token,
        new: Token,
        model: &Model,
    ) -> Result<(), String> {
        let detached = &self.0[&old];
        if !detached.is_guaranteed(model) {
            return Ok(());
        }

        if let Some(winner) = detached.winner
            && winner != id
        {
            return Err(format!("{old} was attached by {winner:?} and by {id:?}"));
        }
        if new <= old {
            return Err(format!("{old} was replaced by the lower token {new}"));
        }
        Ok(())
    }

    /// Returns whether `token` is the result of an attach that started while `other` held the key.
    pub(super) fn continues_overlap(&self, token: Token, other: Token) -> bool {
        self.0.values().any(|detached| {
            detached.replacement == Some(token) && detached.holders.contains(&other)
        })
    }

    /// Checks an attach that failed with `LockLost`.
    pub(super) fn check_refusal(
        &self,
        now: Micros,
        token: Token,
        model: &Model,
        coverage: &mut Coverage,
    ) -> Result<(), String> {
        let detached = &self.0[&token];
        coverage.add(Case::SecondAttachRefused, detached.winner.is_some());

        let is_attachable = detached.attachable_until.is_some_and(|until| now < until);
        if detached.is_guaranteed(model) && is_attachable {
            Err(format!("the only attach of {token} was refused"))
        } else {
            Ok(())
        }
    }
}
