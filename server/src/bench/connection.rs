//! A pipelined protocol connection.

use crate::exit::{self, Failure};
use bytes::BytesMut;
use fairlock::__internal::net::{Address, Dialer, Transport};
use fairlock::__internal::protocol::{
    Hello, Key, Millis, NameRef, Reply, Request, Role, SecretRef, Tag, Token, Wait, take_line,
};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};

/// Covers the TCP, TLS and protocol handshakes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const READ_SIZE: usize = 4096;

/// The server under test and its credentials.
pub(super) struct Target {
    pub(super) address: Address,
    pub(super) secret: Option<Vec<u8>>,
    pub(super) dialer: Dialer,
}

/// A successful reply. `id` is the tag of the request.
pub(super) enum Response {
    Granted { id: usize, token: Token },
    Released { id: usize },
    Pong,
}

/// Requests are buffered, and written when [`recv`](Self::recv) runs out of replies.
pub(super) struct Connection {
    reader: ReadHalf<Box<dyn Transport>>,
    writer: WriteHalf<Box<dyn Transport>>,
    input: BytesMut,
    output: BytesMut,
}

impl Connection {
    /// Connects, authenticates and checks that the node is active.
    pub(super) async fn open(target: &Target) -> Result<Connection, Failure> {
        let connect_error = |error: io::Error| {
            let message = format!("cannot connect to {}: {error}", target.address);
            Failure::new(exit::UNREACHABLE, message)
        };
        let connect = async {
            let stream = target.dialer.dial(&target.address, 0).await;
            let stream = stream.map_err(|error| connect_error(io::Error::other(error)))?;
            let (reader, writer) = tokio::io::split(stream);
            let mut connection = Connection {
                reader,
                writer,
                input: BytesMut::new(),
                output: BytesMut::new(),
            };
            connection.handshake(target).await?;
            Ok(connection)
        };
        tokio::time::timeout(CONNECT_TIMEOUT, connect)
            .await
            .map_err(|elapsed| connect_error(elapsed.into()))?
    }

    async fn handshake(&mut self, target: &Target) -> Result<(), Failure> {
        let mut auth = Vec::new();
        if let Some(secret) = &target.secret {
            SecretRef::encode(secret, &mut auth);
        }
        self.send(Request::Hello(Hello {
            name: NameRef::parse(b"fairlock-bench").ok(),
            auth: SecretRef::parse(&auth).ok(),
            ..Hello::default()
        }));
        match Reply::parse(&self.read_line().await?) {
            Some(Reply::Hello(hello)) if hello.role == Role::Active => Ok(()),
            Some(Reply::Hello(hello)) => Err(not_active(hello.active.unwrap_or("unknown"))),
            other => Err(reply_error(other)),
        }
    }

    pub(super) fn acquire(&mut self, id: usize, key: &Key, lease: Millis, wait: Wait) {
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

    pub(super) fn release(&mut self, id: usize, key: &Key, token: Token) {
        self.send(Request::Release {
            key: key.as_ref(),
            token,
            force: false,
            tag: Some(Tag::first(id as u64)),
        });
    }

    pub(super) fn ping(&mut self) {
        self.send(Request::Ping { tag: None });
    }

    fn send(&mut self, request: Request<'_>) {
        request.encode(&mut self.output);
    }

    pub(super) async fn recv(&mut self) -> Result<Response, Failure> {
        match Reply::parse(&self.read_line().await?) {
            Some(Reply::Granted {
                token,
                tag: Some(tag),
                ..
            }) => Ok(Response::Granted {
                id: tag.number as usize,
                token,
            }),
            Some(Reply::Released {
                ok: true,
                tag: Some(tag),
                ..
            }) => Ok(Response::Released {
                id: tag.number as usize,
            }),
            Some(Reply::Pong { .. }) => Ok(Response::Pong),
            other => Err(reply_error(other)),
        }
    }

    async fn read_line(&mut self) -> Result<BytesMut, Failure> {
        loop {
            if let Some(line) = take_line(&mut self.input).map_err(|_| unexpected_reply())? {
                return Ok(line);
            }
            self.fill_input().await.map_err(|error| {
                Failure::new(exit::UNREACHABLE, format_args!("connection lost: {error}"))
            })?;
        }
    }

    /// Writes buffered requests until more input arrives. Writing everything before reading could
    /// deadlock, because the server stops reading from a client whose replies pile up.
    async fn fill_input(&mut self) -> io::Result<()> {
        self.input.reserve(READ_SIZE);
        let write = async {
            self.writer.write_all_buf(&mut self.output).await?;
            self.writer.flush().await
        };
        tokio::select! {
            biased;
            Err(error) = write => Err(error),
            read = self.reader.read_buf(&mut self.input) => match read? {
                0 => Err(io::ErrorKind::UnexpectedEof.into()),
                _ => Ok(()),
            },
        }
    }
}

fn reply_error(reply: Option<Reply<'_>>) -> Failure {
    match reply {
        Some(Reply::Released { .. } | Reply::GrantEnded { .. }) => {
            Failure::new(exit::LOST, "lost a lock during the benchmark")
        }
        Some(Reply::Error { code, text, .. }) => Failure::new(
            exit::REFUSED,
            format_args!("request refused ({code}): {text}"),
        ),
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
    Failure::new(exit::FAILED, "protocol error: unexpected reply")
}
