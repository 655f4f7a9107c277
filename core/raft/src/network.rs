//! The peer protocol and its client side.
//!
//! A connection carries one call at a time. Each frame is a little-endian `u32` length and a
//! postcard body. Heartbeats, entries and snapshots use separate connections.

use crate::api::{Config, Host, Stream};
use crate::types::{Member, Snapshot, SnapshotData, SnapshotMeta, Types, Vote, decode, encode};
use bytes::Bytes;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{RaftNetworkFactory, RaftNetworkV2};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::{OnceCell, mpsc, oneshot};
use tokio::time::{self, Instant};

/// A server closes a connection that is idle for this long. A client reuses it for half as long.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
const MAX_FRAME_BYTES: usize = 1 << 30;
/// The slowest supported link, in bytes per second. It extends the timeout of large calls.
const MIN_LINK_RATE: f64 = 100e3;
/// The slowest supported disk, in bytes per second. It extends the timeout of a snapshot.
const MIN_DISK_RATE: f64 = 1e6;

#[derive(Serialize, Deserialize)]
pub(crate) enum Message {
    /// Answered with an [`Identity`], also outside a cluster.
    Identify,
    Call(Header, Box<Call>),
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) cluster: u64,
    pub(crate) from: u64,
    pub(crate) to: u64,
    /// The sender's address for clients.
    pub(crate) advertise: String,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Call {
    Append(AppendEntriesRequest<Types>),
    PreVote(VoteRequest<Types>),
    Vote(VoteRequest<Types>),
    Transfer(TransferLeaderRequest<Types>),
    SnapshotChunk {
        index: usize,
        data: Bytes,
    },
    /// Installs the `count` chunks that preceded it on this connection.
    SnapshotEnd {
        vote: Vote,
        meta: SnapshotMeta,
        epoch: u64,
        count: usize,
    },
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) id: u64,
    pub(crate) cluster: Option<u64>,
    pub(crate) address: String,
    pub(crate) advertise: String,
    pub(crate) peers: Vec<String>,
    pub(crate) leaving: bool,
}

pub(crate) struct Connection(BufReader<Stream>);

impl Connection {
    pub(crate) fn new(stream: Stream) -> Self {
        Self(BufReader::new(stream))
    }

    pub(crate) async fn read(&mut self) -> io::Result<Vec<u8>> {
        let length = self.0.read_u32_le().await? as usize;
        if length > MAX_FRAME_BYTES {
            return Err(io::Error::other(format!("frame too large: {length} bytes")));
        }
        let mut body = vec![0; length];
        self.0.read_exact(&mut body).await?;
        Ok(body)
    }

    pub(crate) async fn write(&mut self, body: &[u8]) -> io::Result<()> {
        let length = u32::try_from(body.len()).map_err(io::Error::other)?;
        self.0
            .write_all(&[&length.to_le_bytes(), body].concat())
            .await?;
        self.0.flush().await
    }

    async fn exchange(&mut self, request: &[u8]) -> io::Result<Vec<u8>> {
        self.write(request).await?;
        self.read().await
    }
}

/// Creates RPC clients for peers.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) id: u64,
    /// The ID of the node that formed the cluster.
    pub(crate) cluster: Arc<OnceCell<u64>>,
    pub(crate) config: Arc<Config>,
    pub(crate) host: Arc<dyn Host>,
}

impl Network {
    pub(crate) async fn identify(&self, address: &str, timeout: Duration) -> io::Result<Identity> {
        let call = async {
            let mut connection = Connection::new(self.host.connect(address).await?);
            decode(&connection.exchange(&encode(&Message::Identify)).await?)
        };
        time::timeout(timeout, call).await?
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: u64, member: &Member) -> Client {
        let (jobs, receiver) = mpsc::channel(1);
        tokio::spawn(run_jobs(
            self.host.clone(),
            member.address.clone(),
            receiver,
        ));
        Client {
            network: self.clone(),
            target,
            jobs,
        }
    }
}

struct Job {
    request: Vec<u8>,
    timeout: Duration,
    response: oneshot::Sender<io::Result<Vec<u8>>>,
}

/// Owns a client's connection. Openraft abandons a heartbeat after one interval, which must not
/// cancel a dial that takes longer.
async fn run_jobs(host: Arc<dyn Host>, address: String, mut jobs: mpsc::Receiver<Job>) {
    let mut idle: Option<(Instant, Connection)> = None;
    while let Some(job) = jobs.recv().await {
        if job.response.is_closed() {
            continue;
        }
        let call = async {
            let mut connection = match idle.take() {
                Some((since, connection)) if since.elapsed() < IDLE_TIMEOUT / 2 => connection,
                _ => Connection::new(host.connect(&address).await?),
            };
            let response = connection.exchange(&job.request).await?;
            idle = Some((Instant::now(), connection));
            Ok(response)
        };
        let result = time::timeout(job.timeout, call).await;
        let _ = job
            .response
            .send(result.unwrap_or_else(|elapsed| Err(elapsed.into())));
    }
}

pub(crate) struct Client {
    network: Network,
    target: u64,
    jobs: mpsc::Sender<Job>,
}

impl Client {
    async fn call<T: DeserializeOwned>(&self, call: Call) -> Result<T, Unreachable<Types>> {
        self.call_with_extra_time(call, Duration::ZERO).await
    }

    async fn call_with_extra_time<T: DeserializeOwned>(
        &self,
        call: Call,
        extra_time: Duration,
    ) -> Result<T, Unreachable<Types>> {
        let Network {
            id,
            cluster,
            config,
            ..
        } = &self.network;
        let header = Header {
            cluster: *cluster
                .get()
                .expect("a node with peers has joined a cluster"),
            from: *id,
            to: self.target,
            advertise: config.advertise.clone(),
        };
        let request = encode(&Message::Call(header, Box::new(call)));
        let transfer_time = Duration::from_secs_f64(request.len() as f64 / MIN_LINK_RATE);
        let timeout = config.failure_timeout * 2 + transfer_time + extra_time;
        let (response, result) = oneshot::channel();
        let _ = self
            .jobs
            .send(Job {
                request,
                timeout,
                response,
            })
            .await;
        let result = result.await.map_err(Unreachable::from_string)?;
        result
            .and_then(|body| decode(&body))
            .map_err(Unreachable::from_string)
    }
}

type RpcResult<T> = Result<T, RPCError<Types>>;

impl RaftNetworkV2<Types> for Client {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<AppendEntriesResponse<Types>> {
        Ok(self.call(Call::Append(request)).await?)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<Types>> {
        Ok(self.call(Call::PreVote(request)).await?)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<Types>> {
        Ok(self.call(Call::Vote(request)).await?)
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<Types>> {
        Ok(self.call(Call::Transfer(request)).await?)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        Snapshot { meta, snapshot }: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let SnapshotData { epoch, chunks } = snapshot;
        let (count, bytes) = (chunks.len(), chunks.iter().map(Bytes::len).sum::<usize>());
        let write_time = Duration::from_secs_f64(bytes as f64 / MIN_DISK_RATE);
        let send = async {
            for (index, data) in chunks.into_iter().enumerate() {
                self.call::<()>(Call::SnapshotChunk { index, data }).await?;
            }
            let end = Call::SnapshotEnd {
                vote,
                meta,
                epoch,
                count,
            };
            self.call_with_extra_time(end, write_time).await
        };
        tokio::select! {
            response = send => Ok(response?),
            closed = cancel => Err(closed.into()),
        }
    }
}
