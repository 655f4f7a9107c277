//! Parsing and encoding of requests.
//!
//! `docs/protocol.md` defines the lines. The first field is the opcode, and `#7` is a tag.
//!
//! The large numbers are at or just above a limit: 31536000 s (365 days) for a lease or wait,
//! 100000 for rows, 2⁶³ - 1 for a token, and 2³² - 1 or 2⁶⁴ - 1 for the other integers.

use super::text;
use crate::*;

const LONG_KEY: &[u8] = &[b'k'; limits::KEY_BYTES];

/// Parses a request and returns its encoding, or the error reply if it is malformed.
fn reencode(line: &[u8]) -> String {
    let mut out = Vec::new();
    match Request::parse(line) {
        Ok(request) => request.encode(&mut out),
        Err(error) => Reply::from(error).encode(&mut out),
    }
    text(out.strip_suffix(b"\n").expect("missing line terminator"))
}

#[test]
fn requests_round_trip() {
    for line in [
        // Acquire. A key may look like a tag, a dash or an option.
        "A order:42 30 5",
        "A order:42 0.25 0 #7",
        "A k 0.001 - #18446744073709551615.4294967295",
        "A café%20bar 86400 31536000",
        "A #7 30 5 #7",
        "A - 1.5 0.1",
        "A %25%00%7F%0A 1 1",
        "A k 31536000 31536000",
        "A k 30 0.001 #0",
        "A k 30 - min_hold=60",
        "A min_hold=1 30 5 min_hold=0.25 #7.1",
        "A k 30 5 mode=shared",
        "A k 30 5 min_hold=1 limit=4294967295 value=a%20b #7",
        "A k 30 5 if_granted=6 #7",
        "A k 30 5 limit=4294967295 weight=4294967295 value=v #7",
        "A k 30 5 min_hold=1 release_after_disconnect=0.5 #7",
        // Release, renew, attach and cancel.
        "R k 1",
        "R k 1 force=1",
        "R k 1 force=1 #7",
        "R k 1 evict=1",
        "R k 1 evict=1 #7",
        "R k 9223372036854775807 #0",
        "K k 5 30 #7.1",
        "K k 5 0.5",
        "K k 5 30 release_after_disconnect=2 #7",
        "K k 5 0.001 release_after_disconnect=0",
        "D k 5 30 #7.1",
        "C k #7",
        "C k #7.2",
        "C #1 #1",
        // Inspect and observe.
        "I k",
        "I #7",
        "I k #7",
        "O #7 #7",
        "O k - #7",
        "O k 5 #7.1",
        // List holders, waiters and locks.
        "B k 10",
        "B k 10 after=5 #7",
        "B k 10 after=5 quiet=1 #7",
        "W k 1",
        "W k 100000 #1",
        "L - 10",
        "L %2D 1 after=- #2",
        "L order: 5 after=order:9",
        "L after=a 5",
        "L k 1 #3",
        // List or change the members.
        "G list",
        "G add [::1]:7420 #7",
        "G remove a.example:1",
        "G handoff a:1 #7",
        // Hello, ping and status.
        "H 1",
        "H 1 id=0123456789abcdef0123456789abcdef",
        "H 1 name=%2D seen=5 auth=a%20b",
        "H 1 name=worker-1",
        "P",
        "P #5",
        "P close=1 #5",
        "H 1 relay=a:1 relayed=1",
        "S",
    ] {
        assert_eq!(reencode(line.as_bytes()), line);
    }

    // The longest keys, plain and escaped.
    let longest = [b"I ", LONG_KEY].concat();
    assert_eq!(reencode(&longest), text(&longest));
    let escaped = [b"I ".to_vec(), b"%00".repeat(limits::KEY_BYTES)].concat();
    assert_eq!(reencode(&escaped), text(&escaped));

    // A key that is not UTF-8 is compared as bytes, because `text` replaces invalid ones.
    let request = Request::parse(b"I \xFF\xFE\x80").expect("a request");
    let mut out = Vec::new();
    request.encode(&mut out);
    assert_eq!(out, b"I \xFF\xFE\x80\n");
}

#[test]
fn equivalent_forms_are_normalized() {
    for (line, expected) in [
        ("A k 1 1 value=v mode=exclusive", "A k 1 1 value=v"),
        ("H 1 newer=1 name=n newest=", "H 1 name=n"),
        ("A k 30.0 5.10", "A k 30 5.1"),
        ("A k 0.250 31536000.000", "A k 0.25 31536000"),
        (
            "H 1 auth=s seen=5 name=n id=0123456789ABCDEF0123456789abcdef",
            "H 1 id=0123456789abcdef0123456789abcdef name=n seen=5 auth=s",
        ),
    ] {
        assert_eq!(reencode(line.as_bytes()), expected, "{line}");
    }
}

