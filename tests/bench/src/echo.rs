//! An echo server, which shows the limit that the kernel and the load generator impose.

use crate::connection::{BenchConnection, LockConnection, LockReply, unexpected_reply};
use crate::exit::Failure;
use crate::stream::{BenchTarget, PipelinedStream};
use fairlock::__internal::protocol::{Key, Millis, Token, Wait};
use std::collections::VecDeque;
use std::io;
use tokio::net::TcpListener;

/// As long as a real token.
const TOKEN: Token = Token::new(123_695_058_124_800_001).expect("valid token");

pub(crate) async fn serve(address: &str) -> io::Result<()> {
    let listener = TcpListener::bind(address).await?;
    loop {
        let (mut socket, _) = listener.accept().await?;
        socket.set_nodelay(true)?;
        tokio::spawn(async move {
            let (mut reader, mut writer) = socket.split();
            tokio::io::copy(&mut reader, &mut writer).await
        });
    }
}

/// Sends fairlock's requests, and takes the echo of each for its success.
pub(crate) struct Echo {
    connection: BenchConnection,
    pending: VecDeque<LockReply>,
}

impl Echo {
    pub(crate) async fn open(target: &BenchTarget) -> Result<Echo, Failure> {
        Ok(Echo {
            connection: BenchConnection::new(PipelinedStream::connect(target).await?),
            pending: VecDeque::new(),
        })
    }
}

impl LockConnection for Echo {
    fn acquire(&mut self, id: usize, key: &Key, lease: Millis, wait: Wait) {
        self.connection.acquire(id, key, lease, wait);
        self.pending
            .push_back(LockReply::Granted { id, token: TOKEN });
    }

    fn release(&mut self, id: usize, key: &Key, token: Token) {
        self.connection.release(id, key, token);
        self.pending.push_back(LockReply::Released { id });
    }

    fn ping(&mut self) {
        self.connection.ping();
        self.pending.push_back(LockReply::Pong);
    }

    async fn recv(&mut self) -> Result<LockReply, Failure> {
        self.connection.stream.read_line().await?;
        self.pending.pop_front().ok_or_else(unexpected_reply)
    }
}
