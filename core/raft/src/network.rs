//! The peer protocol and its client side.
//!
//! A connection carries one call at a time. Requests and responses are postcard values in the
//! journal's checksummed frames. A damaged frame closes the connection, and openraft repeats the
//! call on a new one. Heartbeats, entries and snapshots use separate connections.
//!
//! Votes and leadership transfers have no time for a dial: openraft may start another election
//! after half of `failure_timeout`, and the TCP, TLS and peer handshakes with a distant peer can
//! take longer. So these calls borrow the *probe connection*, which [`crate::probe`] keeps open to
//! each member. They dial only if that connection is missing or fails.
//!
//! A new leader must dial its followers, though. A node that won with the vote of a member that it
//! cannot dial would commit nothing, and its first entry would make its log too long for it to vote
//! for that member. So a pre-vote always dials a member that may refuse new connections.
//!
//! A call must be able to cross a slow link and to wait for a slow disk, so its timeout measures
//! the server's silence, and not the duration of the call. The server sends a [`PROGRESS`] byte
//! after each read of an incomplete request, and at intervals while it handles a call. The server
//! still aborts a call after [`IDLE_TIMEOUT`], unless it is installing a snapshot. The client
//! aborts a vote or a transfer sooner.

use crate::api::{Host, ReplicaConfig, Stream};
use crate::health::{Probe, Probes};
use crate::replica::COMMIT_TIMEOUT_FACTOR;
use crate::types::{
    ClusterIdentity, RaftMember, Snapshot, SnapshotData, Types, Vote, decode, encode, lock,
};
use crate::wire;
use bytes::Bytes;
use fairlock_engine::journal::format::{FrameError, decode_frame, encode_frame};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{RaftNetworkFactory, RaftNetworkV2};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{OnceCell, mpsc, oneshot};
use tokio::time::{self, Instant};

/// A server closes a connection that is idle for this long. A client reuses an idle connection for
/// only half as long, so that its request does not race with that close.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The usual limit, in failure timeouts, for a dial or for a call whose server is silent. Probes
/// and identity checks have shorter limits.
pub(crate) const CALL_TIMEOUT_FACTOR: u32 = 2;

/// A frame that lacks more than this many bytes is treated as damaged.
const MAX_FRAME_BYTES: usize = 1 << 30;
/// The space that is reserved for each read.
const MIN_READ_BYTES: usize = 1 << 10;
/// The most space that is reserved for the missing part of a frame.
const MAX_READ_BYTES: usize = 1 << 20;

/// The byte with which a server shows that it is making progress. No frame starts with it.
pub(crate) const PROGRESS: u8 = 0;

/// How long a request without entries is held back. See [`skip_commit_notices`].
const COMMIT_NOTICE_DELAY: Duration = Duration::from_millis(1);

/// A request from one node to another.
#[derive(Serialize, Deserialize)]
pub(crate) enum PeerMessage {
    /// Answered with a [`NodeIdentity`], also outside a cluster.
    Identify,
    /// Answered only by the member and the cluster that the header names.
    Call(Header, Box<RaftCall>),
    /// Answered with a [`ProbeReport`](crate::health::ProbeReport), also outside a cluster.
    Probe(Probe),
}

/// The sender and the intended receiver of a [`RaftCall`].
#[derive(Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) cluster: ClusterIdentity,
    pub(crate) from: u64,
    pub(crate) to: u64,
    /// The sender's address for clients.
    pub(crate) advertise: String,
}

/// An RPC of the Raft protocol.
#[derive(Serialize, Deserialize)]
pub(crate) enum RaftCall {
    Append(wire::AppendRequest),
    PreVote(wire::VoteRequest),
    Vote(wire::VoteRequest),
    Transfer(wire::TransferRequest),
    SnapshotChunk {
        index: usize,
        data: Bytes,
    },
    /// Installs the `count` chunks that preceded it on this connection.
    SnapshotEnd {
        vote: wire::WireVote,
        meta: wire::WireSnapshotMeta,
        epoch: u64,
        count: usize,
    },
}

