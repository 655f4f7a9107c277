//! The types of single fields: keys, names, durations and codes.

use super::text;
use crate::codec::Encode;
use crate::*;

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
}

#[test]
fn keys_are_compact_and_behave_alike_inline_and_on_the_heap() {
    // Every lock contains a key, so its size matters. This leaves 8 bytes above the current size.
    const MAX_SIZE: usize = 32;
    // The longest key that is stored inline.
    const INLINE_BYTES: usize = 22;
    assert!(size_of::<Key>() <= MAX_SIZE);

    let around_the_limit = INLINE_BYTES..=INLINE_BYTES + 3;
    for length in around_the_limit.chain([1, limits::KEY_BYTES]) {
        let bytes = vec![b'k'; length];
        let key = Key::new(&bytes).expect("a key");
        assert_eq!(*key.encoded(), *bytes);
        assert_eq!(key.bytes(), bytes);
        assert_eq!(key, key.clone());

        let lower = Key::new(b"j").expect("a key");
        assert_eq!(key.cmp(&lower), std::cmp::Ordering::Greater);
    }
}

#[test]
fn lengths_of_keys_values_and_names_are_bounded() {
    assert_eq!(Key::new(b""), Err(EscapeError::Empty));
    assert_eq!(
        Key::new(&[0; limits::KEY_BYTES + 1]),
        Err(EscapeError::TooLong)
    );
    assert_eq!(
        Value::new(&[0; limits::VALUE_BYTES + 1]),
        Err(EscapeError::TooLong)
    );

    // A long name is truncated instead of rejected.
    let mut long = Vec::new();
    NameRef::encode(&[b' '; limits::NAME_BYTES + 1], &mut long);
    let name = NameRef::parse(&long).expect("a name");
    assert_eq!(name.decode(), Some(vec![b' '; limits::NAME_BYTES]));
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
fn durations_convert_without_wrapping_or_rounding_down() {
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

    // This is 2⁶⁴ ms, which would wrap to zero.
    assert_eq!(Millis::parse(b"18446744073709551.616"), None);

    // A `Duration` is rounded up, and saturates.
    assert_eq!(
        Millis::at_least(std::time::Duration::from_micros(1)),
        Millis(1)
    );
    assert_eq!(Millis::at_least(std::time::Duration::MAX), Millis(u64::MAX));
}

#[test]
fn error_codes_and_opcodes_round_trip() {
    for code in ErrorCode::ALL {
        assert_eq!(ErrorCode::parse(code.as_str()), Some(code));
    }

    // Exactly these letters are opcodes.
    for byte in 0..=255u8 {
        let expected = b"ABCDGHIKLOPRSW".contains(&byte).then_some(byte);
        assert_eq!(Opcode::from_byte(byte).map(Opcode::as_byte), expected);
    }
}
