//! Makes text from the network safe for terminals and logs.

use std::fmt::Write;

/// Returns whether a terminal shows `c` as itself. False for control, bidirectional and zero-width
/// characters, and for all whitespace but the space.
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

#[cfg(test)]
mod tests {
    use super::*;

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
