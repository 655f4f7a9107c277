//! The conversion of peer messages to and from their wire format.

use super::storage::{entry, log_id};
use crate::health::{ADDED_REPORT_FIELDS, Probe, ProbeReport};
use crate::network::PeerMessage;
use crate::types::{Entry, LogCommand, RaftMember, Types, Vote, decode, decode_extensible, encode};
use crate::wire;
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use openraft::{EntryPayload, Membership};
use std::collections::BTreeMap;

/// A successor's vote request overrides the lease of the leader that has named it. If the request
/// arrives after another leader was elected, it must count as an ordinary one.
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

fn report() -> ProbeReport {
    ProbeReport {
        id: 21,
        advertise: "public:21".to_owned(),
        connected: true,
        ineligible: false,
        impaired: true,
        excludes_receiver: None,
        applied: true,
        cluster: None,
        cannot_dial_receiver: false,
        port_fault: None,
        application: Default::default(),
    }
}

#[test]
fn probe_and_its_response_may_lack_the_added_fields() {
    let earlier = |message: &[u8]| message[..message.len() - ADDED_REPORT_FIELDS].to_vec();

    let response = encode(&report());
    let decoded: ProbeReport = decode_extensible(earlier(&response)).unwrap();
    assert_eq!(encode(&decoded), response);

    let request = encode(&PeerMessage::Probe(Probe {
        padding: vec![7; 3],
        report: report(),
    }));
    let decoded: PeerMessage = decode_extensible(earlier(&request)).unwrap();
    assert_eq!(encode(&decoded), request);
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

    let report = report();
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

    // The later release can decode this release's messages, if it first appends a zero byte for
    // each field that it has added.
    let padded = |message: &[u8]| [message, &[0; 2]].concat();
    let as_before: LaterReport = (report, false, 0);
    let decoded: LaterReport = decode(&padded(&response)).unwrap();
    assert_eq!(encode(&decoded), encode(&as_before));

    let decoded: LaterMessage = decode(&padded(&request)).unwrap();
    let expected = LaterMessage::Probe(padding, as_before);
    assert_eq!(encode(&decoded), encode(&expected));
}
