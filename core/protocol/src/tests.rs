//! Round trips, malformed input and randomized input.

use super::*;
use crate::codec::Encode;

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Parses a request and returns its encoding, or the error reply if it is malformed.
fn reencode(line: &[u8]) -> String {
    let mut out = Vec::new();
    match Request::parse(line) {
        Ok(request) => request.encode(&mut out),
        Err(error) => Reply::from(error).encode(&mut out),
    }
    text(out.strip_suffix(b"\n").expect("missing line terminator"))
}

const LONG_KEY: &[u8] = &[b'k'; limits::KEY_BYTES];

#[test]
fn requests_round_trip() {
    for line in [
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
        "A k 30 5 limit=4294967295 weight=4294967295 value=v #7",
        "B k 10",
        "B k 10 after=5 #7",
        "B k 10 after=5 quiet=1 #7",
        "O #7 #7",
        "O k - #7",
        "O k 5 #7.1",
        "R k 1",
        "R k 1 force=1",
        "R k 1 force=1 #7",
        "R k 9223372036854775807 #0",
        "K k 5 30 #7.1",
        "K k 5 0.5",
        "K k 5 30 release_after_disconnect=2 #7",
        "K k 5 0.001 release_after_disconnect=0",
        "A k 30 5 min_hold=1 release_after_disconnect=0.5 #7",
        "D k 5 30 #7.1",
        "C k #7",
        "C k #7.2",
        "C #1 #1",
        "I k",
        "I #7",
        "I k #7",
        "W k 1",
        "G list",
        "G add [::1]:7420 #7",
        "G remove a.example:1",
        "G handoff a:1 #7",
        "W k 100000 #1",
        "L - 10",
        "L %2D 1 after=- #2",
        "L order: 5 after=order:9",
        "L after=a 5",
        "L k 1 #3",
        "H 1",
        "H 1 id=0123456789abcdef0123456789abcdef",
        "H 1 name=%2D seen=5 auth=a%20b",
        "H 1 name=worker-1",
        "P",
        "P #5",
        "S",
    ] {
        assert_eq!(reencode(line.as_bytes()), line);
    }

    // The longest keys, plain and escaped, and a key that is not UTF-8.
    let longest = [b"I ", LONG_KEY].concat();
    assert_eq!(reencode(&longest), text(&longest));
    let escaped = [b"I ".to_vec(), b"%00".repeat(limits::KEY_BYTES)].concat();
    assert_eq!(reencode(&escaped), text(&escaped));
    let not_text = b"I \xFF\xFE\x80";
    assert_eq!(reencode(not_text), text(not_text));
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

        assert!(
            tail.starts_with(' ') && !tail.starts_with(" #") && tail.len() > 2,
            "{line:?} got {got:?}: expected a trailing description"
        );
    }

    // Keys that are one byte too long, plain and escaped.
    for opcode in ["I", "R"] {
        for byte in ["k", "%00"] {
            let line = format!("{opcode} {} 1", byte.repeat(limits::KEY_BYTES + 1));
            assert!(reencode(line.as_bytes()).starts_with(&format!("E {opcode} - key ")));
        }
    }
}

