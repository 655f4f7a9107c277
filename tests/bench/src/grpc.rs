//! Concurrent unary gRPC calls on one cleartext HTTP/2 connection (RFC 9113).
//!
//! The generator shares its cores with etcd, so every cycle that it saves goes to etcd. A complete
//! gRPC stack would cost several times as much as the generator does for the other protocols. This
//! client assumes small messages, which fit in one frame and never exhaust the server's window.

use crate::connection::unexpected_reply;
use crate::exit::Failure;
use crate::stream::{BenchTarget, PipelinedStream};
use bytes::{Buf, BufMut, BytesMut};
use std::collections::HashMap;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
/// A frame header starts with the length of the payload.
const FRAME_LENGTH_BYTES: usize = 3;
/// The stream ID of the frames that apply to the whole connection.
const CONNECTION: u32 = 0;
/// A gRPC message starts with a compression flag and its length.
const MESSAGE_HEADER_BYTES: usize = 5;
/// More than any run receives, so the window needs no further updates.
const RECEIVE_WINDOW: u32 = 1 << 30;
/// The index of the newest entry in HPACK's dynamic table (RFC 7541).
const NEWEST_HEADER: u8 = 62;
/// Marks an HPACK field that refers to a table entry.
const INDEXED: u8 = 0x80;
/// Starts an HPACK field whose name and value follow, and are added to the dynamic table.
const LITERAL_WITH_INDEXING: u8 = 0x40;

// Frame types.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;

// Frame flags. The meaning of a bit depends on the frame type.
const NO_FLAGS: u8 = 0;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

struct Frame {
    kind: u8,
    flags: u8,
    stream_id: u32,
    payload: BytesMut,
}

impl Frame {
    fn is_ack(&self) -> bool {
        self.flags & ACK != 0
    }

    /// Whether this frame is the trailers or a reset, either of which ends a call.
    fn ends_call(&self) -> bool {
        let is_trailers = self.kind == HEADERS && self.flags & END_STREAM != 0;
        is_trailers || self.kind == RST_STREAM
    }
}

#[derive(Clone, Copy, PartialEq)]
struct Header {
    name: &'static str,
    value: &'static str,
}

/// A connection. Each call carries a `T`, which is returned with its response.
pub(crate) struct Channel<T> {
    stream: PipelinedStream,
    next_stream_id: u32,
    /// The calls that have no response yet, by stream ID.
    calls: HashMap<u32, T>,
    /// The server's dynamic table, newest first.
    headers: Vec<Header>,
}

impl<T> Channel<T> {
    pub(crate) async fn open(target: &BenchTarget) -> Result<Self, Failure> {
        let mut channel = Channel {
            stream: PipelinedStream::connect(target).await?,
            next_stream_id: 1,
            calls: HashMap::new(),
            headers: Vec::new(),
        };

        channel.stream.output.put_slice(PREFACE);
        channel.send_frame(SETTINGS, NO_FLAGS, CONNECTION, &[]);
        let increment = RECEIVE_WINDOW.to_be_bytes();
        channel.send_frame(WINDOW_UPDATE, NO_FLAGS, CONNECTION, &increment);
        Ok(channel)
    }

    /// Buffers a request, which [`Self::recv`] sends.
    pub(crate) fn call(&mut self, call: T, path: &'static str, message: &[u8]) {
        let id = self.next_stream_id;
        self.next_stream_id += 2; // A client's streams have odd numbers.
        self.calls.insert(id, call);

        let mut payload = Vec::new();
        for (name, value) in [
            (":method", "POST"),
            (":scheme", "http"),
            (":path", path),
            (":authority", "localhost"),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
        ] {
            self.encode_header(Header { name, value }, &mut payload);
        }
        self.send_frame(HEADERS, END_HEADERS, id, &payload);

        payload.clear();
        payload.put_u8(0); // Not compressed.
        payload.put_u32(message.len() as u32);
        payload.put_slice(message);
        self.send_frame(DATA, END_STREAM, id, &payload);
    }

    /// Returns the next completed call and its response.
    pub(crate) async fn recv(&mut self) -> Result<(T, BytesMut), Failure> {
        loop {
            let mut frame = self.read_frame().await?;

            // A failed call ends without a message, so the trailers need no decoding.
            if frame.ends_call() && self.calls.contains_key(&frame.stream_id) {
                return Err(Failure::other("a gRPC call failed"));
            }

            match frame.kind {
                DATA if frame.payload.len() >= MESSAGE_HEADER_BYTES => {
                    let call = self.calls.remove(&frame.stream_id);
                    let call = call.ok_or_else(unexpected_reply)?;
                    frame.payload.advance(MESSAGE_HEADER_BYTES);
                    return Ok((call, frame.payload));
                }
                SETTINGS if !frame.is_ack() => self.send_frame(SETTINGS, ACK, CONNECTION, &[]),
                PING if !frame.is_ack() => self.send_frame(PING, ACK, CONNECTION, &frame.payload),
                GOAWAY => return Err(Failure::other("the gRPC server closed the connection")),
                _ => {}
            }
        }
    }

    /// Sends each header in full only once, as real clients do, because that is cheaper to decode.
    fn encode_header(&mut self, header: Header, block: &mut Vec<u8>) {
        if let Some(age) = self.headers.iter().position(|known| *known == header) {
            block.put_u8(INDEXED | (NEWEST_HEADER + age as u8));
            return;
        }

        self.headers.insert(0, header);
        block.put_u8(LITERAL_WITH_INDEXING);
        for text in [header.name, header.value] {
            // HPACK encodes a length below 127 in one byte, and no text here is longer.
            block.put_u8(text.len() as u8);
            block.put_slice(text.as_bytes());
        }
    }

    fn send_frame(&mut self, kind: u8, flags: u8, id: u32, payload: &[u8]) {
        let output = &mut self.stream.output;
        output.put_uint(payload.len() as u64, FRAME_LENGTH_BYTES);
        output.put_slice(&[kind, flags]);
        output.put_u32(id);
        output.put_slice(payload);
    }

    async fn read_frame(&mut self) -> Result<Frame, Failure> {
        loop {
            let input = &mut self.stream.input;
            if let Some(mut header) = input.get(..FRAME_HEADER_BYTES) {
                let length = header.get_uint(FRAME_LENGTH_BYTES) as usize;
                let kind = header.get_u8();
                let flags = header.get_u8();
                let stream_id = header.get_u32();

                if input.len() >= FRAME_HEADER_BYTES + length {
                    input.advance(FRAME_HEADER_BYTES);
                    let payload = input.split_to(length);
                    return Ok(Frame {
                        kind,
                        flags,
                        stream_id,
                        payload,
                    });
                }
            }
            self.stream.fill_input().await?;
        }
    }
}
