//! Linearizable reads of one key, which the harness has acquired in fairlock's case.
//!
//! The workloads know only pairs. These connections send a read in place of each acquire and each
//! release, so a pair is two reads.

use crate::connection::{LockConnection, LockReply, unexpected_reply};
use crate::etcd::Etcd;
use crate::exit::Failure;
use crate::stream::{BenchTarget, PipelinedStream};
use fairlock::__internal::protocol::{Key, Millis, Token, Wait};
use std::collections::HashMap;

const KEY: &str = "busy";
/// A placeholder. The workloads only pass the token back.
const TOKEN: Token = Token::new(1).expect("valid token");

/// A connection that repeats one read.
pub(crate) trait Reader {
    /// Buffers a read. `recv` returns `reply` once it has succeeded.
    fn send(&mut self, reply: LockReply);
    async fn recv(&mut self) -> Result<LockReply, Failure>;
}

pub(crate) struct Reads<R>(R);

impl<R: Reader> LockConnection for Reads<R> {
    fn acquire(&mut self, id: usize, _: &Key, _: Millis, _: Wait) {
        self.0.send(LockReply::Granted { id, token: TOKEN });
    }

    fn release(&mut self, id: usize, _: &Key, _: Token) {
        self.0.send(LockReply::Released { id });
    }

    fn ping(&mut self) {
        self.0.send(LockReply::Pong);
    }

    async fn recv(&mut self) -> Result<LockReply, Failure> {
        self.0.recv().await
    }
}

/// A request that changes nothing in fairlock.
#[derive(Clone, Copy)]
pub(crate) enum Query {
    Inspect,
    Leader,
    RefusedTry,
}

pub(crate) struct FairlockReader {
    stream: PipelinedStream,
    /// The request without its tag.
    request: String,
    /// The start of a successful reply.
    expected: String,
    next_tag: u64,
    /// The reads in flight, by tag.
    pending: HashMap<u64, LockReply>,
}

impl FairlockReader {
    pub(crate) async fn open(target: &BenchTarget, query: Query) -> Result<Reads<Self>, Failure> {
        let mut stream = PipelinedStream::connect(target).await?;

        // Like a client library, send an ID. The server then describes the holder in a refusal.
        let id = getrandom::u64().map_err(Failure::other)?;
        let hello = format!("H 1 id={id:032x}\n");
        stream.output.extend_from_slice(hello.as_bytes());
        if !stream.read_line().await?.starts_with(b"H 1 role=active") {
            return Err(unexpected_reply());
        }

        let (request, expected) = match query {
            Query::Inspect => (format!("I {KEY}"), format!("I {KEY} held ")),
            Query::Leader => (format!("O {KEY}"), format!("O {KEY} ")),
            Query::RefusedTry => (format!("A {KEY} 30 -"), format!("T {KEY} ")),
        };
        Ok(Reads(FairlockReader {
            stream,
            request,
            expected,
            next_tag: 0,
            pending: HashMap::new(),
        }))
    }
}

impl Reader for FairlockReader {
    fn send(&mut self, reply: LockReply) {
        self.next_tag += 1;
        let line = format!("{} #{}\n", self.request, self.next_tag);
        self.stream.output.extend_from_slice(line.as_bytes());
        self.pending.insert(self.next_tag, reply);
    }

    async fn recv(&mut self) -> Result<LockReply, Failure> {
        let line = self.stream.read_line().await?;
        let line = String::from_utf8_lossy(&line);

        let tag = line
            .strip_prefix(&self.expected)
            .and_then(|rest| rest.rsplit_once('#'))
            .and_then(|(_, tag)| tag.trim_end().parse().ok());
        tag.and_then(|tag| self.pending.remove(&tag))
            .ok_or_else(|| Failure::other(format!("unexpected reply {line:?}")))
    }
}

pub(crate) struct EtcdReader(Etcd);

impl EtcdReader {
    pub(crate) async fn open(target: &BenchTarget) -> Result<Reads<Self>, Failure> {
        let mut etcd = Etcd::open(target, false).await?;
        etcd.put(KEY.as_bytes()).await?;
        Ok(Reads(EtcdReader(etcd)))
    }
}

impl Reader for EtcdReader {
    fn send(&mut self, reply: LockReply) {
        self.0.get(KEY.as_bytes(), reply);
    }

    async fn recv(&mut self) -> Result<LockReply, Failure> {
        self.0.recv().await
    }
}
