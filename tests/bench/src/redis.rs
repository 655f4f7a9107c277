//! The lock of Redis's documentation: `SET NX PX`, and a release that deletes only its own value.
//!
//! Redis has no queue, so a contended acquire is an error here.

use crate::connection::{LockConnection, LockReply};
use crate::exit::Failure;
use crate::stream::{BenchTarget, PipelinedStream};
use bytes::BytesMut;
use fairlock::__internal::protocol::{Key, Millis, Token, Wait};
use std::collections::VecDeque;

/// As long as the random value that redis-py stores.
const OWNER: &[u8] = b"5f0c6e1d9a7b4c3e8d2f1a0b9c8d7e6f";
/// Redis issues no tokens.
const TOKEN: Token = Token::new(1).expect("valid token");

pub(crate) struct Redis {
    stream: PipelinedStream,
    /// For each request in flight, the reply that means success, and its meaning.
    pending: VecDeque<(&'static [u8], LockReply)>,
}

impl Redis {
    pub(crate) async fn open(target: &BenchTarget) -> Result<Redis, Failure> {
        Ok(Redis {
            stream: PipelinedStream::connect(target).await?,
            pending: VecDeque::new(),
        })
    }
}

impl LockConnection for Redis {
    fn acquire(&mut self, id: usize, key: &Key, lease: Millis, _: Wait) {
        let mut buffer = itoa::Buffer::new();
        let lease = buffer.format(lease.0).as_bytes();
        let command: [&[u8]; 6] = [b"SET", key.bytes(), OWNER, b"NX", b"PX", lease];
        encode(&mut self.stream.output, &command);
        self.pending
            .push_back((b"+OK", LockReply::Granted { id, token: TOKEN }));
    }

    fn release(&mut self, id: usize, key: &Key, _: Token) {
        let command: [&[u8]; 4] = [b"DELEX", key.bytes(), b"IFEQ", OWNER];
        encode(&mut self.stream.output, &command);
        self.pending.push_back((b":1", LockReply::Released { id }));
    }

    fn ping(&mut self) {
        encode(&mut self.stream.output, &[b"PING"]);
        self.pending.push_back((b"+PONG", LockReply::Pong));
    }

    async fn recv(&mut self) -> Result<LockReply, Failure> {
        let line = self.stream.read_line().await?;
        match self.pending.pop_front() {
            Some((success, reply)) if line == success => Ok(reply),
            _ => Err(Failure::other(format!(
                "unexpected reply from Redis: {line:?}"
            ))),
        }
    }
}

/// Appends a command as a RESP array of bulk strings.
fn encode(output: &mut BytesMut, arguments: &[&[u8]]) {
    let header = |output: &mut BytesMut, kind: u8, length: usize| {
        output.extend_from_slice(&[kind]);
        output.extend_from_slice(itoa::Buffer::new().format(length).as_bytes());
        output.extend_from_slice(b"\r\n");
    };
    header(output, b'*', arguments.len());
    for argument in arguments {
        header(output, b'$', argument.len());
        output.extend_from_slice(argument);
        output.extend_from_slice(b"\r\n");
    }
}
