//! Peer connections: timeouts, framing, and the requests that are worth sending.

use super::storage::entry;
use crate::network::{PeerConnection, skip_commit_notices};
use crate::types::{LogCommand, Types, Vote, decode, encode};
use futures_util::{StreamExt, stream};
use openraft::raft::AppendEntriesRequest;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, copy, duplex, split};
use tokio::time::{Instant, sleep};

const TIMEOUT: Duration = Duration::from_secs(2);
/// The bytes that the slow link carries per second.
const LINK_RATE: usize = 1000;

fn connection(stream: DuplexStream) -> PeerConnection {
    PeerConnection::new(Box::pin(stream))
}

/// Sends a request over a slow link that stalls after `limit` bytes. The server responds with the
/// length of the request.
async fn call_over_slow_link(bytes: usize, limit: u64) -> io::Result<Vec<u8>> {
    // The buffers hold the whole request. So, as with a real socket, the sender's write completes
    // long before the data arrives.
    let (client, near) = duplex(1 << 20);
    let (far, server) = duplex(1 << 20);
    let (near_in, mut near_out) = split(near);
    let (mut far_in, mut far_out) = split(far);

    // Responses pass at once, and requests at `LINK_RATE`.
    tokio::spawn(async move { copy(&mut far_in, &mut near_out).await });
    tokio::spawn(async move {
        let mut input = near_in.take(limit);
        let mut buffer = [0; LINK_RATE];
        while let Ok(len @ 1..) = input.read(&mut buffer).await {
            sleep(Duration::from_secs(1)).await;
            far_out.write_all(&buffer[..len]).await.unwrap();
        }
    });

    tokio::spawn(async move {
        let mut server = connection(server);
        let request = server.read().await?;
        server.write(&encode(&request.len())).await
    });

    connection(client).exchange(&vec![0; bytes], TIMEOUT).await
}

#[tokio::test(start_paused = true)]
async fn call_times_out_only_without_progress() {
    /// Takes a hundred times the timeout.
    const REQUEST_BYTES: usize = 100 * TIMEOUT.as_secs() as usize * LINK_RATE;
    const STALL_AFTER_SECS: u64 = 5;

    let response = call_over_slow_link(REQUEST_BYTES, u64::MAX).await.unwrap();
    assert_eq!(decode::<usize>(&response).unwrap(), REQUEST_BYTES);

    // The timeout runs from the moment at which the link stalls.
    let start = Instant::now();
    let limit = STALL_AFTER_SECS * LINK_RATE as u64;
    let error = call_over_slow_link(REQUEST_BYTES, limit).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    assert_eq!(
        start.elapsed().as_secs(),
        STALL_AFTER_SECS + TIMEOUT.as_secs()
    );
}

#[tokio::test(start_paused = true)]
async fn commit_notice_is_sent_only_if_no_entries_follow() {
    /// Much longer than the 1 ms for which a notice is held back.
    const PAUSE: Duration = Duration::from_millis(50);
    const AT_ONCE: Duration = Duration::ZERO;

    // The delay before each request, and its number of entries. A commit notice has none.
    let script = [
        (AT_ONCE, 1),
        (AT_ONCE, 0),
        (AT_ONCE, 2),
        (AT_ONCE, 0),
        (PAUSE, 3),
        (AT_ONCE, 0),
    ];
    let requests = stream::iter(script).then(|(delay, count)| async move {
        if !delay.is_zero() {
            sleep(delay).await;
        }
        AppendEntriesRequest::<Types> {
            vote: Vote::new_committed(1, 1),
            prev_log_id: None,
            leader_commit: None,
            entries: vec![entry(1, LogCommand::Begin); count],
        }
    });

    let sent = skip_commit_notices(Box::pin(requests)).map(|request| request.entries.len());
    // Only the first notice is dropped, because another request is ready to follow it.
    assert_eq!(sent.collect::<Vec<_>>().await, [1, 2, 0, 3, 0]);
}

#[tokio::test(start_paused = true)]
async fn damaged_frame_is_never_delivered() {
    let (sender, mut receiver) = duplex(100);
    connection(sender).write(b"payload").await.unwrap();
    let mut frame = Vec::new();
    receiver.read_to_end(&mut frame).await.unwrap();

    let deliver = async |frame: &[u8]| {
        let (mut sender, receiver) = duplex(100);
        sender.write_all(frame).await.unwrap();
        connection(receiver).read().await
    };

    assert_eq!(deliver(&frame).await.unwrap(), b"payload");

    for bit in 0..frame.len() * 8 {
        let mut frame = frame.clone();
        frame[bit / 8] ^= 1 << (bit % 8);
        assert!(deliver(&frame).await.is_err(), "bit {bit}");
    }
}
