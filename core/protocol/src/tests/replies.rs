//! Parsing and encoding of replies, including those of newer servers.
//!
//! `docs/protocol.md` defines the lines. The first field is the kind of reply, and `#7` is a tag.

use super::text;
use crate::*;

/// Well-formed replies in their canonical encoding.
const REPLIES: &[&str] = &[
    // Grants and timeouts.
    "A order:42 123695058124800001",
    "A order:42 123695058124800001 #7.1",
    "T café%20bar",
    "T k #7",
    "T k position=2",
    "T k token=7 remaining=1.5 waiters=0 name=- address=a:1 age=3 #7",
    "T k position=2 token=7 remaining=1.5 waiters=1 name=worker address=a:1 mode=shared holders=2 age=3 #7",
    // Skipped acquires.
    "U k",
    "U k #7",
    // Results of release, renew, attach and cancel.
    "R k ok",
    "R k stale #7",
    "R k stale outranked=1 #7",
    "I k held 5 26 0 - a:1 age=4 state=outranked evicted=1 free_in=296 #7",
    "R k ok remaining=29.5 #7",
    "K k ok #7",
    "K k stale",
    "D k 6 #7.1",
    "D k 6 mode=shared",
    "D k 6 limit=5 weight=2 #7",
    "D k stale",
    "C k ok #7.1",
    "C k none #7",
    // Inspections.
    "I k free 0 #7",
    "I k free 12",
    "I k held 5 29.998 3 worker%20one 127.0.0.1:4711 age=0.002 #7",
    "I k held 5 0 0 - [::1]:4711 age=0",
    "I k held 5 1 0 - a:1 mode=shared holders=2 value=#7 age=1 user=café state=released #7",
    // Lists of waiters: rows, and the end.
    "w k 1 0.5 %2D 127.0.0.1:4711 #7",
    "w k 1 0.5 - a:1 limit=3 user=billing",
    "w k 1 0.5 - a:1 limit=3 weight=2",
    "W k 100000 #7",
    // Lists of holders.
    "b k 5 1 0 - a:1 limit=3 holders=2 age=1 state=expired #7",
    "b k 5 1 0 - a:1 limit=3 weight=2 holders=2 held_weight=3 age=1 #7",
    "b k 5 1 0 - a:1 age=1 state=disconnected #7",
    "B k 2 #7",
    // Lists of locks.
    "l k 5 1 0 - 127.0.0.1:4711 age=1 #7",
    "L - 17 #7",
    "L %2D 0",
    // Lists of members.
    "g a:1 17 learner lagging 5 #7",
    "g a:1 17 leader synced 0",
    "g a:1 17 follower isolated 0",
    "g a:1 17 follower unreachable 5",
    "G 1 #7",
    // Observed leaders.
    "O k - #7",
    "O k 5 - #7",
    "O k 5 value=n value=a%20b #7",
    // Handshakes.
    "H 1 role=active node=a:1 active=- peers=a:1 server=1",
    "H 1 role=active node=a:1 active=- peers=a:1,b:1 server=1 cluster=00c0ffee00c0ffee peers_hash=7",
    "H 1 role=active node=a:1 active=a:1 peers=a:1,b:1 server=1 peers_hash=7 active_for=99999999.5",
    "H 1 role=active node=a:1 active=a:1 peers=a:1,b:1 server=1 relayed=1",
    "H 1 role=active node=a:1 active=a:1 peers=a:1,b:1 server=1 relayed=1 chains=1",
    "H 1 role=active node=127.0.0.1:7420 active=127.0.0.1:7420 peers=127.0.0.1:7420 server=0.1.0",
    "H 1 role=standby node=b:1 active=- peers=a:1,-,b:1 server=0.1.0",
    // Pongs and statuses.
    "P",
    "P #7",
    "S role=active node=a:1 active=- term=1 held=0 waiting=0 connections=1 standbys=- server=0.1.0 cluster=00c0ffee00c0ffee",
    "S role=standby node=a:1 active=- term=1 held=0 waiting=0 connections=1 standbys=- server=0.1.0 mode=raft voters=3",
    "S role=standby node=b:1 active=a:1 term=1 held=0 waiting=0 connections=3 standbys=- server=0.1.0 problem=disk%20full relays=2",
    "S role=standby node=b:1 active=a:1 term=1 held=0 waiting=0 connections=3 standbys=- server=0.1.0 users=18446744073709551615",
    "S role=leaving node=a:1 active=b:1 term=28771200 held=1 waiting=2 connections=3 standbys=b:1,c:1 server=0.1.0",
    "S role=starting node=a:1 active=- term=0 held=0 waiting=0 connections=0 standbys=- server=0.1.0",
    // Redirects and notifications.
    "M A order:42 10.0.0.1:7420 #7",
    "M L - 10.0.0.1:7420",
    "N 10.0.0.1:7420",
    "! ended k 5",
    "! ended k 5 cause=evicted",
    "! ended k 5 cause=max_hold",
    // Errors.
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
        // Empty lines.
        "",
        " ",
        // Grants with a missing or invalid token, an extra field, or a misplaced or unnamed option.
        "A",
        "A k",
        "A k 0",
        "A k 1 2",
        "A k 1 #7 x",
        "A k 1 #7 x=1",
        "A k 1 =1",
        "A k x=1 1",
        "A k -1",
        // Timeouts with a missing key, a stray field, or an invalid or incomplete option.
        "T",
        "T k 7",
        "T k position=x",
        "T k held",
        "T k token=7 age=3",
        // Results with a missing or wrong word, an extra field, or a bad or missing tag.
        "R k",
        "R k no",
        "R k ok ok",
        "K k ok #",
        "D k ok",
        "C k ok",
        "C k ok #7 #8",
        // Inspections and lists with missing or invalid fields.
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
        // Handshakes, pongs and statuses with missing, extra or empty fields.
        "H",
        "H 1",
        "H 2 role=active",
        "P 7",
        "S",
        "S role=active",
        "S role=active node=a:1 active=- term=1 held=0 waiting=0 connections=0 standbys= server=1",
        // Redirects and notifications with missing or extra fields, or an unknown opcode.
        "M A k",
        "M X k a:1",
        "M ? k a:1",
        "N",
        "N a:1 b:1",
        "!",
        "! ended k",
        // Errors with missing fields, a long opcode or a bad tag.
        "E",
        "E A",
        "E A k",
        "E AA k syntax x",
        "E A k syntax #x y",
        // Unknown kinds of reply.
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
        // New fields precede the tag. In an error they also precede the description, so they go at
        // the fourth space, after `E`, the opcode, the key and the code.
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
    // Each reply, and the value that an unknown word in place of its `*` is read as.
    for (line, known) in [
        ("I k held 5 1 0 - a:1 age=1 state=*", "held"),
        ("I k held 5 1 0 - a:1 mode=* age=1", "exclusive"),
        ("w k 1 1 - a:1 mode=*", "exclusive"),
        ("D k 6 mode=*", "exclusive"),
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
fn longest_timeout_reply_fits_in_a_line() {
    // The text fields and the tag have their greatest lengths, and every byte that can be escaped
    // is. The other numbers are at least as long as any that a server sends.
    let key = "%00".repeat(limits::KEY_BYTES);
    let name = "%00".repeat(limits::NAME_BYTES);
    let value = "%00".repeat(limits::VALUE_BYTES);
    let address = "a".repeat(limits::ADDRESS_BYTES);
    let user = "u".repeat(limits::USER_BYTES);
    let long = i64::MAX;
    let int = u32::MAX;
    let tag = format!("#{}.{}", u64::MAX, u32::MAX);

    let grant = format!("age={int}.001 user={user} state=outranked evicted=1 free_in={int}.001");
    let weights = format!("limit={int} weight={int} holders={int} held_weight={long}");
    let options = format!("{weights} value={value} {grant} {tag}");
    let holder = format!("token={long} remaining={int}.001 waiters={long} name={name}");
    let line = format!("T {key} position={int} {holder} address={address} {options}");

    assert!(Reply::parse(line.as_bytes()).is_some());
    assert!(line.len() < limits::LINE_BYTES);
}
