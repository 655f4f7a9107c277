//! The stored samples of peer handshakes, and of the frames of priority mode.
//!
//! The values are arbitrary, but are part of the samples in `tests/golden`. Fields have different
//! values, so that a change of their order shows.

use super::*;
use crate::cluster::NodeReport;
use crate::cluster::auth::{HandshakeStep, InboundHandshake, OutboundHandshake};
use crate::cluster::handshake::{HandshakeVerdict, PeerHandshake, Responder, Standing};
use crate::golden::Samples;
use crate::secret::Secret;
use crate::version::{FORMATS, Formats};
use bytes::Bytes;
use frame::{Append, MAX_CONTROL_FRAME, SyncRequest, SyncStart};
use merge::{MergeCoverage, MergeMessage, MergePart};
use message::{ElectionMessage, HandoffStep, Heartbeat, NodeState, RelayedProbe};

fn position(index: u64) -> Position {
    Position {
        term: 7,
        node: 1,
        index,
    }
}

#[test]
#[rustfmt::skip]
fn frames_are_unchanged() {
    use HandoffStep::{Abort, Commit, Done, Offer, Ready};
    use NodeState::{Active, Candidate, Leaving, Standby, Starting, Suspended};

    let mut samples = Samples::default();
    let round = 9;
    let from = NodeId(2);
    let to = NodeId(3);
    let end = position(40);
    samples.add_enum("NodeState", [Starting, Standby, Candidate, Active, Suspended, Leaving]);
    samples.add_enum("HandoffStep", [Offer, Ready, Commit(end), Done, Abort]);

    let heartbeat = Heartbeat {
        incarnation: 11,
        state: Standby,
        term: 12,
        client_reported_term: 13,
        promotion_term: 14,
        active: Some((from, 15)),
        secondhand: false,
        replica: ReplicaStatus { position: end, base: position(30), synced: true },
        recovered: false,
        eligible: true,
        overloaded: false,
        journal_failed: false,
        may_lack_grants: false,
        report: NodeReport::default(),
    };
    let probe = RelayedProbe { origin: from, target: to, round };
    samples.add_enum("Message", [
        ElectionMessage::Heartbeat(heartbeat),
        ElectionMessage::Heartbeat(Heartbeat { secondhand: true, ..heartbeat }),
        ElectionMessage::Handoff { round, step: Ready },
        ElectionMessage::CatchUpRequest { round, position: end },
        ElectionMessage::Probe { round },
        ElectionMessage::IndirectProbe(probe),
        ElectionMessage::IndirectReply(probe),
        ElectionMessage::Reply { round },
    ]);

    samples.strip_added_fields(r"Message \x00", 2 + NodeReport::FIELDS);

    let request = SyncRequest { round, position: end, snapshot: true, has_grants: false, split_brain: true };
    let payload = Bytes::from("records");
    let coverage = MergeCoverage::Changes;
    samples.add_enum("MergeCoverage", [MergeCoverage::Partial, coverage, MergeCoverage::Table]);
    samples.add_enum("MergeMessage", [
        MergeMessage::Offer(request),
        MergeMessage::Request { round, history: vec![position(30), end] },
        MergeMessage::Part(MergePart { round, number: 4, records: payload.clone(), coverage }),
        MergeMessage::Ack { round, parts: 5 },
        MergeMessage::Abort { round },
        MergeMessage::Done { round },
    ]);

    let entry = LogEntry { position: position(41), payload: payload.clone() };
    let append = Append::new(Time(800), end, &(Time(200), entry));
    let frames = [
        Frame::Election(ElectionMessage::Probe { round }),
        Frame::SyncRequest(request),
        Frame::SyncStart(SyncStart { round, last: end, snapshot: true, in_history: false }),
        Frame::SnapshotChunk(payload),
        Frame::Append(append.clone()),
        Frame::CatchUp(append),
        Frame::Ack { round, position: end },
        Frame::Merge { from, to, message: MergeMessage::Done { round } },
    ];

    // On a connection, each frame also has a length prefix.
    let mut stream = Vec::new();
    frames.iter().for_each(|frame| frame.encode(&mut stream));
    samples.add_bytes("stream", &stream);

    let mut input = BytesMut::from(&stream[..]);
    for frame in &frames {
        assert_eq!(Frame::decode(&mut input, MAX_CONTROL_FRAME), Ok(Some(frame.clone())));
    }

    samples.add_enum("Frame", frames);
    samples.check("priority-messages.txt");
}

/// Runs both sides of a handshake, and returns all of its lines in order.
fn exchange(request: &PeerHandshake<'_>, verdict: HandshakeVerdict) -> Vec<u8> {
    // Both sides send a nonce, and the dialer answers with its proof of the secret.
    let secrets = [Secret::new("sesame")];
    let (mut dialer, greeting) =
        OutboundHandshake::start(secrets.first().cloned(), DIALER_NONCE, request);
    let (listener, challenge) =
        InboundHandshake::start(greeting.trim_ascii_end(), LISTENER_NONCE).unwrap();
    let Ok(HandshakeStep::Send(proof)) = dialer.receive(&challenge) else {
        panic!("no proof")
    };

    // Each side decodes what the other has sent.
    let verified = listener.verify(&secrets, proof.trim_ascii_end()).unwrap();
    assert_eq!(PeerHandshake::parse(verified.request), Some(*request));
    let answer = verified.answer(&verdict);
    let last_step = dialer.receive(&answer);
    assert_eq!(last_step, Ok(HandshakeStep::Done(verdict)));

    [greeting, challenge, proof, answer].concat()
}

#[test]
fn handshakes_are_unchanged() {
    let mut samples = Samples::default();
    let config = ClusterConfig::default();
    let incarnation = 17;
    let silent = true;
    let priority = config.handshake("127.0.0.1:7420,b:2", "b:2", incarnation, silent);
    let raft = PeerHandshake::raft("a:1", "b:2");

    // Every supported version has an acceptance and a rejection in each cluster mode.
    for highest in FORMATS.lowest..=FORMATS.highest {
        for (request, standing, outcome) in [
            (priority, Standing::Active, Ok(highest)),
            (raft, Standing::Member, Ok(highest)),
            (priority, Standing::Alone, Err("a reason".to_owned())),
            (raft, Standing::Excluded, Err("a reason".to_owned())),
        ] {
            let request = PeerHandshake {
                versions: Formats { lowest: 1, highest },
                server: "0.1.0",
                ..request
            };
            let responder = Responder {
                incarnation: 42,
                standing,
            };
            let lines = exchange(&request, HandshakeVerdict { responder, outcome });
            samples.add_bytes("handshake", &lines);
        }
    }

    samples.check("handshakes.txt");
}
