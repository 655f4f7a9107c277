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

fn connection(stream: DuplexStream) -> PeerConnection {
    PeerConnection::new(Box::pin(stream))
}

/// Sends a request over a link that carries 1 kB/s, and that stalls after `limit` bytes.
async fn call_over_slow_link(bytes: usize, limit: u64) -> io::Result<Vec<u8>> {
    // As with a real socket, the sender's write completes long before the data arrives.
    let (client, near) = duplex(1 << 20);
    let (far, server) = duplex(1 << 20);
    let (near_in, mut near_out) = split(near);
    let (mut far_in, mut far_out) = split(far);

    tokio::spawn(async move { copy(&mut far_in, &mut near_out).await });
    tokio::spawn(async move {
        let mut input = near_in.take(limit);
        let mut buffer = [0; 1000];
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
    // This takes a hundred times the timeout.
    let response = call_over_slow_link(200_000, u64::MAX).await.unwrap();
    assert_eq!(decode::<usize>(&response).unwrap(), 200_000);

    // The link stalls after 5,000 bytes, which take 5 s.
    let start = Instant::now();
    let error = call_over_slow_link(200_000, 5000).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    assert_eq!(start.elapsed().as_secs(), 5 + TIMEOUT.as_secs());
}

#[tokio::test(start_paused = true)]
async fn commit_notice_is_sent_only_if_no_entries_follow() {
    // The delay in milliseconds before each request, and its number of entries.
    let script = [(0, 1), (0, 0), (0, 2), (0, 0), (50, 3), (0, 0)];
    let requests = stream::iter(script).then(|(delay, count)| async move {
        if delay > 0 {
            sleep(Duration::from_millis(delay)).await;
        }
        AppendEntriesRequest::<Types> {
            vote: Vote::new_committed(1, 1),
            prev_log_id: None,
            leader_commit: None,
            entries: vec![entry(1, LogCommand::Begin); count],
        }
    });

    let sent = skip_commit_notices(Box::pin(requests)).map(|request| request.entries.len());
    // A request without entries is dropped if another is ready to follow it.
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