/// Well-formed replies in their canonical encoding.
const REPLIES: &[&str] = &[
    "A order:42 123695058124800001",
    "A order:42 123695058124800001 #7.1",
    "T café%20bar",
    "T k #7",
    "T k position=2",
    "T k token=7 remaining=1.5 waiters=0 name=- address=a:1 age=3 #7",
    "T k position=2 token=7 remaining=1.5 waiters=1 name=worker address=a:1 mode=shared holders=2 age=3 #7",
    "R k ok",
    "R k stale #7",
    "K k ok #7",
    "K k stale",
    "D k 6 #7.1",
    "D k stale",
    "C k ok #7.1",
    "C k none #7",
    "I k free 0 #7",
    "I k free 12",
    "I k held 5 29.998 3 worker%20one 127.0.0.1:4711 age=0.002 #7",
    "I k held 5 0 0 - [::1]:4711 age=0",
    "w k 1 0.5 %2D 127.0.0.1:4711 #7",
    "I k held 5 1 0 - a:1 mode=shared holders=2 value=#7 age=1 user=café state=released #7",
    "w k 1 0.5 - a:1 limit=3 user=billing",
    "w k 1 0.5 - a:1 limit=3 weight=2",
    "b k 5 1 0 - a:1 limit=3 holders=2 age=1 state=expired #7",
    "b k 5 1 0 - a:1 limit=3 weight=2 holders=2 held_weight=3 age=1 #7",
    "b k 5 1 0 - a:1 age=1 state=disconnected #7",
    "B k 2 #7",
    "O k - #7",
    "O k 5 - #7",
    "O k 5 value=n value=a%20b #7",
    "H 1 role=active node=a:1 active=- peers=a:1 server=1",
    "H 1 role=active node=a:1 active=- peers=a:1,b:1 server=1 cluster=00c0ffee00c0ffee peers_hash=7",
    "H 1 role=active node=a:1 active=a:1 peers=a:1,b:1 server=1 peers_hash=7 active_for=99999999.5",
    "S role=active node=a:1 active=- term=1 held=0 waiting=0 connections=1 standbys=- server=0.1.0 cluster=00c0ffee00c0ffee",
    "W k 100000 #7",
    "g a:1 17 learner lagging 5 #7",
    "g a:1 17 leader synced 0",
    "g a:1 17 follower isolated 0",
    "g a:1 17 follower unreachable 5",
    "G 1 #7",
    "S role=standby node=a:1 active=- term=1 held=0 waiting=0 connections=1 standbys=- server=0.1.0 mode=raft voters=3",
    "l k 5 1 0 - 127.0.0.1:4711 age=1 #7",
    "L - 17 #7",
    "L %2D 0",
    "H 1 role=active node=127.0.0.1:7420 active=127.0.0.1:7420 peers=127.0.0.1:7420 server=0.1.0",
    "H 1 role=standby node=b:1 active=- peers=a:1,-,b:1 server=0.1.0",
    "P",
    "P #7",
    "S role=leaving node=a:1 active=b:1 term=28771200 held=1 waiting=2 connections=3 standbys=b:1,c:1 server=0.1.0",
    "S role=starting node=a:1 active=- term=0 held=0 waiting=0 connections=0 standbys=- server=0.1.0",
    "M A order:42 10.0.0.1:7420 #7",
    "M L - 10.0.0.1:7420",
    "N 10.0.0.1:7420",
    "! ended k 5",
    "E A - key key is empty",
    "E ? - syntax #7 unknown operation",
    "E L %2D busy #7.1 more than 5 lists",
    "E A k newcode #7 from a newer server",
];

#[test]
fn replies_round_trip() {
    for line in REPLIES {
        let reply =
            Reply::parse(line.as_bytes()).unwrap_or_else(|| panic!("failed to parse {line}"));
        let mut out = Vec::new();
        reply.encode(&mut out);
        assert_eq!(text(&out), format!("{line}\n"));
    }
}

#[test]
fn malformed_replies_are_rejected() {
    for line in [
        "",
        " ",
        "A",
        "A k",
        "A k 0",
        "A k 1 2",
        "A k 1 #7 x",
        "A k 1 #7 x=1",
        "A k 1 =1",
        "A k x=1 1",
        "A k -1",
        "T",
        "T k 7",
        "T k position=x",
        "T k held",
        "T k token=7 age=3",
        "R k",
        "R k no",
        "R k ok ok",
        "K k ok #",
        "D k ok",
        "C k ok",
        "C k ok #7 #8",
        "I k",
        "I k free",
        "I k free x",
        "I k held 5",
        "I k held 5 1 0 -",
        "w k 1 1 -",
        "W k",
        "l k 5 1 0 - a:1 age=1 #x",
        "l k 5 1 0 - a:1 age=1 user=\x1b",
        "L - x",
        "H",
        "H 1",
        "H 2 role=active",
        "P 7",
        "S",
        "S role=active",
        "S role=active node=a:1 active=- term=1 held=0 waiting=0 connections=0 standbys= server=1",
        "M A k",
        "M X k a:1",
        "M ? k a:1",
        "N",
        "N a:1 b:1",
        "!",
        "! ended k",
        "E",
        "E A",
        "E A k",
        "E AA k syntax x",
        "E A k syntax #x y",
        "Q k",
        "a k 1",
        "\u{0}",
    ] {
        assert_eq!(Reply::parse(line.as_bytes()), None, "{line:?}");
    }
}

#[test]
fn unknown_reply_fields_are_ignored() {
    for line in REPLIES {
        // New fields precede the tag, and the message of an error.
        let end = match line.strip_prefix("E ") {
            Some(_) => line.match_indices(' ').nth(3).map(|(at, _)| at),
            None => line.rfind(" #"),
        };
        let (known, rest) = line.split_at(end.unwrap_or(line.len()));

        let newer = format!("{known} retry_after=1.5 v2=#=%20 empty={rest}");
        let parsed = Reply::parse(newer.as_bytes());
        assert_eq!(parsed, Reply::parse(line.as_bytes()), "{newer}");
    }
}

