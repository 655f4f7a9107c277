//! Escapes and quotes untrusted text, such as keys and client names.

use fairlock::__internal::{escape_line, is_printable};
use std::fmt::Write as _;

/// Percent-encodes invalid UTF-8, whitespace, `%` and unprintable characters.
pub(crate) fn escape(bytes: &[u8]) -> String {
    let mut output = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            if is_printable(c) && c != ' ' && c != '%' {
                output.push(c);
            } else {
                let mut buffer = [0; 4];
                percent_encode(c.encode_utf8(&mut buffer).as_bytes(), &mut output);
            }
        }
        percent_encode(chunk.invalid(), &mut output);
    }
    output
}

/// Formats a key as a shell argument, or percent-encodes it if it is unprintable.
pub(crate) fn key(bytes: &[u8]) -> String {
    let text = match str::from_utf8(bytes) {
        Ok(text) if text.chars().all(is_printable) => text,
        _ => return escape(bytes),
    };

    let is_literal = |c: char| c.is_alphanumeric() || "%+,-./:=@_".contains(c);
    if text.chars().all(is_literal) && !text.starts_with('=') {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', "'\\''"))
}

/// Quotes bytes as `$'...'` for bash, zsh and ksh. Returns `None` if they contain NUL.
pub(crate) fn ansi_c_quote(bytes: &[u8]) -> Option<String> {
    let mut output = String::from("$'");
    for byte in bytes {
        match byte {
            0 => return None,
            b'\'' | b'\\' => output.extend(['\\', char::from(*byte)]),
            b' '..=b'~' => output.push(char::from(*byte)),
            // Always three octal digits, because the next character may be a digit.
            _ => {
                let _ = write!(output, "\\{byte:03o}");
            }
        }
    }
    output.push('\'');
    Some(output)
}

/// Percent-decodes `text`. Returns `None` if it contains no escapes.
pub(crate) fn unescape(text: &[u8]) -> Option<Vec<u8>> {
    let bytes: Vec<u8> = percent_encoding::percent_decode(text).collect();
    (bytes != text).then_some(bytes)
}

fn percent_encode(bytes: &[u8], output: &mut String) {
    for byte in bytes {
        let _ = write!(output, "%{byte:02X}");
    }
}

/// Escapes the characters in a message of several lines that could manipulate a terminal.
pub(crate) fn sanitize(text: &str) -> String {
    let lines: Vec<_> = text.split('\n').map(escape_line).collect();
    lines.join("\n")
}

/// Returns printable text unchanged, and percent-encodes anything else.
pub(crate) fn line(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if text.chars().all(is_printable) => text.to_owned(),
        _ => escape(bytes),
    }
}

/// Formats a client name, or `-` if there is none.
pub(crate) fn name(name: Option<&[u8]>) -> String {
    name.map_or_else(|| "-".to_owned(), escape)
}

/// Formats a user name, or `-` if the client did not log in as a user.
pub(crate) fn user(name: Option<&str>) -> String {
    self::name(name.map(str::as_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_unprintable_bytes() {
        for (bytes, output) in [
            (&b"order:42"[..], "order:42"),
            ("café/日本".as_bytes(), "café/日本"),
            (b"a b", "a%20b"),
            (b"100%", "100%25"),
            (b"line\nend\0", "line%0Aend%00"),
            (b"\x1b[31mred", "%1B[31mred"),
            (b"\xff\xfe", "%FF%FE"),
            (b"\xe2\x82", "%E2%82"),
            ("\u{202e}evil".as_bytes(), "%E2%80%AEevil"),
            ("\u{85}".as_bytes(), "%C2%85"),
            ("\u{a0}".as_bytes(), "%C2%A0"),
        ] {
            assert_eq!(escape(bytes), output);
        }

        // No single byte produces whitespace or a control character.
        for byte in 0..=u8::MAX {
            assert!(
                escape(&[byte]).chars().all(|c| c.is_ascii_graphic()),
                "{byte}"
            );
        }
    }

    #[test]
    fn quotes_keys_for_the_shell() {
        for (bytes, output) in [
            (&b"order:42"[..], "order:42"),
            ("café/日本".as_bytes(), "café/日本"),
            (b"key with spaces", "'key with spaces'"),
            (b"100%", "100%"),
            (b"it's $HOME", "'it'\\''s $HOME'"),
            (b"~/*", "'~/*'"),
            (b"=ls", "'=ls'"),
            (b"a b\nc", "a%20b%0Ac"),
            (b"\xff", "%FF"),
            ("\u{202e}evil".as_bytes(), "%E2%80%AEevil"),
        ] {
            assert_eq!(key(bytes), output);

            // Only the unprintable keys are percent-encoded, and decoding restores them.
            let is_encoded = matches!(bytes, b"a b\nc" | b"\xff") || bytes.starts_with(b"\xe2");
            let decoded = is_encoded.then(|| bytes.to_vec());
            assert_eq!(unescape(output.as_bytes()), decoded, "{output}");
        }

        // An incomplete escape is not decoded.
        assert_eq!(unescape(b"100%2"), None);

        assert_eq!(
            ansi_c_quote(b"it's\n\xff1\\").as_deref(),
            Some("$'it\\'s\\012\\3771\\\\'")
        );
        assert_eq!(ansi_c_quote(b"a\0"), None);
    }

    #[test]
    fn sanitizes_control_characters() {
        assert_eq!(
            sanitize("100 % of \u{1b}[2K\r\u{9b}31m \u{202e}café\t\u{7}."),
            "100 % of \\u{1b}[2K\\u{d}\\u{9b}31m \\u{202e}café\\u{9}\\u{7}."
        );
    }
}
