//! Recognizes placeholders and password hashes, which are mistakes where a secret is expected.
//!
//! Only servers refuse them. A client gains no protection from that, and must still log in to a
//! server whose secret is being replaced.

/// The delimiters of variables, commands and template expressions. A random secret practically
/// never starts and ends with a pair of them.
const EXPRESSIONS: [(&str, &str); 6] = [
    ("${", "}"),
    ("$(", ")"),
    ("%{", "}"),
    ("#{", "}"),
    ("{{", "}}"),
    ("<%", "%>"),
];

/// Delimiters that a random secret can have too, so they count only around a name.
const NAMES: [(&str, &str); 6] = [
    ("$", ""),
    ("%", "%"),
    ("@", "@"),
    ("<", ">"),
    ("{", "}"),
    ("__", "__"),
];

/// The value of the secrets in `fairlock.sample.toml`, and its other common spellings.
const SAMPLES: [&str; 3] = ["change-me", "change_me", "changeme"];

/// The identifiers of common password hashes, whose format is `$identifier$…$…`.
const HASH_IDENTIFIERS: [&str; 13] = [
    "argon2id",
    "argon2i",
    "argon2d",
    "2a",
    "2b",
    "2y",
    "5",
    "6",
    "y",
    "apr1",
    "scrypt",
    "pbkdf2-sha256",
    "pbkdf2-sha512",
];

/// Fails if the whole of `secret` is a placeholder or a password hash. The error has no subject,
/// names the remedy, and never quotes the secret.
pub(in crate::server) fn check_secret(secret: &[u8]) -> Result<(), &'static str> {
    let text = String::from_utf8_lossy(secret);
    // `fairlock hash-secret` prints a whole line of the users file.
    let text = text.trim().trim_start_matches("secret_hash = ");
    // A secret file, and some tools that read .env files, keep the quotes around a value.
    let text = text.trim_matches(['"', '\'']);

    if is_placeholder(text) {
        return Err(
            "looks like a placeholder, which anyone can guess; fairlock expands no variables or \
             templates, so write the secret itself, such as the output of `openssl rand -hex 32`",
        );
    }
    if is_hash(text) {
        return Err(
            "looks like a password hash, which anyone who reads it could log in with; write the \
             secret itself, or put a user's Argon2 hash under `secret_hash` in the users file",
        );
    }
    Ok(())
}

fn is_placeholder(text: &str) -> bool {
    let inside = |(open, close): (&str, &str)| text.strip_prefix(open)?.strip_suffix(close);

    let is_expression = EXPRESSIONS.into_iter().any(|pair| inside(pair).is_some());
    let is_variable = NAMES.into_iter().filter_map(inside).any(is_name);
    let is_sample = SAMPLES.iter().any(|word| text.eq_ignore_ascii_case(word));
    is_expression || is_variable || is_sample
}

/// Returns whether `text` looks like `DB_PASSWORD` or `your secret` rather than random characters.
/// Its letters have one case, and it has digits only if it has several words, like `S3_SECRET`.
fn is_name(text: &str) -> bool {
    const SEPARATORS: [char; 3] = ['_', '-', ' '];

    let has_one_case = text.contains(char::is_lowercase) != text.contains(char::is_uppercase);
    // A UUID has several words too, but no underscore.
    let allows_digits = text.contains('_');
    let is_allowed = |c: char| {
        c.is_ascii_alphabetic() || SEPARATORS.contains(&c) || (allows_digits && c.is_ascii_digit())
    };
    has_one_case && text.chars().all(is_allowed)
}

fn is_hash(text: &str) -> bool {
    let fields: Vec<_> = text.split('$').collect();
    matches!(fields[..], ["", identifier, _, _, ..] if HASH_IDENTIFIERS.contains(&identifier))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(secret: &str) -> Result<(), &'static str> {
        check_secret(secret.as_bytes())
    }

    #[test]
    fn refuses_placeholders() {
        for secret in [
            "${BILLING_PASSWORD}",
            "${billingPassword:-}",
            "\"${PASSWORD}\"",
            " ${PASSWORD} ",
            "${{ secrets.PASSWORD }}",
            "$(cat /run/secrets/password)",
            "$PASSWORD",
            "$S3_SECRET",
            "$db_password",
            "%PASSWORD%",
            "@password@",
            "__PASSWORD__",
            "{password}",
            "{{ .Values.password }}",
            "<%= @password %>",
            "<your-secret-here>",
            // Go's templates print this for a missing value.
            "<no value>",
            "CHANGEME",
        ] {
            let error = check(secret).expect_err(secret);
            assert!(error.contains("placeholder"), "{secret}: {error}");
        }
    }

    #[test]
    fn refuses_hashes() {
        let argon2 = "$argon2id$v=19$m=8,t=1,p=1$c2FsdHNhbHQ$CTFhFdXPJO1aFaMaO6Mm5c8y7cJHAph8";
        for secret in [
            argon2,
            &format!("secret_hash = \"{argon2}\""),
            &format!("$2y$10${}", "x".repeat(53)),
            &format!("$6$salt${}", "x".repeat(86)),
        ] {
            let error = check(secret).expect_err(secret);
            assert!(error.contains("`secret_hash`"), "{secret}: {error}");
        }
    }

    #[test]
    fn accepts_secrets_with_the_same_characters() {
        for secret in [
            "pa$$word",
            "$",
            "$kQzTnWvRbXpLmHd",
            "$cafe0123456789abcdef",
            "$K7Q2M9X4T1B8",
            "${k9Tq=Vx7!mPz2",
            "k9Tq${Vx}7!mPz2",
            "<k9Tq=Vx7!mPz2>",
            "%k9TqVx7mPz2%",
            "{3f2504e0-4f89-41d3-9a0c-0305e82c3301}",
            "$6$k9TqVx7mPz2",
            "$k9$Tq$Vx7$mPz2",
            "change-me-k9TqVx7mPz2",
            "correct horse battery staple",
        ] {
            assert_eq!(check(secret), Ok(()), "{secret}");
        }
        assert_eq!(check_secret(b"$\xff\xfe"), Ok(()));
    }
}
