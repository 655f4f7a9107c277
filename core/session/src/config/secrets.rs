//! The format of secret files, which clients and servers share: one secret per line.

use fairlock_protocol::limits::SECRET_BYTES;

/// The limit on the secrets in a file and on the passwords of a user. A failed login or peer
/// handshake is checked against each of them.
pub const MAX_SECRETS: usize = 4;

/// Returns the secrets in the text of a file or a variable: the lines that are not blank.
pub fn secret_lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.trim().is_empty())
}

/// Returns the secrets in a file's text. There is at least one. Errors never quote the text.
pub fn parse_secrets(text: &str) -> Result<Vec<String>, String> {
    let lines: Vec<_> = secret_lines(text).collect();
    if lines.is_empty() || lines.iter().any(|line| line.len() > SECRET_BYTES) {
        Err(format!(
            "a secret must be between 1 and {SECRET_BYTES} bytes long"
        ))
    } else if lines.iter().any(|line| line.trim_start().starts_with('#')) {
        // A line that was meant as a comment must not become a secret that anyone can guess.
        Err("a line starts with `#`, but comments are not supported".to_owned())
    } else if is_wrapped(text) {
        Err(
            "a short line looks like the end of a wrapped value; join the lines, or put a \
             blank line between two secrets"
                .to_owned(),
        )
    } else if lines.len() > MAX_SECRETS {
        Err(format!("more than {MAX_SECRETS} secrets, one per line"))
    } else {
        Ok(lines.into_iter().map(str::to_owned).collect())
    }
}

/// Tools such as `xxd`, `openssl` and `base64` wrap their output at 60 columns or more. A short
/// last line, such as `Qw==`, would become a secret that anyone can guess.
fn is_wrapped(text: &str) -> bool {
    let mut pairs = text.lines().zip(text.lines().skip(1));
    pairs.any(|(line, next)| line.len() >= 60 && (1..16).contains(&next.trim().len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_one_secret_per_line() {
        let read = |contents: &[u8]| parse_secrets(str::from_utf8(contents).unwrap());
        assert_eq!(read(b"\na b#\r\n \nc").unwrap(), ["a b#", "c"]);
        let wrapped = |len, rest: &str| format!("{}\n{rest}\n", "x".repeat(len)).into_bytes();
        assert_eq!(read(&wrapped(64, "\npassword")).unwrap().len(), 2);
        assert_eq!(read(&wrapped(64, &"y".repeat(64))).unwrap().len(), 2);
        for (contents, expected) in [
            (&b""[..], "between 1 and 512"),
            (b" \n", "between 1 and 512"),
            (&[b'x'; 513], "between 1 and 512"),
            (b"sesame\n# the old one", "comments"),
            (&wrapped(64, "Qw==")[..], "wrapped"),
            (&wrapped(76, "sesame00")[..], "wrapped"),
            (&wrapped(60, "c0de")[..], "wrapped"),
            (&wrapped(80, "sesame")[..], "wrapped"),
            (b"a\nb\nc\nd\nsesame", "more than 4"),
        ] {
            let error = read(contents).unwrap_err();
            assert!(error.contains(expected) && !error.contains("sesame"));
        }
    }
}
