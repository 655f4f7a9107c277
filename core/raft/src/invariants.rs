//! Asserts the [invariants of an epoch](crate::replica) on the messages between the replica and the
//! application. Release builds assert nothing.

use crate::api::Update;
use fairlock_engine::raft::{RaftEvent, RaftRequest, RaftStatus};

/// The state of the application, as the messages imply it.
#[derive(Debug)]
pub(crate) enum EpochChecker {
    /// It has no state yet, or may have uncommitted changes.
    NeedsReset,
    Following,
    Leading(Epoch),
}

/// The epoch in which the application leads.
#[derive(Debug)]
pub(crate) struct Epoch {
    id: u64,
    /// The term in which it began.
    term: u64,
    /// The term in which the last commit was reported.
    commit_term: u64,
    /// Whether a proposal is in flight.
    proposing: bool,
    /// Whether the application has made its last proposal.
    frozen: bool,
}

impl EpochChecker {
    /// Checks a request from the application. Those of an earlier epoch are ignored.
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

    /// Checks a message to the application, whose current status is `status`.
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
                // The term can change while a proposal is in flight, but that must be the last one.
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
