//! A buffered socket for pipelined requests.

use super::connection::unexpected_reply;
use crate::exit::{self, Failure};
use bytes::BytesMut;
use fairlock::__internal::net::{Address, Dialer, Transport};
use fairlock::__internal::protocol::take_line;
use std::fmt::Display;
use std::io;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};

const READ_SIZE: usize = 8192;

/// The server under test and its credentials.
pub(super) struct BenchTarget {
    pub(super) address: Address,
    pub(super) secret: Option<Vec<u8>>,
    pub(super) dialer: Dialer,
}

impl BenchTarget {
    pub(super) fn connect_error(&self, error: impl Display) -> Failure {
        let message = format!("cannot connect to {}: {error}", self.address);
        Failure::new(exit::UNREACHABLE, message)
    }
}

/// A connection that sends `output` while it waits for `input`.
pub(super) struct PipelinedStream {
    reader: ReadHalf<Box<dyn Transport>>,
    writer: WriteHalf<Box<dyn Transport>>,
    pub(super) input: BytesMut,
    pub(super) output: BytesMut,
}

impl PipelinedStream {
    pub(super) async fn connect(target: &BenchTarget) -> Result<PipelinedStream, Failure> {
        let rotation = 0;
        let socket = target.dialer.dial(&target.address, rotation).await;
        let socket = socket.map_err(|error| target.connect_error(error))?;

        let (reader, writer) = tokio::io::split(socket);
        Ok(PipelinedStream {
            reader,
            writer,
            input: BytesMut::new(),
            output: BytesMut::new(),
        })
    }

    pub(super) async fn read_line(&mut self) -> Result<BytesMut, Failure> {
        loop {
            if let Some(line) = take_line(&mut self.input).map_err(|_| unexpected_reply())? {
                return Ok(line);
            }
            self.fill_input().await?;
        }
    }

    /// Reads more input, and writes buffered requests while it waits. Writing everything before
    /// reading could deadlock, because the server stops reading from a client whose replies pile
    /// up.
    ///
    /// This method is cancel safe: `output` keeps the unwritten bytes, and no input is lost.
    pub(super) async fn fill_input(&mut self) -> Result<(), Failure> {
        self.input.reserve(READ_SIZE);

        let write = async {
            self.writer.write_all_buf(&mut self.output).await?;
            self.writer.flush().await
        };
        // A successful write only disables its branch, and the read continues. If the read finishes
        // first, the next call resumes the write.
        let error = tokio::select! {
            biased;
            Err(error) = write => error,
            read = self.reader.read_buf(&mut self.input) => match read {
                Ok(0) => io::ErrorKind::UnexpectedEof.into(),
                Ok(_) => return Ok(()),
                Err(error) => error,
            },
        };

        let message = format!("connection lost: {error}");
        Err(Failure::new(exit::UNREACHABLE, message))
    }
}