#[test]
fn unknown_informative_values_read_as_known_ones() {
    for (line, known) in [
        ("I k held 5 1 0 - a:1 age=1 state=*", "held"),
        ("I k held 5 1 0 - a:1 mode=* age=1", "exclusive"),
        ("w k 1 1 - a:1 mode=*", "exclusive"),
        ("g a:1 7 * synced 0", "learner"),
        ("g a:1 7 follower * 0", "lagging"),
        ("H 1 role=* node=a:1 active=- peers=- server=1", "starting"),
    ] {
        let newer = line.replace('*', "novel");
        let known = line.replace('*', known);
        let expected = Reply::parse(known.as_bytes()).expect(&known);
        assert_eq!(Reply::parse(newer.as_bytes()), Some(expected), "{newer}");
    }
}

#[test]
fn key_encoding_is_canonical() {
    for byte in 0..=255u8 {
        let key = Key::new(&[byte]).expect("one byte is a key");
        assert_eq!(key.bytes(), [byte]);

        let field = key.encoded();
        let parsed = KeyRef::parse(&field).expect("the encoding is valid");
        assert_eq!(parsed, key.as_ref());
        assert_eq!(parsed.to_key(), key);
        assert_eq!(parsed.to_key().bytes(), [byte]);
        assert_eq!(parsed.encoded(), field);

        // Of the escaped and the bare form, only one is valid.
        let escaped = format!("%{byte:02X}");
        let bare = [byte];
        let other: &[u8] = if *field == bare {
            escaped.as_bytes()
        } else {
            &bare
        };
        assert!(
            KeyRef::parse(other).is_err(),
            "{byte:#04x} has a second encoding: {other:?}"
        );
    }

    assert_eq!(Key::new(b""), Err(EscapeError::Empty));
    assert_eq!(
        Key::new(&[0; limits::KEY_BYTES + 1]),
        Err(EscapeError::TooLong)
    );
}

#[test]
fn inline_and_heap_keys_agree() {
    // Keys of up to 22 bytes are stored inline.
    for length in [1, 22, 23, 24, 25, limits::KEY_BYTES] {
        let bytes = vec![b'k'; length];
        let key = Key::new(&bytes).expect("a key");
        assert_eq!(*key.encoded(), *bytes);
        assert_eq!(key.bytes(), bytes);
        assert_eq!(key, key.clone());
        assert_eq!(
            key.cmp(&Key::new(b"j").expect("a key")),
            std::cmp::Ordering::Greater
        );
    }
}

#[test]
fn dash_denotes_no_name_or_prefix() {
    for (name, encoded) in [("", "-"), ("-", "%2D"), ("--", "--"), ("a b", "a%20b")] {
        let mut out = Vec::new();
        NameRef::encode(name.as_bytes(), &mut out);
        assert_eq!(text(&out), encoded);
        let back = NameRef::parse(&out).expect("a name").decode();
        assert_eq!(back.unwrap_or_default(), name.as_bytes());
    }

    let mut long = Vec::new();
    NameRef::encode(&[b' '; 200], &mut long);
    assert!(
        NameRef::parse(&long).is_ok(),
        "long names must be truncated"
    );

    for (start, field) in [("", "-"), ("-", "%2D"), ("order:", "order:")] {
        let prefix = Prefix::from_encoded(start.as_bytes());
        assert_eq!(text(prefix.field()), field);
        assert_eq!(
            Prefix::parse(field.as_bytes()).map(Prefix::encoded),
            Ok(start.as_bytes())
        );
    }
}

#[test]
fn user_names_are_bounded_and_need_no_escaping() {
    let longest = "u".repeat(limits::USER_BYTES);
    assert!(is_user_name("café"));
    assert!(is_user_name(&longest));

    for name in ["", "a b", "a\u{a0}b", "a:b", "a\x1b", &(longest + "u")] {
        assert!(!is_user_name(name), "{name:?}");
    }
}

#[test]
fn line_framing() {
    fn line(line: &[u8], consumed: usize) -> Result<Option<(&[u8], usize)>, LineTooLong> {
        Ok(Some((line, consumed)))
    }

    assert_eq!(split_line(b""), Ok(None));
    assert_eq!(split_line(b"P"), Ok(None));
    assert_eq!(split_line(b"P\r"), Ok(None));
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
fn durations_round_trip() {
    for (field, millis) in [
        ("0", 0),
        ("0.001", 1),
        ("0.01", 10),
        ("0.1", 100),
        ("1", 1000),
        ("1.05", 1050),
        ("31536000", limits::TIME_MAX_MS),
    ] {
        assert_eq!(
            Millis::parse(field.as_bytes()),
            Some(Millis(millis)),
            "{field}"
        );

        let mut out = Vec::new();
        Millis(millis).encode(&mut out);
        assert_eq!(text(&out), field);
    }

    // This is 2⁶⁴ ms.
    assert_eq!(
        Millis::parse(b"18446744073709551.616"),
        None,
        "does not wrap"
    );

    assert_eq!(
        Millis::at_least(std::time::Duration::from_micros(1)),
        Millis(1)
    );
    assert_eq!(Millis::at_least(std::time::Duration::MAX), Millis(u64::MAX));
}

#[test]
fn codes_round_trip() {
    for code in ErrorCode::ALL {
        assert_eq!(ErrorCode::parse(code.as_str()), Some(code));
    }

    for letter in 0..=255u8 {
        match Opcode::from_byte(letter) {
            Some(opcode) => assert_eq!(opcode.as_byte(), letter),
            None => assert!(!b"ARKCIWLHPS".contains(&letter)),
        }
    }
}

/// A seeded xorshift generator.
struct Random(u64);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 % end as u64) as usize
    }
}

