//! Splitting input into lines.

use crate::*;

#[test]
fn split_line_strips_terminator_and_limits_length() {
    fn line(line: &[u8], consumed: usize) -> Result<Option<(&[u8], usize)>, LineTooLong> {
        Ok(Some((line, consumed)))
    }

    // A line is incomplete until its newline arrives.
    assert_eq!(split_line(b""), Ok(None));
    assert_eq!(split_line(b"P"), Ok(None));
    assert_eq!(split_line(b"P\r"), Ok(None));

    // The newline and at most one carriage return are consumed, but are not part of the line.
    assert_eq!(split_line(b"P\nS\n"), line(b"P", 2));
    assert_eq!(split_line(b"P\r\nS"), line(b"P", 3));
    assert_eq!(split_line(b"P\r\r\n"), line(b"P\r", 4));
    assert_eq!(split_line(b"\n"), line(b"", 1));

    // The limit includes the newline.
    let mut longest = vec![b'x'; limits::LINE_BYTES - 1];
    assert_eq!(split_line(&longest), Ok(None));
    longest.push(b'\n');
    assert_eq!(
        split_line(&longest),
        line(&longest[..limits::LINE_BYTES - 1], limits::LINE_BYTES)
    );
    longest.insert(0, b'x');
    assert_eq!(split_line(&longest), Err(LineTooLong));
}

#[test]
fn take_line_consumes_complete_lines() {
    let mut buffer = bytes::BytesMut::from("P\r\nS\nI k");
    assert_eq!(take_line(&mut buffer), Ok(Some("P".into())));
    assert_eq!(take_line(&mut buffer), Ok(Some("S".into())));
    assert_eq!(take_line(&mut buffer), Ok(None));
    assert_eq!(buffer, "I k");

    // The rest reaches the limit without a newline.
    buffer.resize(limits::LINE_BYTES, b'k');
    assert_eq!(take_line(&mut buffer), Err(LineTooLong));
}
