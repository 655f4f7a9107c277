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
/// A placeholder, because Redis issues no tokens.
const TOKEN: Token = Token::new(1).expect("valid token");

pub(crate) struct Redis {
    stream: PipelinedStream,
    /// The requests in flight, in the order in which Redis answers them.
    pending: VecDeque<Pending>,
}

struct Pending {
    /// The line with which Redis reports success.
    success: &'static [u8],
    /// The reply to return in that case.
    reply: LockReply,
}

impl Redis {
    pub(crate) async fn open(target: &BenchTarget) -> Result<Redis, Failure> {
        Ok(Redis {
            stream: PipelinedStream::connect(target).await?,
            pending: VecDeque::new(),
        })
    }

    fn send(&mut self, command: &[&[u8]], success: &'static [u8], reply: LockReply) {
        encode(&mut self.stream.output, command);
        self.pending.push_back(Pending { success, reply });
    }
}

impl LockConnection for Redis {
    fn acquire(&mut self, id: usize, key: &Key, lease: Millis, _: Wait) {
        let mut buffer = itoa::Buffer::new();
        let lease = buffer.format(lease.0).as_bytes();
        let command: [&[u8]; 6] = [b"SET", key.bytes(), OWNER, b"NX", b"PX", lease];
        self.send(&command, b"+OK", LockReply::Granted { id, token: TOKEN });
    }

    fn release(&mut self, id: usize, key: &Key, _: Token) {
        let command: [&[u8]; 4] = [b"DELEX", key.bytes(), b"IFEQ", OWNER];
        // The reply is the number of deleted keys.
        self.send(&command, b":1", LockReply::Released { id });
    }

    fn ping(&mut self) {
        self.send(&[b"PING"], b"+PONG", LockReply::Pong);
    }

    async fn recv(&mut self) -> Result<LockReply, Failure> {
        let line = self.stream.read_line().await?;
        let oldest = self.pending.pop_front();
        match oldest {
            Some(Pending { success, reply }) if line == success => Ok(reply),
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
