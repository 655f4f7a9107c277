//! Tables with aligned columns, which can be fitted to a terminal.

use std::io::{self, Write};
use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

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
    /// Whether all cells of a column are `-`.
    is_blank: [bool; N],
    rows: Vec<[String; N]>,
}

impl<const N: usize> TextTable<N> {
    /// Creates a table. A heading that starts with `>` marks a right-aligned column.
    pub(crate) fn new(headings: [&str; N]) -> TextTable<N> {
        let titles = headings.map(|heading| heading.trim_start_matches('>'));
        TextTable {
            widths: titles.map(UnicodeWidthStr::width),
            right_aligned: headings.map(|heading| heading.starts_with('>')),
            first_column_on_own_line: false,
            is_blank: [true; N],
            rows: vec![titles.map(str::to_owned)],
        }
    }

    pub(crate) fn push(&mut self, row: [String; N]) {
        self.measure(&row);
        self.rows.push(row);
    }

    /// Makes room for a row without buffering it. Pass it to [`Self::write_row`] later.
    pub(crate) fn measure(&mut self, row: &[String; N]) {
        for (column, cell) in row.iter().enumerate() {
            self.widths[column] = self.widths[column].max(cell.width());
            self.is_blank[column] &= cell == "-";
        }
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
            match overflow[column] {
                Overflow::Omit => *width = 0,
                Overflow::Shorten if self.is_blank[column] => *width = 0,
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

    /// Writes the headings and the buffered rows.
    pub(crate) fn write(&self, out: &mut impl Write) -> io::Result<()> {
        for row in &self.rows {
            self.write_row(out, row)?;
        }
        Ok(())
    }

    /// Writes a row that has been measured.
    pub(crate) fn write_row(&self, out: &mut impl Write, row: &[String; N]) -> io::Result<()> {
        let last = self.widths.iter().rposition(|&width| width > 0);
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
        writeln!(out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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

    fn render<const N: usize>(table: TextTable<N>) -> String {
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
