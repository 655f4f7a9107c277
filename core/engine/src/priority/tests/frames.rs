//! The decoding of a peer's frames.

use super::*;
use frame::PeerFrameError;
use message::ElectionMessage;

const NOW: Time = Time(0);
/// The longest frame that these tests let the decoder accept.
const LIMIT: usize = 100;
/// A token has four bits for the node.
const MAX_NODE: u8 = 15;
/// The highest term, which keeps tokens below 2⁶³.
const MAX_TERM: u32 = (1 << 31) - 1;

/// Encodes `frame`, and returns the result of decoding it again.
fn round_trip(frame: &Frame) -> Result<Option<Frame>, PeerFrameError> {
    let mut input = BytesMut::from(&encode(frame)[..]);
    Frame::decode(&mut input, LIMIT)
}

#[test]
fn rejects_invalid_frames() {
    let error = |bytes: &[u8]| Frame::decode(&mut bytes.into(), LIMIT).unwrap_err();

    // A frame starts with its length.
    let too_large = (LIMIT as u32 + 1).to_le_bytes();
    assert_eq!(error(&too_large), PeerFrameError::TooLarge(LIMIT + 1));
    let empty = 0u32.to_le_bytes();
    assert_eq!(
        error(&empty).to_string(),
        "malformed frame: unexpected end of data"
    );

    // The first entry of a log may have the highest term and the highest node.
    let append = |position| {
        let entry = LogEntry {
            position,
            payload: Vec::new().into(),
        };
        Frame::Append(frame::Append::new(NOW, Position::default(), &(NOW, entry)))
    };
    let valid = Position {
        term: MAX_TERM,
        node: MAX_NODE,
        index: 1,
    };
    let decoded = round_trip(&append(valid));
    assert_eq!(decoded, Ok(Some(append(valid))));

    // The term or the node is out of range, or the index does not follow the previous one.
    for position in [
        Position {
            term: MAX_TERM + 1,
            ..valid
        },
        Position {
            node: MAX_NODE + 1,
            ..valid
        },
        Position { index: 2, ..valid },
    ] {
        let bytes = encode(&append(position));
        assert_eq!(error(&bytes), PeerFrameError::InvalidField, "{position:?}");
    }
}

#[test]
fn rejects_indirect_reply_from_impossible_node() {
    let decode = |target| {
        let probe = message::RelayedProbe {
            origin: NodeId(1),
            target: NodeId(target),
            round: 1,
        };
        let frame = Frame::Election(ElectionMessage::IndirectReply(probe));
        round_trip(&frame)
    };

    // The peer lists can differ, so the target need not be in this node's list.
    assert!(matches!(decode(MAX_NODE), Ok(Some(_))));
    assert_eq!(decode(MAX_NODE + 1), Err(PeerFrameError::InvalidField));
}

#[test]
fn heartbeat_of_an_earlier_release_has_its_new_fields_unset() {
    /// `journal_failed`, `may_lack_grants` and `report`.
    const NEW_FIELDS: usize = 2 + crate::cluster::NodeReport::FIELDS;

    let heartbeat = message::Heartbeat {
        overloaded: true,
        ..Default::default()
    };
    let frame = Frame::Election(ElectionMessage::Heartbeat(heartbeat));
    let body = postcard::to_vec(&frame).unwrap();
    let body = &body[..body.len() - NEW_FIELDS];

    let mut input = BytesMut::from(&(body.len() as u32).to_le_bytes()[..]);
    input.extend_from_slice(body);
    assert_eq!(Frame::decode(&mut input, body.len()), Ok(Some(frame)));
}

/// A later release can append fields to a frame, and still run in one cluster with this release.
#[test]
fn frame_may_gain_last_fields() {
    // A tuple is encoded like a heartbeat that has more fields.
    type Later = (Frame, bool, u64, Option<String>);
    const NEW_FIELDS: usize = 3;

    let heartbeat = message::Heartbeat {
        overloaded: true,
        ..Default::default()
    };
    let frame = Frame::Election(ElectionMessage::Heartbeat(heartbeat));

    // This release skips the fields of a later one, and finds the next frame. The values of the
    // new fields are arbitrary.
    let later: Later = (frame.clone(), true, 300, Some("new".to_owned()));
    let body = postcard::to_vec(&later).unwrap();
    let length = u32::try_from(body.len()).unwrap().to_le_bytes();
    let mut input = BytesMut::from(&length[..]);
    input.extend_from_slice(&body);
    input.extend_from_slice(&encode(&FRAME));
    assert_eq!(Frame::decode(&mut input, LIMIT), Ok(Some(frame.clone())));
    assert_eq!(Frame::decode(&mut input, LIMIT), Ok(Some(FRAME)));

    // The later release reads this one's frames by appending a zero byte for each new field.
    let body = &encode(&frame)[size_of::<u32>()..];
    let padded = [body, &[0; NEW_FIELDS]].concat();
    let decoded: Later = postcard::from_bytes(&padded).unwrap();
    assert_eq!(decoded, (frame, false, 0, None));
}
