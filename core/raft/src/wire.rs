//! The serialized forms of openraft's types, for files and for peers.
//!
//! Openraft's own types are never serialized, so upgrading it cannot change a format. The encoding
//! is postcard: the order of fields and variants is part of the format.

use crate::types::{
    Entry, LogCommand, LogId, RaftMember, SnapshotMeta, StoredMembership, Types, Vote,
};
use openraft::EntryPayload;
use openraft::raft::{
    self, AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError,
    TransferLeaderRequest,
};
use openraft::vote::leader_id_adv::LeaderId;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use std::collections::{BTreeMap, BTreeSet};

/// Identifies an entry by its index, and by the term and the leader that created it.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct WireLogId {
    term: u64,
    leader: u64,
    index: u64,
}

impl From<LogId> for WireLogId {
    fn from(id: LogId) -> Self {
        Self {
            term: id.leader_id.term,
            leader: id.leader_id.node_id,
            index: id.index,
        }
    }
}

impl From<WireLogId> for LogId {
    fn from(id: WireLogId) -> Self {
        let leader_id = LeaderId {
            term: id.term,
            node_id: id.leader,
        };
        Self::new(leader_id, id.index)
    }
}

/// The candidate that a node supports in a term.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct WireVote {
    term: u64,
    candidate: u64,
    /// Whether a majority has granted it.
    committed: bool,
}

impl From<Vote> for WireVote {
    fn from(vote: Vote) -> Self {
        Self {
            term: vote.leader_id.term,
            candidate: vote.leader_id.node_id,
            committed: vote.committed,
        }
    }
}

impl From<WireVote> for Vote {
    fn from(vote: WireVote) -> Self {
        Self {
            leader_id: LeaderId {
                term: vote.term,
                node_id: vote.candidate,
            },
            committed: vote.committed,
        }
    }
}

/// Serialized as the sets of voters, of which a joint configuration has two, and all members.
#[derive(Clone)]
pub(crate) struct WireMembership(openraft::Membership<u64, RaftMember>);

