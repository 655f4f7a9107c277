//! A pipelined protocol connection.

use super::stream::{BenchTarget, PipelinedStream};
use crate::exit::{self, Failure};
use fairlock::__internal::protocol::{
    Hello, Key, Millis, NameRef, Reply, Request, Role, SecretRef, Tag, Token, Wait,
};
use std::time::Duration;

/// Covers the TCP, TLS and protocol handshakes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// A successful reply. `id` is the tag of the request.
pub(super) enum LockReply {
    Granted { id: usize, token: Token },
    Released { id: usize },
    Pong,
}

/// The requests that the workloads send. They are buffered until `recv` runs out of replies.
pub(super) trait LockConnection {
    fn acquire(&mut self, id: usize, key: &Key, lease: Millis, wait: Wait);
    fn release(&mut self, id: usize, key: &Key, token: Token);
    fn ping(&mut self);
    async fn recv(&mut self) -> Result<LockReply, Failure>;
}

/// A connection to a fairlock server.
pub(super) struct BenchConnection(pub(super) PipelinedStream);

impl BenchConnection {
    /// Connects, authenticates and checks that the node is active.
    pub(super) async fn open(target: &BenchTarget) -> Result<BenchConnection, Failure> {
        let connect = async {
            let mut connection = BenchConnection(PipelinedStream::connect(target).await?);
            connection.handshake(target).await?;
            Ok(connection)
        };
        tokio::time::timeout(CONNECT_TIMEOUT, connect)
            .await
            .map_err(|elapsed| target.connect_error(elapsed))?
    }

    async fn handshake(&mut self, target: &BenchTarget) -> Result<(), Failure> {
        let mut auth = Vec::new();
        if let Some(secret) = &target.secret {
            SecretRef::encode(secret, &mut auth);
        }
        self.send(Request::Hello(Hello {
            name: NameRef::parse(b"fairlock-bench").ok(),
            auth: SecretRef::parse(&auth).ok(),
            ..Hello::default()
        }));
        match Reply::parse(&self.0.read_line().await?) {
            Some(Reply::Hello(hello)) if hello.role == Role::Active => Ok(()),
            Some(Reply::Hello(hello)) => Err(not_active(hello.active.unwrap_or("unknown"))),
            other => Err(reply_error(other)),
        }
    }

    fn send(&mut self, request: Request<'_>) {
        request.encode(&mut self.0.output);
    }
}

impl LockConnection for BenchConnection {
    fn acquire(&mut self, id: usize, key: &Key, lease: Millis, wait: Wait) {
        self.send(Request::Acquire {
            key: key.as_ref(),
            lease,
            wait,
            min_hold: None,
            release_after_disconnect: None,
            mode: Default::default(),
            value: None,
            campaign: false,
            tag: Some(Tag::first(id as u64)),
        });
    }

    fn release(&mut self, id: usize, key: &Key, token: Token) {
        self.send(Request::Release {
            key: key.as_ref(),
            token,
            force: false,
            tag: Some(Tag::first(id as u64)),
        });
    }

    fn ping(&mut self) {
        self.send(Request::Ping { tag: None });
    }

    async fn recv(&mut self) -> Result<LockReply, Failure> {
        match Reply::parse(&self.0.read_line().await?) {
            Some(Reply::Granted {
                token,
                tag: Some(tag),
                ..
            }) => Ok(LockReply::Granted {
                id: tag.number as usize,
                token,
            }),
            Some(Reply::Released {
                ok: true,
                tag: Some(tag),
                ..
            }) => Ok(LockReply::Released {
                id: tag.number as usize,
            }),
            Some(Reply::Pong { .. }) => Ok(LockReply::Pong),
            other => Err(reply_error(other)),
        }
    }
}

fn reply_error(reply: Option<Reply<'_>>) -> Failure {
    match reply {
        Some(Reply::Released { .. } | Reply::GrantEnded { .. }) => {
            Failure::new(exit::LOST, "lost a lock during the benchmark")
        }
        Some(Reply::Error { code, text, .. }) => {
            Failure::refused(code, format_args!("request refused ({code}): {text}"))
        }
        Some(Reply::Redirect { address, .. } | Reply::ActiveChanged { address }) => {
            not_active(address)
        }
        _ => unexpected_reply(),
    }
}

fn not_active(active: &str) -> Failure {
    Failure::new(
        exit::UNREACHABLE,
        format_args!("server is not active (active node: {active})"),
    )
}

pub(super) fn unexpected_reply() -> Failure {
    Failure::other("protocol error: unexpected reply")
}
