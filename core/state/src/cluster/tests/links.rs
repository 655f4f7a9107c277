use super::*;
use frame::FrameError;
use handshake::{Responder, Standing};

const NOW: Time = Time(0);
const PEER: Responder = Responder {
    incarnation: 2,
    standing: Standing::Member,
};
const FRAME: Frame = Frame::MergeRequest {
    round: 1,
    offset: 2,
};

fn config(own: &str) -> ClusterConfig {
    ClusterConfig {
        membership: Membership::new(["a:1", "b:2"], own).unwrap(),
        ..ClusterConfig::default()
    }
}

fn new_link() -> Link {
    Link::new(&config("a:1"), NodeId(1), 1)
}

fn dial(link: &mut Link) -> LinkId {
    link.dial(NOW);
    let Some(Output::Dial { link: id, .. }) = link.poll_output() else {
        panic!("no dial")
    };
    link.connected(NOW, id);
    assert!(matches!(link.poll_output(), Some(Output::Send { .. })));
    id
}

fn incoming(link: &mut Link) -> Vec<Incoming> {
    std::iter::from_fn(|| link.poll_incoming(NOW, MAX_CONTROL_FRAME)).collect()
}

fn encode(frame: &Frame) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame.encode(&mut bytes);
    bytes
}

#[test]
fn classifies_failed_handshakes() {
    for (reply, event) in [
        ("E ? - auth no\n", Some(LinkEvent::Rejected)),
        ("J", Some(LinkEvent::HandshakeAborted)),
        ("SSH-2.0\n", None),
    ] {
        let mut link = new_link();
        let id = dial(&mut link);
        link.received(NOW, id, reply.as_bytes());
        link.closed(NOW, id);
        assert_eq!(incoming(&mut link), event.map(Incoming::Event).as_slice());
    }
}

#[test]
fn redial_replaces_connection_only_on_success() {
    let mut link = new_link();
    let first = dial(&mut link);
    link.received(NOW, first, &PEER.encode_ack());
    let silent = dial(&mut link);
    link.handle_timeout(link.poll_timeout().unwrap());
    assert_eq!(link.poll_output(), Some(Output::Close(silent)));
    let second = dial(&mut link);
    link.received(NOW, second, &PEER.encode_ack());
    assert_eq!(link.poll_output(), Some(Output::Close(first)));
    link.closed(NOW, first);
    assert_eq!(
        incoming(&mut link),
        [LinkEvent::Connected; 2].map(Incoming::Event)
    );
}

#[test]
fn stalled_connection_is_closed() {
    let mut link = new_link();
    let id = dial(&mut link);
    link.received(NOW, id, &PEER.encode_ack());
    link.outbox()
        .unwrap()
        .push(&Frame::SnapshotChunk(vec![0; 4 << 20].into()));
    assert_eq!(incoming(&mut link), [Incoming::Event(LinkEvent::Connected)]);
    (0..2000).for_each(|_| link.outbox().unwrap().push(&FRAME));
    assert_eq!(
        incoming(&mut link),
        [Incoming::Event(LinkEvent::OutboundClosed)]
    );
}

#[test]
fn only_newest_inbound_connection_is_read() {
    let line = config("b:2").handshake_line(NodeId(0), 2, false);
    let handshake = link::authenticate(&config("a:1"), line.trim_ascii_end()).unwrap();
    let mut link = new_link();
    let ids = [(); 2].map(|()| link.accept(NOW, &handshake, handshake.list, PEER));
    let mut received = Vec::new();
    for byte in encode(&FRAME) {
        assert_eq!(ids.map(|id| link.received(NOW, id, &[byte])), [false, true]);
        received.extend(incoming(&mut link));
    }
    assert_eq!(received, [Incoming::Reconnected, Incoming::Frame(FRAME)]);
}

#[test]
fn dial_evicts_impostor() {
    let line = config("b:2").handshake_line(NodeId(0), 3, false);
    let handshake = link::authenticate(&config("a:1"), line.trim_ascii_end()).unwrap();
    let mut link = new_link();
    let outbound = dial(&mut link);
    let impostor = link.accept(NOW, &handshake, handshake.list, PEER);
    link.received(NOW, outbound, &PEER.encode_ack());
    assert!(!link.received(NOW, impostor, &encode(&FRAME)));
    assert!(link.has_other_incarnation(3) && !link.has_other_incarnation(PEER.incarnation));
}

#[test]
fn rejects_invalid_frames() {
    let error = |bytes: &[u8]| Frame::decode(&mut bytes.into(), 100).unwrap_err();
    assert_eq!(error(&[101, 0, 0, 0]), FrameError::TooLarge(101));
    assert!(matches!(error(&[0; 4]), FrameError::Malformed(_)));
    let mut padded = encode(&FRAME);
    padded[0] += 1;
    padded.push(0);
    assert_eq!(error(&padded), FrameError::TrailingBytes);
    for (term, node, index) in [(1 << 31, 0, 1), (1, 16, 1), (1, 0, 2)] {
        let entry = Entry {
            position: Position { term, node, index },
            payload: Vec::new().into(),
        };
        let frame = Frame::Append(frame::Append::new(NOW, Position::default(), &(NOW, entry)));
        assert_eq!(error(&encode(&frame)), FrameError::InvalidField);
    }
}
