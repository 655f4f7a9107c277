//! The format of secret files, which clients and servers share: one secret per line.

use fairlock_protocol::limits::SECRET_BYTES;

/// The limit on the secrets in a file and on the passwords of a user. A failed login or peer
/// handshake is checked against each of them.
pub const MAX_SECRETS: usize = 4;

/// A line that is shorter than this must be set apart by blank lines. See [`has_fragment`].
const SHORT_LINE_BYTES: usize = 16;

/// Returns the secrets in the text of a file or a variable: the lines that are not blank.
pub fn secret_lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.trim().is_empty())
}

/// Returns the secrets in a file's text. There is at least one. Errors never quote the text.
pub fn parse_secrets(text: &str) -> Result<Vec<String>, String> {
    let lines: Vec<_> = secret_lines(text).collect();
    if lines.is_empty() || lines.iter().any(|line| line.len() > SECRET_BYTES) {
        return Err(format!(
            "a secret must be between 1 and {SECRET_BYTES} bytes long"
        ));
    }

    // A line that was meant as a comment must not become a secret that anyone can guess.
    if lines.iter().any(|line| line.trim_start().starts_with('#')) {
        return Err("a line starts with `#`, but comments are not supported".to_owned());
    }
    if has_fragment(text) {
        return Err(format!(
            "a line of under {SHORT_LINE_BYTES} bytes is next to another, as in a wrapped value, \
             YAML or JSON; write each secret alone on one line, with a blank line between two"
        ));
    }
    if lines.len() > MAX_SECRETS {
        return Err(format!("more than {MAX_SECRETS} secrets, one per line"));
    }

    Ok(lines.into_iter().map(str::to_owned).collect())
}

/// Returns whether a short line is next to another line that is not blank. The short line may be
/// the end of a wrapped value, such as `Qw==`, or syntax, such as `---` or `{`. Accepting it would
/// create a secret that anyone can guess.
fn has_fragment(text: &str) -> bool {
    let lengths = text.lines().map(|line| line.trim().len());
    let mut pairs = lengths.clone().zip(lengths.skip(1));
    pairs.any(|(line, next)| (1..SHORT_LINE_BYTES).contains(&line.min(next)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_one_secret_per_line() {
        let read = |contents: &[u8]| parse_secrets(str::from_utf8(contents).unwrap());
        assert_eq!(read(b"\na b#\r\n \nc").unwrap(), ["a b#", "c"]);

        // The errors must not quote a secret.
        for (contents, expected) in [
            (&b""[..], "between 1 and 512"),
            (b" \n", "between 1 and 512"),
            (&[b'x'; 513], "between 1 and 512"),
            (b"sesame\n# the old one", "comments"),
            (b"a\n\nb\n\nc\n\nd\n\nsesame", "more than 4"),
        ] {
            let error = read(contents).unwrap_err();
            assert!(error.contains(expected) && !error.contains("sesame"));
        }
    }

    #[test]
    fn short_line_must_not_touch_another() {
        let line = |len| "x".repeat(len);
        for text in [
            // A long value is wrapped, which leaves a short last line.
            format!("{}\nQw==\n", line(64)),
            format!("{}\nsesame00\n", line(76)),
            format!("{}\nc0de\n", line(60)),
            format!("{}\nsesame\n", line(80)),
            format!("{}\nsesame\n", line(40)),
            // A line is one byte too short, not counting the surrounding whitespace.
            format!("{}\r\n{}\r\n", line(15), line(16)),
            format!("{}\n  {}  \n", line(16), line(15)),
            // The file is YAML or JSON.
            format!("---\nsecret: {}\n", line(32)),
            format!("{{\n  \"secret\": \"{}\"\n}}\n", line(32)),
            // Both lines are short.
            "open\nsesame".to_owned(),
        ] {
            let error = parse_secrets(&text).expect_err(&text);
            assert!(error.contains("blank line"), "{error}");
            assert!(!error.contains("sesame"), "{error}");
        }

        // Lines of 16 bytes may be adjacent, and a blank line sets a shorter one apart.
        for text in [
            format!("{}\n{}\n", line(16), line(16)),
            format!("{}\n\nsesame\n", line(64)),
            format!("sesame\r\n \r\n{}\r\n", line(64)),
        ] {
            assert_eq!(parse_secrets(&text).unwrap().len(), 2, "{text}");
        }
    }
}
