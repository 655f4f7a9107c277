//! A node executes a chained acquire only if it has granted the one before (Lock sets 5).
//!
//! A node answers executed acquires in order, so the predecessor's reply has been seen by then.

use super::replies::{Acquire, AcquireId};
use crate::coverage::{Case, Coverage};
use fairlock_protocol::{Reply, Token};
use std::collections::BTreeMap;

/// The acquires that a node may have granted.
#[derive(Default)]
pub(super) struct Chains {
    /// The lowest token that each acquire has received. It is `None` after only a redirect or
    /// `unavailable`, which can replace the reply to a grant.
    granted: BTreeMap<AcquireId, Option<Token>>,
}

impl Chains {
    /// Checks and records the reply to an acquire.
    pub(super) fn check_reply(
        &mut self,
        acquire: Acquire,
        reply: &Reply<'_>,
        coverage: &mut Coverage,
    ) -> Result<(), String> {
        match *reply {
            Reply::Granted { token, .. } => {
                let lowest = self.granted.entry(acquire.id).or_default();
                *lowest = Some(lowest.map_or(token, |lowest| lowest.min(token)));
                coverage.add(Case::ChainGranted, acquire.if_granted.is_some());
                self.check_executed(acquire, Some(token))
            }
            Reply::Redirect { .. }
            | Reply::Error {
                code: "unavailable",
                ..
            } => {
                self.granted.entry(acquire.id).or_default();
                Ok(())
            }
            Reply::Skipped { .. } if acquire.if_granted.is_none() => {
                Err(format!("the unchained {acquire:?} was skipped"))
            }
            Reply::Skipped { .. } => {
                coverage.hit(Case::ChainSkipped);
                Ok(())
            }
            _ => self.check_executed(acquire, None),
        }
    }

    /// Checks an acquire that a node has executed, and has granted if there is a `token`.
    fn check_executed(&self, acquire: Acquire, token: Option<Token>) -> Result<(), String> {
        let Some(tag_number) = acquire.if_granted else {
            return Ok(());
        };

        let (client, _) = acquire.id;
        match (self.granted.get(&(client, tag_number)), token) {
            (None, _) => Err(format!("{acquire:?} was executed beyond a busy key")),
            (Some(&Some(previous)), Some(token)) if token <= previous => {
                Err(format!("{acquire:?} got {token} after {previous}"))
            }
            _ => Ok(()),
        }
    }
}