/// The response to [`PeerMessage::Identify`].
#[derive(Serialize, Deserialize)]
pub(crate) struct NodeIdentity {
    pub(crate) id: u64,
    pub(crate) cluster: Option<ClusterIdentity>,
    pub(crate) address: String,
    pub(crate) advertise: String,
    pub(crate) peers: Vec<String>,
    /// Whether the node is shutting down, or its application does not respond.
    pub(crate) unavailable: bool,
}

/// Either end of a connection between two nodes.
pub(crate) struct PeerConnection(Stream);

impl PeerConnection {
    pub(crate) fn new(stream: Stream) -> Self {
        Self(stream)
    }

    /// Reads a request, and reports progress to the client after each read that leaves it
    /// incomplete. Fails if the client is silent for [`IDLE_TIMEOUT`].
    pub(crate) async fn read(&mut self) -> io::Result<Vec<u8>> {
        let mut input = Vec::new();
        loop {
            let step = async {
                if !input.is_empty() {
                    send(&mut self.0, &[PROGRESS]).await?;
                }
                receive(&mut self.0, &mut input).await
            };

            if let Some(body) = time::timeout(IDLE_TIMEOUT, step).await?? {
                return Ok(body);
            }
        }
    }

    /// Runs `work`, and reports progress to the client after every `interval`.
    pub(crate) async fn keep_alive<T>(
        &mut self,
        interval: Duration,
        work: impl Future<Output = T>,
    ) -> io::Result<T> {
        let mut work = pin!(work);
        loop {
            match time::timeout(interval, &mut work).await {
                Ok(output) => return Ok(output),
                Err(_) => send(&mut self.0, &[PROGRESS]).await?,
            }
        }
    }

    /// Writes a response.
    pub(crate) async fn write(&mut self, body: &[u8]) -> io::Result<()> {
        send(&mut self.0, &frame(body)).await
    }

    /// Sends a request and returns the response. Fails if the server is silent for `timeout`.
    pub(crate) async fn exchange(&mut self, body: &[u8], timeout: Duration) -> io::Result<Vec<u8>> {
        let (mut reader, mut writer) = tokio::io::split(&mut self.0);
        let request = frame(body);

        let mut input = Vec::new();
        let response = async {
            loop {
                let step = receive(&mut reader, &mut input);
                if let Some(body) = time::timeout(timeout, step).await?? {
                    return Ok(body);
                }
            }
        };

        // The server reports progress while the request arrives, so read and write concurrently.
        let ((), response) = tokio::try_join!(send(&mut writer, &request), response)?;
        Ok(response)
    }
}

fn frame(body: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    encode_frame(&[], body, &mut frame);
    frame
}

async fn send(writer: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    writer.write_all(bytes).await?;
    writer.flush().await
}

/// Reads once into `input`, and returns the body of its frame if that is complete.
async fn receive(
    reader: &mut (impl AsyncRead + Unpin),
    input: &mut Vec<u8>,
) -> io::Result<Option<Vec<u8>>> {
    input.reserve(MIN_READ_BYTES);
    if reader.read_buf(input).await? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }

    // Progress bytes precede a response. They only restart the caller's timeout, so drop them.
    let progress_bytes = input.iter().take_while(|byte| **byte == PROGRESS).count();
    input.drain(..progress_bytes);

    match decode_frame(input) {
        Ok((body, [])) => Ok(Some(body.to_vec())),
        Err(FrameError::Incomplete(missing)) if missing <= MAX_FRAME_BYTES => {
            // The length may be damaged, and the checksum is not verified yet, so limit the
            // allocation.
            input.reserve(missing.min(MAX_READ_BYTES));
            Ok(None)
        }
        // This includes bytes after the frame, because only one call is in flight.
        _ => {
            tracing::warn!("received a damaged frame from a peer, closing the connection");
            Err(io::Error::new(io::ErrorKind::InvalidData, "damaged frame"))
        }
    }
}

