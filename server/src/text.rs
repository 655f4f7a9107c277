//! Terminal output: escaping of untrusted text, and aligned tables.

pub(crate) use fairlock::__internal::format_duration as duration;
use fairlock::__internal::{escape_line, is_printable, shorten};
use std::fmt::Write as _;
use std::io::{self, Write};
use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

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

/// Prepares an argument for an error message: masks the parts of an address that may contain a
/// password (user information and query), and shortens long input.
pub(crate) fn redact(input: &str) -> String {
    let at_sign = input.rfind('@');
    let question_mark = input.find('?');
    let visible = at_sign.unwrap_or(0)..question_mark.unwrap_or(input.len());
    // If a `?` precedes the last `@`, either could be part of the password, so mask everything.
    let Some(host) = input.get(visible) else {
        return "***".to_owned();
    };

    let user_mask = if at_sign.is_some() { "***" } else { "" };
    let query_mask = if question_mark.is_some() { "?***" } else { "" };
    shorten(&format!("{user_mask}{host}{query_mask}"))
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

/// Shortens text to at most `width` terminal columns, by replacing its middle with an ellipsis.
/// The end is kept because names usually differ there.
fn elide(text: &str, width: usize) -> String {
    if text.width() <= width {
        return text.to_owned();
    }

    let tail_width = width / 2;
    let head_width = width - tail_width - 1;
    let boundaries = || text.char_indices().map(|(index, _)| index);
    let head = boundaries()
        .map(|end| &text[..end])
        .take_while(|head| head.width() <= head_width)
        .last()
        .unwrap_or_default();
    let tail = boundaries()
        .rev()
        .map(|start| &text[start..])
        .take_while(|tail| tail.width() <= tail_width)
        .last()
        .unwrap_or_default();

    // A combining mark that has lost its letter would attach to the ellipsis.
    let tail = tail.trim_start_matches(|c: char| c.width() == Some(0));
    format!("{head}…{tail}")
}

const COLUMN_GAP: &str = "  ";
/// If the table does not fit with columns shortened to this width, the first column moves to a line
/// of its own.
const PREFERRED_WIDTH: usize = 32;
/// No column is shortened below this width, even if the table then does not fit.
const MIN_WIDTH: usize = 8;

/// What happens to a column if its table is too wide.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Overflow {
    /// It stays complete.
    Keep,
    /// It is omitted.
    Omit,
    /// It is shortened, or omitted if all of its cells are `-`.
    Shorten,
}

/// A table with aligned columns. Put long values in the last column, which is not padded.
pub(crate) struct TextTable<const N: usize> {
    /// In terminal columns, of which a CJK character takes two. Zero for a column that is omitted.
    widths: [usize; N],
    right_aligned: [bool; N],
    first_column_on_own_line: bool,
    rows: Vec<[String; N]>,
}

impl<const N: usize> TextTable<N> {
    /// Creates a table. A heading that starts with `>` marks a right-aligned column.
    pub(crate) fn new(headings: [&str; N]) -> TextTable<N> {
        let mut table = TextTable {
            widths: [0; N],
            right_aligned: headings.map(|heading| heading.starts_with('>')),
            first_column_on_own_line: false,
            rows: Vec::new(),
        };
        table.push(headings.map(|heading| heading.trim_start_matches('>').to_owned()));
        table
    }

    pub(crate) fn push(&mut self, row: [String; N]) {
        for (width, cell) in self.widths.iter_mut().zip(&row) {
            *width = (*width).max(cell.width());
        }
        self.rows.push(row);
    }

    /// Narrows the table to a width of `limit`, as far as `overflow` allows. The first column stays
    /// complete, but may get a line of its own.
    pub(crate) fn fit(&mut self, limit: usize, overflow: [Overflow; N]) {
        debug_assert!(overflow[0] == Overflow::Keep);
        if self.width() <= limit {
            return;
        }

        // First, omit the columns that are optional or blank.
        for (column, width) in self.widths.iter_mut().enumerate() {
            let is_blank = || self.rows[1..].iter().all(|row| row[column] == "-");
            match overflow[column] {
                Overflow::Omit => *width = 0,
                Overflow::Shorten if is_blank() => *width = 0,
                Overflow::Shorten | Overflow::Keep => {}
            }
        }

        // Then shorten columns moderately. If that is not enough, start again with the first column
        // on a line of its own.
        let full_widths = self.widths;
        if !self.shorten(limit, overflow, PREFERRED_WIDTH) {
            self.widths = full_widths;
            self.first_column_on_own_line = true;
            self.shorten(limit, overflow, MIN_WIDTH);
        }
    }

    /// Shortens the widest columns, down to `min_width`. Returns whether the table then fits.
    fn shorten(&mut self, limit: usize, overflow: [Overflow; N], min_width: usize) -> bool {
        while self.width() > limit {
            let columns = (0..N).filter(|&column| overflow[column] == Overflow::Shorten);
            match columns.max_by_key(|&column| self.widths[column]) {
                Some(widest) if self.widths[widest] > min_width => self.widths[widest] -= 1,
                _ => return false,
            }
        }
        true
    }