impl Serialize for WireMembership {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let voters: &Vec<BTreeSet<u64>> = self.0.get_joint_config();
        let members: BTreeMap<_, _> = self.0.nodes().collect();
        (voters, members).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for WireMembership {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (voters, members): (_, BTreeMap<u64, RaftMember>) =
            Deserialize::deserialize(deserializer)?;
        let membership = openraft::Membership::new(voters, members);
        membership.map(Self).map_err(de::Error::custom)
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum WirePayload {
    Blank,
    Command(LogCommand),
    Membership(WireMembership),
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct WireEntry {
    id: WireLogId,
    payload: WirePayload,
}

impl From<Entry> for WireEntry {
    fn from(entry: Entry) -> Self {
        let payload = match entry.payload {
            EntryPayload::Blank => WirePayload::Blank,
            EntryPayload::Normal(command) => WirePayload::Command(command),
            EntryPayload::Membership(members) => WirePayload::Membership(WireMembership(members)),
        };

        Self {
            id: entry.log_id.into(),
            payload,
        }
    }
}

impl From<WireEntry> for Entry {
    fn from(entry: WireEntry) -> Self {
        let payload = match entry.payload {
            WirePayload::Blank => EntryPayload::Blank,
            WirePayload::Command(command) => EntryPayload::Normal(command),
            WirePayload::Membership(WireMembership(members)) => EntryPayload::Membership(members),
        };

        Self {
            log_id: entry.id.into(),
            payload,
        }
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct WireSnapshotMeta {
    /// The last entry that the snapshot covers.
    last: Option<WireLogId>,
    /// The entry that contained `membership`.
    membership_id: Option<WireLogId>,
    membership: WireMembership,
}

impl From<SnapshotMeta> for WireSnapshotMeta {
    fn from(meta: SnapshotMeta) -> Self {
        Self {
            last: meta.last_log_id.map(Into::into),
            membership_id: meta.last_membership.log_id().map(Into::into),
            membership: WireMembership(meta.last_membership.membership().clone()),
        }
    }
}

impl From<WireSnapshotMeta> for SnapshotMeta {
    fn from(meta: WireSnapshotMeta) -> Self {
        let membership_id = meta.membership_id.map(Into::into);
        Self {
            last_log_id: meta.last.map(Into::into),
            last_membership: StoredMembership::new(membership_id, meta.membership.0),
        }
    }
}

/// Raft's `AppendEntries` request. Without entries, it is a heartbeat or a commit notice.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct AppendRequest {
    vote: WireVote,
    /// The entry that precedes `entries`.
    previous: Option<WireLogId>,
    /// The leader's commit index.
    committed: Option<WireLogId>,
    entries: Vec<WireEntry>,
}

impl From<AppendEntriesRequest<Types>> for AppendRequest {
    fn from(request: AppendEntriesRequest<Types>) -> Self {
        Self {
            vote: request.vote.into(),
            previous: request.prev_log_id.map(Into::into),
            committed: request.leader_commit.map(Into::into),
            entries: request.entries.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<AppendRequest> for AppendEntriesRequest<Types> {
    fn from(request: AppendRequest) -> Self {
        Self {
            vote: request.vote.into(),
            prev_log_id: request.previous.map(Into::into),
            leader_commit: request.committed.map(Into::into),
            entries: request.entries.into_iter().map(Into::into).collect(),
        }
    }
}

/// The response to an [`AppendRequest`].
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum AppendResponse {
    Success,
    /// The follower's log lacks the request's `previous` entry.
    Conflict,
    /// The follower has a higher vote than the sender.
    HigherVote(WireVote),
}

impl From<AppendResult<Types>> for AppendResponse {
    fn from(result: AppendResult<Types>) -> Self {
        match result {
            Ok(_) => Self::Success,
            // The format omits openraft's hint about where the logs match. The leader finds that
            // entry by binary search instead.
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote.into()),
        }
    }
}

impl AppendResponse {
    /// Returns the result of a request for the entries after `previous`, up to `last`. Returns
    /// `None` if the response is impossible: the start of the log cannot conflict.
    pub(crate) fn into_result(
        self,
        previous: Option<LogId>,
        last: Option<LogId>,
    ) -> Option<AppendResult<Types>> {
        Some(match self {
            Self::Success => Ok(last),
            Self::Conflict => Err(AppendError::Conflict {
                log_id: previous?,
                hint: None,
            }),
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote.into())),
        })
    }
}

/// A request for a vote or a pre-vote.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct VoteRequest {
    vote: WireVote,
    /// The candidate's last entry.
    last: Option<WireLogId>,
    /// Whether the leader asked for this election.
    is_transfer: bool,
}

impl From<raft::VoteRequest<Types>> for VoteRequest {
    fn from(request: raft::VoteRequest<Types>) -> Self {
        Self {
            vote: request.vote.into(),
            last: request.last_log_id.map(Into::into),
            is_transfer: request.leadership_transfer_from.is_some(),
        }
    }
}

impl VoteRequest {
    /// Converts the request for a node whose vote is `current`.
    ///
    /// A voter normally rejects candidates during its leader's lease. Openraft makes an exception
    /// if the request names that leader as the source of a transfer. The wire format has only a
    /// flag, so the conversion names the voter's `current` leader, provided that its term precedes
    /// the candidate's.
    ///
    /// The transfer may really have come from another leader, because openraft allows several in
    /// one term. That mistake costs one election and is safe: leases only prevent disruption, and
    /// neither commits nor reads rely on them.
    pub(crate) fn into_request(self, current: Vote) -> raft::VoteRequest<Types> {
        let overrides_lease = self.is_transfer && current.leader_id.term < self.vote.term;
        raft::VoteRequest {
            vote: self.vote.into(),
            last_log_id: self.last.map(Into::into),
            leadership_transfer_from: overrides_lease.then_some(current),
        }
    }
}

/// The response to a [`VoteRequest`].
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct VoteResponse {
    vote: WireVote,
    /// The voter's last entry.
    last: Option<WireLogId>,
    granted: bool,
}

impl From<raft::VoteResponse<Types>> for VoteResponse {
    fn from(response: raft::VoteResponse<Types>) -> Self {
        Self {
            vote: response.vote.into(),
            last: response.last_log_id.map(Into::into),
            granted: response.vote_granted,
        }
    }
}

impl From<VoteResponse> for raft::VoteResponse<Types> {
    fn from(response: VoteResponse) -> Self {
        Self {
            vote: response.vote.into(),
            last_log_id: response.last.map(Into::into),
            vote_granted: response.granted,
        }
    }
}

/// The leader's announcement that `successor` should start an election.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct TransferRequest {
    vote: WireVote,
    /// The leader's last entry, which the successor must have.
    last: Option<WireLogId>,
    successor: u64,
}

impl From<TransferLeaderRequest<Types>> for TransferRequest {
    fn from(request: TransferLeaderRequest<Types>) -> Self {
        Self {
            vote: (*request.from_leader()).into(),
            last: request.last_log_id().copied().map(Into::into),
            successor: *request.to_node_id(),
        }
    }
}

impl From<TransferRequest> for TransferLeaderRequest<Types> {
    fn from(request: TransferRequest) -> Self {
        let last = request.last.map(Into::into);
        Self::new(request.vote.into(), request.successor, last)
    }
}

/// The reason why a member has rejected a [`TransferRequest`].
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum TransferError {
    /// The successor has fsynced a later vote than the sender's.
    VoteChanged {
        expected: WireVote,
        actual: WireVote,
    },
    /// The successor has not fsynced the leader's vote and last entry in time.
    LogNotFlushed {
        expected: Option<WireLogId>,
        actual: Option<WireLogId>,
    },
}

impl From<TransferLeaderError<Types>> for TransferError {
    fn from(error: TransferLeaderError<Types>) -> Self {
        match error {
            TransferLeaderError::VoteChanged { expected, actual } => Self::VoteChanged {
                expected: expected.into(),
                actual: actual.into(),
            },
            TransferLeaderError::LogNotFlushed { expected, actual } => Self::LogNotFlushed {
                expected: expected.map(Into::into),
                actual: actual.map(Into::into),
            },
        }
    }
}

impl From<TransferError> for TransferLeaderError<Types> {
    fn from(error: TransferError) -> Self {
        match error {
            TransferError::VoteChanged { expected, actual } => Self::VoteChanged {
                expected: expected.into(),
                actual: actual.into(),
            },
            TransferError::LogNotFlushed { expected, actual } => Self::LogNotFlushed {
                expected: expected.map(Into::into),
                actual: actual.map(Into::into),
            },
        }
    }
}