/// The words from which the random lines are made.
const WORDS: &[&[u8]] = &[
    b"A",
    b"R",
    b"K",
    b"C",
    b"I",
    b"W",
    b"L",
    b"H",
    b"P",
    b"S",
    b"B",
    b"O",
    b"b",
    b"mode=shared",
    b"limit=2",
    b"weight=2",
    b"value=v",
    b"T",
    b"M",
    b"N",
    b"E",
    b"l",
    b"w",
    b"1",
    b"0",
    b"-",
    b"k",
    b"%20",
    b"%2D",
    b"#7",
    b"#7.1",
    b"30",
    b"0.5",
    b"ok",
    b"stale",
    b"held",
    b"free",
    b"a:1",
    b"id=",
    b"after=k",
    b"syntax",
    b"",
    b"\xFF",
    b"role=active",
    b"node=a:1",
    b"active=-",
    b"peers=-",
    b"server=1",
];

/// Returns up to seven words. In one line of four, one byte is replaced by a random one.
fn random_line(random: &mut Random) -> Vec<u8> {
    let count = 1 + random.below(7);
    let words = (0..count).map(|_| WORDS[random.below(WORDS.len())]);
    let mut line = words.collect::<Vec<_>>().join(&b' ');

    if random.below(4) == 0 && !line.is_empty() {
        let at = random.below(line.len());
        line[at] = random.below(256) as u8;
    }
    line
}

/// Returns the line that `encode` writes, without its newline.
fn encoded(encode: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    encode(&mut out);
    out.pop();
    out
}

#[test]
fn random_lines_round_trip() {
    let mut random = Random(0x5EED);
    for step in 0..200_000 {
        let line = random_line(&mut random);
        let context = || format!("step {step}: {:?}", text(&line));

        // A request survives encoding, and so does the error reply to a malformed one.
        match Request::parse(&line) {
            Ok(request) => {
                let out = encoded(|out| request.encode(out));
                assert_eq!(Request::parse(&out), Ok(request), "{}", context());
            }
            Err(error) => {
                let out = encoded(|out| Reply::from(error).encode(out));
                assert_eq!(Reply::parse(&out), Some(error.into()), "{}", context());
            }
        }

        if let Some(reply) = Reply::parse(&line) {
            let out = encoded(|out| reply.encode(out));
            assert_eq!(Reply::parse(&out), Some(reply), "{}", context());
        }
    }
}

#[test]
fn take_line_consumes_complete_lines() {
    let mut buffer = bytes::BytesMut::from("P\r\nS\nI k");
    assert_eq!(take_line(&mut buffer), Ok(Some("P".into())));
    assert_eq!(take_line(&mut buffer), Ok(Some("S".into())));
    assert_eq!(take_line(&mut buffer), Ok(None));
    assert_eq!(buffer, "I k");

    buffer.resize(limits::LINE_BYTES, b'k');
    assert_eq!(take_line(&mut buffer), Err(LineTooLong));
}

#[test]
fn longest_row_fits_in_a_line() {
    assert_eq!(
        Value::new(&[0; limits::VALUE_BYTES + 1]),
        Err(EscapeError::TooLong)
    );

    // Every field has its greatest length, and every byte that can be escaped is.
    let key = "%00".repeat(limits::KEY_BYTES);
    let name = "%00".repeat(limits::NAME_BYTES);
    let value = "%00".repeat(limits::VALUE_BYTES);
    let address = "a".repeat(limits::ADDRESS_BYTES);
    let user = "u".repeat(limits::USER_BYTES);
    let long = i64::MAX;
    let int = u32::MAX;

    let grant = format!("age={int}.001 user={user} state=disconnected");
    let weights = format!("limit={int} weight={int} holders={int} held_weight={long}");
    let options = format!("{weights} value={value} {grant} #{long}.{int}");
    let holder = format!("token={long} remaining={int}.001 waiters={long} name={name}");
    let line = format!("T {key} position={int} {holder} address={address} {options}");

    assert!(Reply::parse(line.as_bytes()).is_some());
    assert!(line.len() < limits::LINE_BYTES);
}

#[test]
fn key_is_compact() {
    assert!(size_of::<Key>() <= 32);
}
