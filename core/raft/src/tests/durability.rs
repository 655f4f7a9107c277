//! The durability rule: whenever a node acknowledges a vote, an append or a snapshot, the fsynced
//! part of its disk contains it.
//!
//! Power loss seldom hits the moment between an early acknowledgement and its fsync, and does harm
//! even more seldom. So every cluster test checks the rule itself, at every response to a peer.

use super::disk::MemoryDisk;
use crate::files::Files;
use crate::network::{PROGRESS, PeerMessage, RaftCall};
use crate::storage::{LoadedMachine, LogContents};
use crate::types::{LogId, SnapshotMeta, Types, Vote, decode};
use crate::wire;
use fairlock_engine::journal::format::decode_frame;
use openraft::raft::{AppendEntriesRequest, VoteResponse};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::{io, mem};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};

/// The state that a node would recover if it lost everything that is not fsynced.
pub(super) struct Durable {
    pub(super) log: LogContents,
    /// The last entry in the snapshot.
    pub(super) snapshot: Option<LogId>,
}

impl Durable {
    pub(super) fn read(disk: &MemoryDisk) -> io::Result<Self> {
        let files = Files::new(disk.synced_copy());
        let mut log = LogContents::default();
        files.read_log(|write| log.apply(write))?;
        let snapshot = LoadedMachine::read(&files, &log)?.snapshot;
        let snapshot = snapshot.and_then(|(_, snapshot)| snapshot.meta.last_log_id);
        Ok(Self { log, snapshot })
    }

    /// Returns whether this vote or a later one is stored. A later vote rejects everything that
    /// this one does. The `committed` flag is ignored, because `save_vote` defers its write.
    fn has_vote(&self, vote: Vote) -> bool {
        self.log
            .vote
            .is_some_and(|stored| stored.leader_id >= vote.leader_id)
    }

    /// Returns whether the log has this entry, or the snapshot covers its index.
    fn has_entry(&self, id: LogId) -> bool {
        let stored = self.log.entries.get(&id.index);
        stored.is_some_and(|stored| stored.entry.log_id == id)
            || self.snapshot.is_some_and(|last| last.index >= id.index)
    }
}

/// The state that a response promises to keep.
struct Acknowledgement {
    kind: &'static str,
    vote: Vote,
    entries: Vec<LogId>,
}

impl Acknowledgement {
    /// Returns `None` if the response promises nothing.
    fn parse(request: &[u8], response: &[u8]) -> io::Result<Option<Self>> {
        let PeerMessage::Call(_, call) = decode(request)? else {
            return Ok(None);
        };

        Ok(match *call {
            RaftCall::Vote(_) => {
                let response = VoteResponse::<Types>::from(decode::<wire::VoteResponse>(response)?);
                response.vote_granted.then(|| Self {
                    kind: "a vote",
                    vote: response.vote,
                    entries: Vec::new(),
                })
            }
            RaftCall::Append(request) => {
                let request = AppendEntriesRequest::<Types>::from(request);
                let appended = request.entries.iter().map(|entry| entry.log_id);
                let response: wire::AppendResponse = decode(response)?;
                matches!(response, wire::AppendResponse::Success).then(|| Self {
                    kind: "an append",
                    vote: request.vote,
                    entries: appended.chain(request.prev_log_id).collect(),
                })
            }
            RaftCall::SnapshotEnd { vote, meta, .. } => {
                // A node that rejects the snapshot responds with a higher vote.
                let vote = Vote::from(vote);
                let stored = Vote::from(decode::<wire::WireVote>(response)?);
                (vote == stored).then(|| Self {
                    kind: "a snapshot",
                    vote,
                    entries: Vec::from_iter(SnapshotMeta::from(meta).last_log_id),
                })
            }
            RaftCall::PreVote(_) | RaftCall::Transfer(_) | RaftCall::SnapshotChunk { .. } => None,
        })
    }

    /// Fails unless `disk` contains everything that was acknowledged.
    fn check(&self, disk: &Durable) -> io::Result<()> {
        let violation = |missing: String| {
            io::Error::other(format!(
                "node {} acknowledged {} that is not durable: its disk lacks {missing}",
                disk.log.address, self.kind
            ))
        };

        if let Some(id) = self.entries.iter().find(|id| !disk.has_entry(**id)) {
            return Err(violation(format!("entry {id}")));
        }
        if !disk.has_vote(self.vote) {
            return Err(violation(format!("vote {}", self.vote)));
        }
        Ok(())
    }
}

/// A node's end of an inbound connection, which checks each response as the node writes it.
pub(super) struct CheckedStream {
    stream: DuplexStream,
    disk: Arc<MemoryDisk>,
    /// The bytes since the last response. A connection carries one call at a time.
    request: Vec<u8>,
    /// Receives the first violation. A panic would only end the connection's task.
    violation: Arc<OnceLock<io::Error>>,
}

impl CheckedStream {
    pub(super) fn new(
        stream: DuplexStream,
        disk: Arc<MemoryDisk>,
        violation: Arc<OnceLock<io::Error>>,
    ) -> Self {
        Self {
            stream,
            disk,
            request: Vec::new(),
            violation,
        }
    }

    /// Checks a response, together with the request that precedes it.
    fn check(&self, request: &[u8], response: &[u8]) -> io::Result<()> {
        let Ok((request, [])) = decode_frame(request) else {
            return Err(io::Error::other(
                "a response does not follow exactly one request",
            ));
        };
        let Ok((response, [])) = decode_frame(response) else {
            return Err(io::Error::other(
                "the first write of a response is not one whole frame",
            ));
        };

        match Acknowledgement::parse(request, response)? {
            Some(acknowledgement) => acknowledgement.check(&Durable::read(&self.disk)?),
            None => Ok(()),
        }
    }
}

impl AsyncRead for CheckedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        let poll = Pin::new(&mut self.stream).poll_read(cx, buffer);
        self.request.extend(&buffer.filled()[start..]);
        poll
    }
}

impl AsyncWrite for CheckedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.stream).poll_write(cx, bytes);

        // A write is a response if it follows a request and is not a progress byte, or if it is a
        // frame. Either suffices, so that no change of framing can disable the check.
        let follows_request = !self.request.is_empty() && bytes != [PROGRESS];
        let is_response = follows_request || decode_frame(bytes).is_ok();
        if poll.is_ready() && is_response {
            let request = mem::take(&mut self.request);
            if let Err(error) = self.check(&request, bytes) {
                let _ = self.violation.set(error);
            }
        }

        poll
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