    /// Returns the width of a row, without the first column if that has its own line.
    fn width(&self) -> usize {
        let shown = self.widths[1..].iter().filter(|&&width| width > 0);
        let rest: usize = shown.map(|width| COLUMN_GAP.len() + width).sum();
        if self.first_column_on_own_line {
            rest
        } else {
            self.widths[0] + rest
        }
    }

    /// Writes and clears the buffered rows.
    pub(crate) fn write(&mut self, out: &mut impl Write) -> io::Result<()> {
        let last = self.widths.iter().rposition(|&width| width > 0);
        for row in self.rows.drain(..) {
            for (column, (cell, width)) in row.iter().zip(self.widths).enumerate() {
                if width == 0 {
                    continue;
                }

                let gap = if column == 0 { "" } else { COLUMN_GAP };
                let cell = elide(cell, width);
                // Pad by hand, because `write!` would count characters rather than terminal
                // columns.
                let padding = " ".repeat(width.saturating_sub(cell.width()));
                if column == 0 && self.first_column_on_own_line {
                    writeln!(out, "{cell}")?;
                } else if self.right_aligned[column] {
                    write!(out, "{gap}{padding}{cell}")?;
                } else if Some(column) == last {
                    write!(out, "{gap}{cell}")?;
                } else {
                    write!(out, "{gap}{cell}{padding}")?;
                }
            }
            writeln!(out)?;
        }
        Ok(())
    }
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

    #[test]
    fn aligns_columns() {
        let mut table = TextTable::new([">N", "NAME", "KEY"]);
        table.push(["1".into(), "é".into(), "k".into()]);
        table.push(["10".into(), "longer".into(), "k2".into()]);

        let mut out = Vec::new();
        table.write(&mut out).expect("write table");
        assert_eq!(
            String::from_utf8_lossy(&out),
            " N  NAME    KEY\n 1  é       k\n10  longer  k2\n"
        );
    }

    #[test]
    fn fits_a_narrow_terminal() {
        use Overflow::{Keep, Omit, Shorten};

        let key = "k".repeat(20);
        let value = "0123456789".repeat(4);

        // Each case is a terminal width and the expected row.
        for (limit, row) in [
            // The whole table fits exactly.
            (75, format!("{key}  12345  -     {value}")),
            // The optional column and the blank one are omitted.
            (74, format!("{key}  {value}")),
            // The value is shortened, down to `PREFERRED_WIDTH`.
            (54, format!("{key}  {}…{}", &value[..15], &value[24..])),
            // Below that, the key gets a line of its own.
            (53, format!("{key}\n  {value}")),
            (12, format!("{key}\n  0123…56789")),
            // The value keeps `MIN_WIDTH` even if it does not fit.
            (1, format!("{key}\n  012…6789")),
        ] {
            let mut table = TextTable::new(["KEY", "TOKEN", "USER", "VALUE"]);
            table.push([&key, "12345", "-", &value].map(str::to_owned));
            table.fit(limit, [Keep, Omit, Shorten, Shorten]);

            let mut out = Vec::new();
            table.write(&mut out).expect("write table");
            let out = String::from_utf8_lossy(&out);
            assert!(out.ends_with(&format!("VALUE\n{row}\n")), "{limit}:\n{out}");
        }
    }

    fn render<const N: usize>(mut table: TextTable<N>) -> String {
        let mut out = Vec::new();
        table.write(&mut out).expect("write table");
        String::from_utf8(out).expect("valid UTF-8")
    }

    #[test]
    fn pads_by_display_width() {
        let mut table = TextTable::new(["KEY", ">RIGHT", "LAST"]);
        table.push(["注文:42", "在庫", "a"].map(str::to_owned));
        table.push(["cafe\u{301}", "e\u{301}", "b"].map(str::to_owned));
        table.push(["🔒", "x", "c"].map(str::to_owned));

        let expected = [
            "KEY      RIGHT  LAST",
            "注文:42   在庫  a",
            "cafe\u{301}         e\u{301}  b",
            "🔒           x  c",
        ];
        assert_eq!(render(table).lines().collect::<Vec<_>>(), expected);
    }

    #[test]
    fn elides_by_display_width() {
        for (text, width, output) in [
            ("一二三四五", 10, "一二三四五"),
            ("一二三四五", 9, "一二…四五"),
            // Half of a wide character does not fit.
            ("一二三四五", 8, "一…四五"),
            ("cafe\u{301}", 4, "cafe\u{301}"),
            // An accent is kept or dropped with its letter.
            ("ae\u{301}xxe\u{301}yz", 5, "ae\u{301}…yz"),
        ] {
            assert_eq!(elide(text, width), output);
        }
    }

    #[test]
    fn fits_wide_characters_to_a_terminal() {
        use Overflow::{Keep, Shorten};

        let mut table = TextTable::new(["KEY", "NAME", "STATE"]);
        table.push(["注文", "一二三四五六七八九十", "held"].map(str::to_owned));
        table.fit(19, [Keep, Shorten, Keep]);

        assert_eq!(
            render(table),
            "KEY\n  NAME        STATE\n注文\n  一二…九十   held\n"
        );
    }
}
