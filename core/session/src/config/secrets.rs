//! The format of secret files, which clients and servers share: one secret per line.

use fairlock_protocol::limits::SECRET_BYTES;

/// The limit on the secrets in a file and on the passwords of a user. A failed login or peer
/// handshake is checked against each of them.
pub const MAX_SECRETS: usize = 4;

/// A line that is shorter than this must be set apart by blank lines. See [`has_fragment`].
const SHORT_LINE_BYTES: usize = 16;

/// Some Windows programs start a UTF-8 file with this invisible character.
pub const BYTE_ORDER_MARK: &str = "\u{feff}";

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

    // Stripping the mark would change the secret on one side of a connection before the other.
    if text.contains(BYTE_ORDER_MARK) {
        return Err("the text has a byte order mark; save it as UTF-8 without one".to_owned());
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
    if let Some(format) = other_format(&lines) {
        return Err(format!(
            "this looks like {format}, of which every line would be a secret; write only the \
             secrets, such as the output of `openssl rand -hex 32`"
        ));
    }
    if lines.len() > MAX_SECRETS {
        return Err(format!("more than {MAX_SECRETS} secrets, one per line"));
    }

    Ok(lines.into_iter().map(str::to_owned).collect())
}

/// Names the format of a file that has lines which anyone can guess, such as `DEBUG_LOGGING=false`.
fn other_format(lines: &[&str]) -> Option<&'static str> {
    // A single line contains the secret, whatever surrounds it.
    if lines.len() == 1 {
        return None;
    }

    let lines = lines.iter().map(|line| line.trim());
    if lines.clone().any(|line| line.starts_with("-----BEGIN ")) {
        Some("a PEM file")
    } else if lines.clone().any(is_configuration) {
        Some("a configuration file")
    } else {
        // A random password can resemble an assignment, but two in one file seldom do.
        let assignments = lines.filter(|line| is_assignment(line)).count();
        (assignments > 1).then_some("a .env file")
    }
}

/// Returns whether `line` is `[section]`, `name:`, `name: value`, `name = value` or a comment.
fn is_configuration(line: &str) -> bool {
    let section = line
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    let entry = line.split_once(": ").or_else(|| line.split_once(" = "));
    let names = [section, line.strip_suffix(':'), entry.map(|(name, _)| name)];
    line.starts_with("// ") || names.into_iter().flatten().any(is_name)
}

/// Returns whether `line` is `NAME=value` or `export NAME=value`.
fn is_assignment(line: &str) -> bool {
    let line = line.strip_prefix("export ").unwrap_or(line);
    // A second `=` is the padding of Base64 or Base32.
    line.split_once('=')
        .is_some_and(|(name, value)| is_name(name) && !value.starts_with('='))
}

/// Returns whether `text` looks like the name of a setting rather than like random characters: it
/// has no digit, unless it is like `S3_BUCKET`.
fn is_name(text: &str) -> bool {
    let allows_digits = text.contains('_') && !text.contains(char::is_lowercase);
    let is_allowed = |c: char| {
        c.is_ascii_alphabetic() || "_.-".contains(c) || (allows_digits && c.is_ascii_digit())
    };
    text.len() >= 3 && text.chars().all(is_allowed)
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
    fn refuses_byte_order_mark() {
        let error = parse_secrets("\u{feff}sesame\n").unwrap_err();
        assert!(error.contains("byte order mark") && !error.contains("sesame"));
    }

    /// No short line touches another here, so that only their form can give the file away.
    #[test]
    fn refuses_other_formats() {
        let pem = "-----BEGIN PRIVATE KEY-----\nsesame0123456789\n-----END PRIVATE KEY-----\n";
        for (text, format) in [
            (pem, "PEM"),
            ("FAIRLOCK_SECRET=sesame\n\nDEBUG=\n", ".env"),
            ("fairlock_secret=sesame\nS3_BUCKET=backups\n", ".env"),
            (
                "[fairlock-production]\nsecret=sesame0123456789\n",
                "configuration",
            ),
            (
                "fairlock_credentials:\n  - sesame0123456789\n",
                "configuration",
            ),
            (
                "sesame0123456789\nusername: fairlock-prod\n",
                "configuration",
            ),
            ("// rotated in January\nsesame0123456789\n", "configuration"),
            ("FAIRLOCK_SECRET=sesame\nFAIRLOCK_TLS=false\n", ".env"),
            (
                "FAIRLOCK_SECRET=sesame\r\n\r\nFAIRLOCK_NAMESPACE=\r\n",
                ".env",
            ),
            ("export SECRET='sesame'\nexport DEBUG=true\n", ".env"),
            ("lock.secret = sesame\nlock.port = 7420\n", "configuration"),
            (
                "lock-secret: sesame\nenvironment: production\n",
                "configuration",
            ),
        ] {
            let error = parse_secrets(text).expect_err(text);
            assert!(error.contains(format), "{error}");
            assert!(!error.contains("sesame"), "{error}");
        }
    }

    #[test]
    fn accepts_appended_secret() {
        for text in [
            // Base64, its variant for URLs, and Base32, all with padding.
            "c2VzYW1lIHNlc2FtZQ==\nb3BlbiBzZXNhbWUgMTI=\n",
            "c2VzYW1l_HNlc2FtZQ==\nb3BlbiBz_XNhbWUgMTI=\n",
            "ONSXGYLNMUQDCMRT====\nN5YGK3RAONSXGYLN====\n",
            // A client's logins.
            "billing:0123456789abcdef\nbilling:fedcba9876543210\n",
            // Generated passwords that contain `=`. One may even resemble an assignment.
            "k9Tq=Vx7!mPz2#Lw8Rb4\nZ3_a=8Hn$Qe5%Yc1uJd6\n",
            "aBc=x9!k2#Lm0pQ7z\n0123456789abcdef\n",
        ] {
            assert_eq!(parse_secrets(text).expect(text).len(), 2);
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
