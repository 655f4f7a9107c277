//! Text for terminals and logs: escaping of input from the network, and durations.

use fairlock_protocol::Key;
use std::fmt::Write;
use std::time::Duration;

/// Returns whether a terminal shows `c` as itself. False for control, bidirectional and the common
/// zero-width characters, and for all whitespace but the space.
pub fn is_printable(c: char) -> bool {
    let invisible = matches!(c,
        '\u{AD}' | '\u{61C}' | '\u{180E}' | '\u{200B}'..='\u{200F}' | '\u{202A}'..='\u{202E}'
        | '\u{2060}'..='\u{206F}' | '\u{FEFF}' | '\u{FFF9}'..='\u{FFFB}' | '\u{E0000}'..='\u{E0FFF}');
    c == ' ' || !(invisible || c.is_control() || c.is_whitespace())
}

/// Replaces unprintable characters, including newlines, with escapes such as `\u{1b}`.
pub fn escape_line(text: &str) -> String {
    replace_unprintable(text, |c, output| output.extend(c.escape_unicode()))
}

/// Escapes the unprintable characters in compact JSON, whose value stays the same. Encoders
/// usually escape only ASCII control characters.
pub fn escape_json(json: &str) -> String {
    replace_unprintable(json, |c, output| {
        for unit in c.encode_utf16(&mut [0; 2]) {
            let _ = write!(output, "\\u{unit:04x}");
        }
    })
}

fn replace_unprintable(text: &str, escape: impl Fn(char, &mut String)) -> String {
    let mut output = String::with_capacity(text.len());
    for c in text.chars() {
        if is_printable(c) {
            output.push(c);
        } else {
            escape(c, &mut output);
        }
    }
    output
}

/// Omits the middle of a text of more than 60 characters. Keys often differ only at the end.
pub fn shorten(text: &str) -> String {
    const HEAD: usize = 20;
    const TAIL: usize = 40;

    let mut chars: Vec<char> = text.chars().collect();
    if chars.len() > HEAD + TAIL {
        chars.splice(HEAD..chars.len() - TAIL, ['…']);
    }
    chars.into_iter().collect()
}

/// Quotes a key or a reply line, and shortens it if it is long.
pub(crate) fn quote(bytes: &[u8]) -> String {
    format!("{:?}", shorten(&String::from_utf8_lossy(bytes)))
}

pub(crate) fn quote_key(key: &Key) -> String {
    quote(key.bytes())
}

/// Formats a duration with at most two units, such as `4.2s`, `3m05s` or `2d07h`.
pub fn format_duration(time: Duration) -> String {
    const MINUTE: u64 = 60;
    const HOUR: u64 = 60 * MINUTE;
    const DAY: u64 = 24 * HOUR;

    let seconds = time.as_secs();
    match seconds {
        ..MINUTE => format!("{seconds}.{}s", time.subsec_millis() / 100),
        MINUTE..HOUR => format!("{}m{:02}s", seconds / MINUTE, seconds % MINUTE),
        HOUR..DAY => format!("{}h{:02}m", seconds / HOUR, seconds % HOUR / MINUTE),
        DAY.. => format!("{}d{:02}h", seconds / DAY, seconds % DAY / HOUR),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_at_most_two_units() {
        let formatted = [4_290, 59_999, 185_000, 3_660_000, 198_000_000]
            .map(|millis| format_duration(Duration::from_millis(millis)));
        assert_eq!(formatted, ["4.2s", "59.9s", "3m05s", "1h01m", "2d07h"]);
    }

    #[test]
    fn long_keys_keep_both_ends() {
        assert_eq!(quote(b"order:42"), "\"order:42\"");
        assert_eq!(quote(&[b'x'; 60]), format!("\"{}\"", "x".repeat(60)));

        // A longer key keeps its first 20 and last 40 characters, whatever their size in bytes.
        for filler in ["x", "é"] {
            let key = format!("/srv/{}/7.csv", filler.repeat(200));
            let expected = format!("\"/srv/{}…{}/7.csv\"", filler.repeat(15), filler.repeat(34));
            assert_eq!(quote(key.as_bytes()), expected);
        }
    }

    #[test]
    fn escapes_unprintable_characters() {
        assert_eq!(
            escape_line("100 % of \u{1b}[2K\n\u{9b}31m \u{202e}café\t"),
            r"100 % of \u{1b}[2K\u{a}\u{9b}31m \u{202e}café\u{9}"
        );
        assert_eq!(
            escape_json("[\"é \u{7f}\u{9b}\u{202e}\u{e0001}\"]"),
            r#"["é \u007f\u009b\u202e\udb40\udc01"]"#
        );
    }
}