/// Creates RPC clients for peers.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) id: u64,
    /// Set once this node has formed or joined a cluster.
    pub(crate) cluster: Arc<OnceCell<ClusterIdentity>>,
    pub(crate) config: Arc<ReplicaConfig>,
    pub(crate) host: Arc<dyn Host>,
    pub(crate) probes: Arc<Mutex<Probes>>,
    /// The queue of each member's probe connection. It is closed when that connection fails.
    pub(crate) probe_queues: Arc<Mutex<BTreeMap<u64, mpsc::Sender<SharedCall>>>>,
}

/// A request for a probe connection, and the channel for its response.
pub(crate) type SharedCall = (Vec<u8>, oneshot::Sender<Vec<u8>>);

impl Network {
    /// Returns whether a probe connection to member `id` is open, so that a call needs no dial.
    pub(crate) fn has_probe_connection(&self, id: u64) -> bool {
        lock(&self.probe_queues)
            .get(&id)
            .is_some_and(|queue| !queue.is_closed())
    }

    /// Sends a request on a member's probe connection. Returns `None` if there is none, or if the
    /// call fails.
    async fn call_shared<T: DeserializeOwned>(&self, id: u64, request: Vec<u8>) -> Option<T> {
        let queue = lock(&self.probe_queues).get(&id)?.clone();
        let (sender, response) = oneshot::channel();
        queue.send((request, sender)).await.ok()?;
        decode(&response.await.ok()?).ok()
    }

    /// Identifies a member, to test whether a leadership transfer to it would arrive in time.
    ///
    /// Like a transfer, the request prefers the probe connection. It must be answered within half
    /// of `failure_timeout`, which is openraft's shortest election timeout.
    pub(crate) async fn identify_member(&self, id: u64, address: &str) -> io::Result<NodeIdentity> {
        let timeout = self.config.failure_timeout / 2;
        let call = async {
            match self.call_shared(id, encode(&PeerMessage::Identify)).await {
                Some(identity) => Ok(identity),
                None => self.identify(address, timeout).await,
            }
        };

        time::timeout(timeout, call).await?
    }

    /// Identifies the node at `address` on a new connection.
    pub(crate) async fn identify(
        &self,
        address: &str,
        timeout: Duration,
    ) -> io::Result<NodeIdentity> {
        let call = async {
            let mut connection = PeerConnection::new(self.host.connect(address).await?);
            let request = encode(&PeerMessage::Identify);
            let response = connection.exchange(&request, timeout).await?;
            decode(&response)
        };

        time::timeout(timeout, call).await?
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, member: &RaftMember) -> PeerClient {
        PeerClient {
            network: self.clone(),
            target,
            address: member.address.clone(),
            idle: Mutex::default(),
        }
    }
}

/// Sends openraft's RPCs to one member.
pub(crate) struct PeerClient {
    network: Network,
    target: u64,
    address: String,
    /// The open connection while no call uses it, and when its last call ended. A call takes the
    /// connection out and puts it back after the response, so a failure or cancellation closes it.
    idle: Mutex<Option<(Instant, PeerConnection)>>,
}

impl PeerClient {
    async fn call<T: DeserializeOwned>(&self, call: RaftCall) -> Result<T, Unreachable<Types>> {
        self.send(self.encode(call)).await
    }

    /// Sends a call on the probe connection or, if that fails, on this client's own connection. The
    /// call must be idempotent, because the peer may receive it on both.
    async fn call_urgently<T: DeserializeOwned>(
        &self,
        call: RaftCall,
    ) -> Result<T, Unreachable<Types>> {
        let request = self.encode(call);
        if let Some(response) = self.network.call_shared(self.target, request.clone()).await {
            return Ok(response);
        }

        self.send_with_limit(request).await
    }

    /// Like [`Self::send`], but for a vote or a transfer.
    async fn send_with_limit<T: DeserializeOwned>(
        &self,
        request: Vec<u8>,
    ) -> Result<T, Unreachable<Types>> {
        // Openraft never cancels these calls, and starts new ones in each election. They would pile
        // up at a peer that keeps reporting progress, so limit their total duration.
        let limit = self.network.config.failure_timeout * COMMIT_TIMEOUT_FACTOR;
        let response = time::timeout(limit, self.send(request)).await;
        response.map_err(Unreachable::from_string)?
    }

