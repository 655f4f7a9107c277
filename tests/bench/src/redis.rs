//! The lock of Redis's documentation: `SET NX PX`, and a release that deletes only its own value.
//!
//! Redis has no queue, so a contended acquire is an error here.
//!
//! With a replica, a grant counts only once `WAIT` has confirmed it. One `WAIT` ends each write of
//! the connection, and covers all of its acquires.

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
/// `WAIT 1 0`, which blocks until one replica has the connection's earlier writes.
const WAIT: &[u8] = b"*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n";

pub(crate) struct Redis {
    stream: PipelinedStream,
    /// The requests in flight, in the order in which Redis answers them.
    pending: VecDeque<Pending>,
    waits_for_replica: bool,
    /// The grants that the next `WAIT` confirms.
    unconfirmed: VecDeque<LockReply>,
    confirmed: VecDeque<LockReply>,
}

struct Pending {
    /// The line with which Redis reports success.
    success: &'static [u8],
    /// The reply to return in that case, or `None` for a `WAIT`.
    reply: Option<LockReply>,
}

impl Redis {
    pub(crate) async fn open(
        target: &BenchTarget,
        waits_for_replica: bool,
    ) -> Result<Redis, Failure> {
        Ok(Redis {
            stream: PipelinedStream::connect(target).await?,
            pending: VecDeque::new(),
            waits_for_replica,
            unconfirmed: VecDeque::new(),
            confirmed: VecDeque::new(),
        })
    }

    fn send(&mut self, command: &[&[u8]], success: &'static [u8], reply: LockReply) {
        // An unsent `WAIT` moves behind the new command.
        let output = &mut self.stream.output;
        let moves_wait = output.ends_with(WAIT);
        if moves_wait {
            output.truncate(output.len() - WAIT.len());
            self.pending.pop_back();
        }

        let needs_wait = self.waits_for_replica && matches!(reply, LockReply::Granted { .. });
        encode(output, command);
        self.pending.push_back(Pending {
            success,
            reply: Some(reply),
        });

        if moves_wait || needs_wait {
            output.extend_from_slice(WAIT);
            self.pending.push_back(Pending {
                success: b":1",
                reply: None,
            });
        }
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
        loop {
            if let Some(grant) = self.confirmed.pop_front() {
                return Ok(grant);
            }

            let line = self.stream.read_line().await?;
            let oldest = self.pending.pop_front();
            let Some(Pending { reply, .. }) = oldest.filter(|oldest| line == oldest.success) else {
                let message = format!("unexpected reply from Redis: {line:?}");
                return Err(Failure::other(message));
            };

            match reply {
                Some(grant @ LockReply::Granted { .. }) if self.waits_for_replica => {
                    self.unconfirmed.push_back(grant);
                }
                Some(reply) => return Ok(reply),
                None => self.confirmed.append(&mut self.unconfirmed),
            }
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
