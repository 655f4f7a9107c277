//! Parser invariants, checked by the fuzzer and by the seed regression tests.

use fairlock_engine::cluster::auth::{HandshakeStep, OutboundHandshake};
use fairlock_engine::cluster::handshake::PeerHandshake;
use fairlock_engine::secret::Secret;
use fairlock_protocol::{Key, LineTooLong, Reply, Request, limits, split_line};

/// Parses `data` as requests, as replies, as the answers to a peer handshake and as a key.
pub(crate) fn check(data: &[u8]) {
    check_framing(data);
    check_peer_handshake(data);
    if let Ok(key) = Key::new(data) {
        assert_eq!(key.bytes(), data);
    }
}

/// Splits `data` into lines, which must respect the length limit, and checks each of them.
fn check_framing(data: &[u8]) {
    let mut rest = data;
    loop {
        match split_line(rest) {
            Ok(Some((line, used))) => {
                assert!(used <= limits::LINE_BYTES);
                assert!(line.len() < used, "the terminator was not consumed");
                check_line(line);
                rest = &rest[used..];
            }
            Ok(None) => {
                assert!(rest.len() < limits::LINE_BYTES);
                break;
            }
            Err(LineTooLong) => {
                assert!(rest.len() >= limits::LINE_BYTES);
                break;
            }
        }
    }

    // The remainder is incomplete or too long, and the parsers must cope with that too.
    check_line(rest);
}

/// Checks that parsed messages and error replies survive a round trip.
fn check_line(line: &[u8]) {
    let mut out = Vec::new();
    match Request::parse(line) {
        Ok(request) => {
            request.encode(&mut out);
            assert_eq!(Request::parse(strip_terminator(&out)), Ok(request));
        }
        Err(error) => {
            Reply::from(error).encode(&mut out);
            assert_eq!(Reply::parse(strip_terminator(&out)), Some(error.into()));
        }
    }

    if let Some(reply) = Reply::parse(line) {
        out.clear();
        reply.encode(&mut out);
        assert_eq!(Reply::parse(strip_terminator(&out)), Some(reply));
    }
}

/// Checks that a listener without the secret never completes a handshake.
fn check_peer_handshake(data: &[u8]) {
    let secret = Secret::new("sesame");
    let request = PeerHandshake::raft("a:1", "b:1");
    let nonce = [0; 32];
    let (mut handshake, _greeting) = OutboundHandshake::start(Some(secret), nonce, &request);

    for line in data.split_inclusive(|byte| *byte == b'\n') {
        match handshake.receive(line) {
            Ok(HandshakeStep::Done(verdict)) => panic!("accepted {verdict}"),
            Ok(_) => {}
            Err(_) => return,
        }
    }
}

fn strip_terminator(out: &[u8]) -> &[u8] {
    let line = out.strip_suffix(b"\n").expect("missing line terminator");
    assert!(!line.contains(&b'\n'), "embedded line terminator");
    line
}
