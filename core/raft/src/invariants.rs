//! Asserts the [invariants of an epoch](crate::replica) on the messages between the replica and the
//! application. Release builds assert nothing.

use crate::api::Update;
use fairlock_engine::raft::{RaftEvent, RaftRequest, RaftStatus};

/// Tracks the state that the application must be in, given the messages so far.
#[derive(Debug)]
pub(crate) enum EpochChecker {
    /// The application has no state yet, or may have uncommitted changes.
    NeedsReset,
    /// The application has only committed state, and applies the payloads that it receives.
    Following,
    /// The application makes changes and proposes them.
    Leading(Epoch),
}

/// The epoch in which the application leads.
#[derive(Debug)]
pub(crate) struct Epoch {
    id: u64,
    /// The term in which the epoch began.
    term: u64,
    /// The term in which the last commit was reported.
    commit_term: u64,
    /// Whether a proposal is in flight.
    proposing: bool,
    /// Whether the application has made its last proposal.
    frozen: bool,
}

impl EpochChecker {
    /// Checks a request from the application, and updates the tracked state. Requests of an earlier
    /// epoch are ignored.
    pub(crate) fn check_request(&mut self, request: &RaftRequest) {
        if let Self::Leading(current) = self
            && let RaftRequest::Propose { epoch, .. } | RaftRequest::Frozen { epoch } = request
            && *epoch == current.id
        {
            debug_assert!(!current.proposing, "a proposal is still in flight");
            debug_assert!(!current.frozen, "the epoch is frozen");

            current.frozen = matches!(request, RaftRequest::Frozen { .. });
            current.proposing = !current.frozen;
        }
    }

    /// Checks a message to the application, and updates the tracked state. `status` is the latest
    /// status that the replica has published.
    pub(crate) fn check_update(&mut self, update: &Update, status: &RaftStatus) {
        match update {
            Update::Reset(_) => {
                debug_assert!(!matches!(self, Self::Leading(_)), "reset in state {self:?}");
                *self = Self::Following;
            }
            Update::Apply(_) => {
                debug_assert!(
                    matches!(self, Self::Following),
                    "payloads in state {self:?}"
                );
            }
            Update::Event(event) => self.check_event(event, status),
            Update::Barrier(_) => {}
        }
    }

    fn check_event(&mut self, event: &RaftEvent, status: &RaftStatus) {
        let leads_quorum = status.has_quorum && status.leader.is_none();

        match (&mut *self, event) {
            (Self::Following, RaftEvent::BecameLeader { epoch }) => {
                debug_assert!(leads_quorum, "an epoch began without a majority");
                *self = Self::Leading(Epoch {
                    id: *epoch,
                    term: status.term,
                    commit_term: status.term,
                    proposing: false,
                    frozen: false,
                });
            }
            (Self::Leading(epoch), RaftEvent::Committed) => {
                debug_assert!(epoch.proposing, "a commit has no proposal");
                debug_assert!(leads_quorum, "the epoch has outlasted its majority");
                // The term can change while a proposal is in flight, and that proposal may still
                // commit. No further proposal may commit in this epoch, so this checks the term of
                // the previous commit instead of the current term.
                debug_assert_eq!(
                    epoch.commit_term, epoch.term,
                    "the epoch has outlasted its term"
                );

                epoch.commit_term = status.term;
                epoch.proposing = false;
            }
            (Self::Leading(epoch), RaftEvent::SteppedDown) => {
                *self = if epoch.frozen {
                    Self::Following
                } else {
                    Self::NeedsReset
                };
            }
            (Self::Leading(_), RaftEvent::Freeze | RaftEvent::HandoffEnded(_))
            | (_, RaftEvent::Status(_) | RaftEvent::MembershipChanged(_)) => {}
            _ => debug_assert!(false, "{event:?} in state {self:?}"),
        }
    }
}
