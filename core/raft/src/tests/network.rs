//! The framing and the format of peer messages.

use super::storage::{entry, log_id};
use crate::health::{Probe, ProbeReport};
use crate::network::{PeerConnection, PeerMessage, skip_commit_notices};
use crate::types::{Entry, LogCommand, RaftMember, Types, Vote, decode, encode};
use crate::wire;
use futures_util::{StreamExt, stream};
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use openraft::{EntryPayload, Membership};
use std::collections::BTreeMap;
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
    let response = call_over_slow_link(200_000, u64::MAX).await.unwrap();
    assert_eq!(decode::<usize>(&response).unwrap(), 200_000);

    // The link stalls after 5 s.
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

#[test]
fn delayed_transfer_does_not_override_the_lease_of_a_later_leader() {
    let leader = Vote::new_committed(1, 1);
    let later_leader = Vote::new_committed(2, 2);
    let mut request = VoteRequest::new(Vote::new(2, 3), None);
    request.leadership_transfer_from = Some(leader);

    let received = |vote| wire::VoteRequest::from(request.clone()).into_request(vote);
    assert_eq!(received(leader), request);
    assert_eq!(received(later_leader).leadership_transfer_from, None);
}

/// A change to these bytes needs a new version of the peer handshake and of the files.
#[test]
fn entries_have_a_fixed_encoding() {
    let member = RaftMember {
        address: "a".into(),
        advertise: "b".into(),
        rank: 9,
    };
    let membership = Membership::new(vec![[7].into()], BTreeMap::from([(7, member)])).unwrap();
    let request = AppendEntriesRequest::<Types> {
        vote: Vote::new_committed(2, 3),
        prev_log_id: Some(log_id(4)),
        leader_commit: None,
        entries: vec![
            entry(5, LogCommand::Begin),
            Entry {
                log_id: log_id(6),
                payload: EntryPayload::Membership(membership),
            },
        ],
    };

    let bytes = encode(&wire::AppendRequest::from(request.clone()));
    let expected: [&[u8]; 3] = [
        // The vote, the previous log ID, no committed ID, and the number of entries.
        &[2, 3, 1, 1, 1, 1, 4, 0, 2],
        // Each entry has its log ID and its payload: first `Begin`, and then the membership.
        &[1, 1, 5, 1, 0],
        &[1, 1, 6, 2, 1, 1, 7, 1, 7, 1, b'a', 1, b'b', 9],
    ];
    assert_eq!(bytes, expected.concat());

    let decoded = AppendEntriesRequest::from(decode::<wire::AppendRequest>(&bytes).unwrap());
    assert_eq!(format!("{decoded:?}"), format!("{request:?}"));
}

#[test]
fn probe_and_its_response_may_gain_last_fields() {
    // A tuple is encoded like a report that has more fields.
    type LaterReport = (ProbeReport, bool, u64);
    #[derive(serde::Serialize, serde::Deserialize)]
    enum LaterMessage {
        Identify,
        Call,
        Probe(Vec<u8>, LaterReport),
    }

    let report = ProbeReport {
        id: 21,
        advertise: "public:21".to_owned(),
        connected: true,
        ineligible: false,
        slow: true,
        excludes_receiver: None,
        applied: true,
        cluster: None,
    };
    let padding = vec![7; 3];
    let response = encode(&report);
    let request = encode(&PeerMessage::Probe(Probe {
        padding: padding.clone(),
        report: report.clone(),
    }));

    // This release ignores the fields that it does not know.
    let later: LaterReport = (report.clone(), true, 300);
    let decoded: ProbeReport = decode(&encode(&later)).unwrap();
    assert_eq!(encode(&decoded), response);
    let later = LaterMessage::Probe(padding.clone(), later);
    let decoded: PeerMessage = decode(&encode(&later)).unwrap();
    assert_eq!(encode(&decoded), request);

    // The later release appends a zero byte for each field that it has added.
    let padded = |message: &[u8]| [message, &[0; 2]].concat();
    let as_before: LaterReport = (report, false, 0);
    let decoded: LaterReport = decode(&padded(&response)).unwrap();
    assert_eq!(encode(&decoded), encode(&as_before));
    let decoded: LaterMessage = decode(&padded(&request)).unwrap();
    let expected = LaterMessage::Probe(padding, as_before);
    assert_eq!(encode(&decoded), encode(&expected));
}
