//! Parsers for argument values. Out-of-range input is rejected, never rounded or clamped.

use fairlock::__internal::protocol::{Millis, Wait, is_member_address, is_user_name, limits};
use fairlock::Token;
use std::ffi::OsStr;
use std::fmt;
use std::num::NonZeroU16;
use std::time::Duration;

/// A key from the command line: any bytes except NUL.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct KeyArg(Box<OsStr>);

impl KeyArg {
    pub(crate) fn bytes(&self) -> &[u8] {
        self.0.as_encoded_bytes()
    }

    pub(crate) fn os_str(&self) -> &OsStr {
        &self.0
    }
}

impl fmt::Debug for KeyArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

pub(crate) fn key(text: &OsStr) -> Result<KeyArg, String> {
    match text.len() {
        0 => Err("key must not be empty".to_owned()),
        length if length > limits::KEY_BYTES => Err(format!(
            "key must be at most {} bytes, got {length}",
            limits::KEY_BYTES
        )),
        _ => Ok(KeyArg(text.into())),
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct PrefixArg(pub(crate) Vec<u8>);

pub(crate) fn prefix(text: &OsStr) -> Result<PrefixArg, String> {
    if text.len() > limits::KEY_BYTES {
        return Err(format!(
            "prefix must be at most {} bytes",
            limits::KEY_BYTES
        ));
    }
    Ok(PrefixArg(text.as_encoded_bytes().to_vec()))
}

/// Rejects credentials in an address list, before it is split or quoted in any other message.
pub(crate) fn addresses(text: &str) -> Result<String, &'static str> {
    if text.contains(['@', '?']) {
        return Err(
            "other users can see arguments; pass credentials with --secret-file or FAIRLOCK_SECRET",
        );
    }
    Ok(text.to_owned())
}

/// Parses the address of one node.
pub(crate) fn node(text: &str) -> Result<String, &'static str> {
    let address = addresses(text)?;
    let (host, port) = text.rsplit_once(':').unwrap_or_default();
    if !is_member_address(text) || host.is_empty() || port.parse::<NonZeroU16>().is_err() {
        return Err("expected HOST:PORT as shown by `fairlock status`, such as 127.0.0.1:7420");
    }
    Ok(address)
}

pub(crate) fn user(text: &str) -> Result<String, String> {
    if !is_user_name(text) {
        let max = limits::USER_BYTES;
        return Err(format!(
            "a user name has 1 to {max} bytes, without a colon or a space"
        ));
    }
    Ok(text.to_owned())
}

pub(crate) fn token(text: &str) -> Result<Token, String> {
    // `parse` alone would accept a leading `+`.
    let is_decimal = text.bytes().all(|byte| byte.is_ascii_digit());
    match text.parse().ok().and_then(Token::new) {
        Some(token) if is_decimal => Ok(token),
        _ => Err("token must be an integer from 1 to 9223372036854775807".to_owned()),
    }
}

/// Parses a duration that may be zero.
pub(crate) fn duration(text: &str) -> Result<Duration, &'static str> {
    Millis::parse_with_unit(text).map(Millis::duration)
}

pub(crate) fn lease(text: &str) -> Result<Duration, &'static str> {
    match duration(text)? {
        Duration::ZERO => Err("must be at least 0.001 seconds"),
        lease => Ok(lease),
    }
}

/// Parses the value of `--wait`. Only a literal `0` means no limit. Other forms of zero, such as
/// `0s`, are rejected because they could also mean "do not wait".
pub(crate) fn wait(text: &str) -> Result<Wait, &'static str> {
    match Millis::parse_with_unit(text)? {
        Millis(0) if text == "0" => Ok(Wait::Forever),
        Millis(0) => Err("use 0 to wait without limit, or --no-wait to fail immediately"),
        millis => Ok(Wait::For(millis)),
    }
}

/// Parses the value of `-w`. Zero is rejected as ambiguous: it means "do not wait" to flock(1), but
/// "no limit" to `--wait`.
pub(crate) fn limited_wait(text: &str) -> Result<Wait, &'static str> {
    match Millis::parse_with_unit(text)? {
        Millis(0) => Err("use -n to fail immediately, or --wait 0 to wait without limit"),
        millis => Ok(Wait::For(millis)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_durations_exactly() {
        // A number without a unit is in seconds. The maximum is 365 days.
        for (text, millis) in [
            ("30", 30_000),
            ("0.25", 250),
            ("0.001", 1),
            ("1.5", 1500),
            ("31536000", 31_536_000_000),
            ("500ms", 500),
            ("30s", 30_000),
            ("1.5m", 90_000),
            ("2h", 7_200_000),
            ("365d", 31_536_000_000),
        ] {
            assert_eq!(lease(text), Ok(Duration::from_millis(millis)), "{text}");
        }

        for text in [
            "",
            "0",
            "0.0",
            "-1",
            "+1",
            "NaN",
            "inf",
            "1e3",
            "0.0001",
            "1.",
            ".5",
            "030",
            " 1",
            "1 s",
            "s",
            "0s",
            "1.5ms",
            "1M",
            "1m30s",
            "366d",
            "0x10",
            "31536000.001",
            "99999999999999999999",
            "१",
        ] {
            assert!(lease(text).is_err(), "{text}");
        }
    }

    #[test]
    fn only_literal_zero_waits_forever() {
        assert_eq!(wait("0"), Ok(Wait::Forever));
        assert_eq!(wait("0.5"), Ok(Wait::For(Millis(500))));

        for text in ["0s", "0.0", "00", "0.000", "-0", "-1", "NaN"] {
            assert!(wait(text).is_err(), "{text}");
        }
    }

    #[test]
    fn validates_token_range() {
        // Tokens range from 1 to `i64::MAX`.
        assert!(token("1").is_ok());
        assert!(token("9223372036854775807").is_ok());

        for text in [
            "",
            "0",
            "-1",
            "+1",
            "1.0",
            "9223372036854775808",
            "99999999999999999999",
            "abc",
        ] {
            assert!(token(text).is_err(), "{text}");
        }
    }

    #[test]
    #[cfg(unix)]
    fn validates_key_length() {
        use std::os::unix::ffi::OsStrExt;

        // A key has 1 to 512 bytes, which need not be UTF-8.
        assert!(key(OsStr::new("a")).is_ok());
        assert!(key(OsStr::from_bytes(&[0xFF; 512])).is_ok());

        assert!(key(OsStr::new("")).is_err());
        assert!(key(OsStr::from_bytes(&[b'a'; 513])).is_err());
    }
}
