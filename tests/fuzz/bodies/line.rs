//! Parser invariants, checked by the fuzzer and by the seed regression tests.

use fairlock_protocol::{Key, LineTooLong, Reply, Request, limits, split_line};

/// Parses `data` both as requests and as replies.
pub(crate) fn check(data: &[u8]) {
    let mut rest = data;
    loop {
        match split_line(rest) {
            Ok(Some((line, used))) => {
                assert!(used <= limits::LINE_BYTES && line.len() < used);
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
    check_line(rest);
    if let Ok(key) = Key::encode(data) {
        assert_eq!(key.decode(), data);
    }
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

fn strip_terminator(out: &[u8]) -> &[u8] {
    let line = out.strip_suffix(b"\n").expect("missing line terminator");
    assert!(!line.contains(&b'\n'), "embedded line terminator");
    line
}