#[test]
fn malformed_requests_are_rejected() {
    // Each request, and its error reply up to the description.
    for (line, expected) in [
        // Unknown opcodes.
        ("", "E ? - syntax"),
        (" ", "E ? - syntax"),
        ("X", "E ? - syntax"),
        ("X k 1 #7", "E ? - syntax #7"),
        ("a k 30 5", "E ? - syntax"),
        ("AA k 30 5", "E ? - syntax"),
        (" A k 30 5", "E ? - syntax"),
        ("T k", "E ? - syntax"),
        ("A\tk 30 5", "E ? - syntax"),
        // Missing and extra fields, spaces.
        ("A", "E A - syntax"),
        ("A k", "E A k syntax"),
        ("A k 30", "E A k syntax"),
        ("A k 30 5 #7 #8", "E A k syntax #8"),
        ("A k 30 5 x", "E A k syntax"),
        ("A k 30 5 ", "E A k syntax"),
        ("A  k 30 5", "E A - key"),
        ("A k  30 5", "E A k lease"),
        ("R", "E R - syntax"),
        ("R k", "E R k syntax"),
        ("R k 1 2", "E R k syntax"),
        ("K k 5", "E K k syntax"),
        ("C k", "E C k syntax"),
        ("C k 7", "E C k syntax"),
        ("I", "E I - syntax"),
        ("I ", "E I - key"),
        ("I k x", "E I k syntax"),
        ("W k", "E W k syntax"),
        ("G drop a:1", "E G - syntax"),
        ("G add a,b:1 #7", "E G - syntax #7"),
        ("L k", "E L k syntax"),
        ("P x", "E P - syntax"),
        ("P close=2", "E P - syntax"),
        ("P #7 #7", "E P - syntax #7"),
        ("S x", "E S - syntax"),
        ("S #7", "E S - syntax #7"),
        // Keys.
        ("A a%41 30 5", "E A - key"),
        ("A a%2 30 5 #7", "E A - key #7"),
        ("A a% 30 5", "E A - key"),
        ("A a%0a 30 5", "E A - key"),
        ("A a%ZZ 30 5", "E A - key"),
        ("A a%FF 30 5", "E A - key"),
        ("A %2D 30 5", "E A - key"),
        ("A a\x7F 30 5", "E A - key"),
        ("A a\tb 30 5", "E A - key"),
        ("A a\0b 30 5", "E A - key"),
        ("A a\rb 30 5", "E A - key"),
        ("L %2Da 5", "E L - key"),
        ("L k 5 after=%41", "E L k key"),
        ("L k 5 after=", "E L k key"),
        // Leases.
        ("A k 0 5", "E A k lease"),
        ("A k 0.000 5", "E A k lease"),
        ("A k 0.0001 5", "E A k lease"),
        ("A k 1.0000 5", "E A k lease"),
        ("A k -1 5", "E A k lease"),
        ("A k +1 5", "E A k lease"),
        ("A k 1e3 5", "E A k lease"),
        ("A k 01 5", "E A k lease"),
        ("A k 00.5 5", "E A k lease"),
        ("A k .5 5", "E A k lease"),
        ("A k 5. 5", "E A k lease"),
        ("A k 1.-5 5", "E A k lease"),
        ("A k 1.2.3 5", "E A k lease"),
        ("A k 1,5 5", "E A k lease"),
        ("A k NaN 5", "E A k lease"),
        ("A k inf 5", "E A k lease"),
        ("A k - 5", "E A k lease"),
        ("A k 0x10 5", "E A k lease"),
        ("A k ٣ 5", "E A k lease"),
        ("A k 31536000.001 5 #7.3", "E A k lease #7.3"),
        ("A k 18446744073709551616 5", "E A k lease"),
        ("A k 99999999999999999999999 5", "E A k lease"),
        ("K k 5 0 #7", "E K k lease #7"),
        // Waits.
        ("A k 30 0.0", "E A k wait"),
        ("A k 30 00", "E A k wait"),
        ("A k 30 -0", "E A k wait"),
        ("A k 30 -1", "E A k wait"),
        ("A k 30 --", "E A k wait"),
        ("A k 30 31536000.001", "E A k wait"),
        ("A k 30 31536001", "E A k wait"),
        ("A k 30 1e1 #7", "E A k wait #7"),
        ("A k 30 #7", "E A k wait #7"),
        ("A k 30 18446744073709551616", "E A k wait"),
        // Optional fields.
        ("A k 30 5 min_hold=0 #7", "E A k lease #7"),
        ("A k 30 5 release_after_disconnect=0", "E A k lease"),
        ("K k 5 30 release_after_disconnect=x #7", "E K k lease #7"),
        ("A k 30 5 min_hold=", "E A k lease"),
        ("A k 30 5 min_hold", "E A k syntax"),
        ("A k 30 5 min_hold=1 min_hold=1", "E A k syntax"),
        ("A k 30 5 #7 min_hold=1", "E A k syntax"),
        ("A k 30 5 force=1", "E A k syntax"),
        ("R k 1 force=0 #7", "E R k syntax #7"),
        ("R k 1 evict=0", "E R k syntax"),
        ("R k 1 force=1 evict=1 #7", "E R k syntax #7"),
        ("A k 30 5 limit=0", "E A k syntax"),
        ("A k 30 5 limit=2 weight=0", "E A k syntax"),
        ("A k 30 5 limit=2 weight=3", "E A k syntax"),
        ("A k 30 5 limit=2 weight=4294967297", "E A k syntax"),
        ("A k 30 5 weight=1", "E A k syntax"),
        ("A k 30 5 mode=shared weight=1", "E A k syntax"),
        ("A k 30 5 limit=4294967296", "E A k syntax"),
        ("A k 30 5 mode=permit", "E A k syntax"),
        ("A k 30 5 mode=shared limit=2", "E A k syntax"),
        ("A k 30 5 value=", "E A k syntax"),
        ("A k 30 5 if_granted=6.1", "E A k syntax"),
        ("B k 1 after=0", "E B k syntax"),
        ("O k", "E O k syntax"),
        ("O k 5", "E O k syntax"),
        ("O k 0 #7", "E O k syntax #7"),
        // Tokens and limits.
        ("R k 0", "E R k syntax"),
        ("R k -1", "E R k syntax"),
        ("R k 01", "E R k syntax"),
        ("R k 9223372036854775808", "E R k syntax"),
        ("R k 18446744073709551617", "E R k syntax"),
        ("R k 1.0", "E R k syntax"),
        ("W k 0", "E W k syntax"),
        ("W k 100001", "E W k syntax"),
        ("L - 4294967297", "E L - syntax"),
        ("L %2D 0 #7", "E L %2D syntax #7"),
        // Tags.
        ("I k #", "E I k syntax"),
        ("I k #-1", "E I k syntax"),
        ("I k #07", "E I k syntax"),
        ("I k #7.", "E I k syntax"),
        ("I k #7.0", "E I k syntax"),
        ("I k #7.01", "E I k syntax"),
        ("I k #7.4294967296", "E I k syntax"),
        ("I k #18446744073709551616", "E I k syntax"),
        ("I k #7.1.1", "E I k syntax"),
        // Handshakes.
        ("H", "E H - syntax"),
        ("H x", "E H - syntax"),
        ("H 2", "E H - version"),
        ("H 2 what=ever", "E H - version"),
        ("H 0", "E H - version"),
        ("H 01", "E H - syntax"),
        ("H 1 id=123", "E H - syntax"),
        ("H 1 id=0123456789abcdef0123456789abcdeg", "E H - syntax"),
        ("H 1 name=", "E H - syntax"),
        ("H 1 name=a%41", "E H - syntax"),
        ("H 1 seen=0", "E H - syntax"),
        ("H 1 auth=", "E H - syntax"),
        ("H 1 seen=1 seen=2", "E H - syntax"),
        ("H 1 more", "E H - syntax"),
        ("H 1 #7", "E H - syntax #7"),
    ] {
        let got = reencode(line.as_bytes());
        let (head, tail) = got.split_at(expected.len().min(got.len()));
        assert_eq!(head, expected, "{line:?} got {got:?}");

        // A description follows, rather than nothing or an unexpected tag.
        let description = tail.strip_prefix(' ').unwrap_or_default();
        assert!(description.len() > 1, "{line:?} got {got:?}");
        assert!(!description.starts_with('#'), "{line:?} got {got:?}");
    }

    // Keys that are one byte too long, plain and escaped.
    for opcode in ["I", "R"] {
        for byte in ["k", "%00"] {
            let line = format!("{opcode} {} 1", byte.repeat(limits::KEY_BYTES + 1));
            assert!(reencode(line.as_bytes()).starts_with(&format!("E {opcode} - key ")));
        }
    }
}