    fn encode(&self, call: RaftCall) -> Vec<u8> {
        let cluster = self.network.cluster.get();
        let header = Header {
            cluster: *cluster.expect("a node with peers has joined a cluster"),
            from: self.network.id,
            to: self.target,
            advertise: self.network.config.advertise.clone(),
        };

        encode(&PeerMessage::Call(header, Box::new(call)))
    }

    /// Sends a request on the idle connection, or on a new one if there is no recent one.
    async fn send<T: DeserializeOwned>(&self, request: Vec<u8>) -> Result<T, Unreachable<Types>> {
        let timeout = self.network.config.failure_timeout * CALL_TIMEOUT_FACTOR;
        let call = async {
            let idle = lock(&self.idle).take();
            let mut connection = match idle {
                Some((since, connection)) if since.elapsed() < IDLE_TIMEOUT / 2 => connection,
                _ => {
                    let connecting = self.network.host.connect(&self.address);
                    PeerConnection::new(time::timeout(timeout, connecting).await??)
                }
            };

            let response = connection.exchange(&request, timeout).await?;
            *lock(&self.idle) = Some((Instant::now(), connection));
            decode(&response)
        };

        call.await.map_err(Unreachable::from_string)
    }
}

/// Drops each commit notice that another request follows within [`COMMIT_NOTICE_DELAY`].
///
/// A *commit notice* is a request without entries, which openraft sends after every commit to pass
/// on the new commit index. The next proposal usually arrives just afterwards, and would have to
/// wait for the notice's round trip. The notice is then redundant: the proposal's request also
/// carries the commit index, and its response acknowledges both requests.
///
/// The request that replaces a notice is sent at once, even if it is another notice. This bounds
/// the delay of the commit index.
pub(crate) fn skip_commit_notices(
    requests: impl stream::Stream<Item = AppendEntriesRequest<Types>> + Unpin,
) -> impl stream::Stream<Item = AppendEntriesRequest<Types>> {
    stream::unfold(requests.fuse(), |mut requests| async move {
        let mut request = requests.next().await?;
        if request.entries.is_empty()
            && let Ok(Some(next)) = time::timeout(COMMIT_NOTICE_DELAY, requests.next()).await
        {
            request = next;
        }
        Some((request, requests))
    })
}

type RpcResult<T> = Result<T, RPCError<Types>>;

impl RaftNetworkV2<Types> for PeerClient {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<AppendResult<Types>> {
        let previous = request.prev_log_id;
        let last = request.last_log_id();

        let response: wire::AppendResponse = self.call(RaftCall::Append(request.into())).await?;
        response
            .into_result(previous, last)
            .ok_or_else(|| Unreachable::from_string("conflict at the start of the log").into())
    }

    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<Types>>>>>
    where
        S: stream::Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        stream_append_sequential(self, Box::pin(skip_commit_notices(requests)), option)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<Types>> {
        let call = RaftCall::PreVote(request.into());
        let must_dial = lock(&self.network.probes).may_refuse_dial(self.target);
        let response: wire::VoteResponse = if must_dial {
            self.send_with_limit(self.encode(call)).await?
        } else {
            self.call_urgently(call).await?
        };
        Ok(response.into())
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<Types>> {
        let response: wire::VoteResponse =
            self.call_urgently(RaftCall::Vote(request.into())).await?;
        Ok(response.into())
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<Types>> {
        let response: Result<(), wire::TransferError> = self
            .call_urgently(RaftCall::Transfer(request.into()))
            .await?;
        Ok(response.map_err(Into::into))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        Snapshot { meta, snapshot }: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let SnapshotData { epoch, chunks } = snapshot;
        let count = chunks.len();

        let send = async {
            for (index, data) in chunks.into_iter().enumerate() {
                self.call::<()>(RaftCall::SnapshotChunk { index, data })
                    .await?;
            }

            let end = RaftCall::SnapshotEnd {
                vote: vote.into(),
                meta: meta.into(),
                epoch,
                count,
            };
            self.call::<wire::WireVote>(end).await
        };

        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            vote = send => Ok(SnapshotResponse::new(vote?.into())),
        }
    }
}
