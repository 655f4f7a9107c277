//! Query string parsing. Keys may be arbitrary bytes, given percent-encoded (`key=`) or in
//! hexadecimal (`key_hex=`).

use fairlock::Token;
use percent_encoding::percent_decode;

/// Decoded query parameters.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct QueryParams(Vec<(String, Vec<u8>)>);

pub(super) const DEFAULT_LIMIT: usize = 100;
pub(super) const MAX_LIMIT: usize = 1000;

impl QueryParams {
    /// Parses a query string. Rejects unknown and duplicate parameters, and ignores empty ones.
    /// Each name in `known` except `limit` is also accepted with the suffix `_hex`.
    pub(super) fn parse(text: Option<&str>, known: &[&str]) -> Result<QueryParams, String> {
        let fields = text.unwrap_or_default().split('&');
        let mut query = QueryParams::default();
        for field in fields.filter(|field| !field.is_empty()) {
            let (name, value) = field.split_once('=').unwrap_or((field, ""));
            let name = String::from_utf8_lossy(&decode(name)).into_owned();

            let base = base_name(&name);
            if !known.contains(&base) || name == "limit_hex" {
                return Err(format!(
                    "unknown parameter {name:?}, expected one of: {}",
                    known.join(", ")
                ));
            }
            let is_duplicate = query.0.iter().any(|(other, _)| base_name(other) == base);
            if is_duplicate {
                return Err(format!("duplicate parameter {base}"));
            }

            query.0.push((name, decode(value)));
        }

        query.0.retain(|(_, value)| !value.is_empty());
        Ok(query)
    }

    /// Returns the value of `name` or `name_hex`.
    pub(super) fn bytes(&self, name: &str) -> Result<Option<Vec<u8>>, String> {
        for (parameter, value) in &self.0 {
            if parameter == name {
                return Ok(Some(value.clone()));
            }
            if parameter.strip_suffix("_hex") == Some(name) {
                let invalid =
                    || format!("{parameter} must be an even number of hexadecimal digits");
                return from_hex(value).map(Some).ok_or_else(invalid);
            }
        }
        Ok(None)
    }

    /// Returns the required key.
    pub(super) fn key(&self) -> Result<Vec<u8>, String> {
        self.bytes("key")?
            .ok_or_else(|| "missing parameter key or key_hex".to_owned())
    }

    /// Returns the value of `name` as a fencing token.
    pub(super) fn token(&self, name: &str) -> Result<Option<Token>, String> {
        self.value(name, "a token", |text| {
            text.parse().ok().and_then(Token::new)
        })
    }

    /// Parses the value of `name`. The error says that it must be `expected`.
    pub(super) fn value<T>(
        &self,
        name: &str,
        expected: &str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<Option<T>, String> {
        let parse = |value: Vec<u8>| {
            let text = String::from_utf8_lossy(&value);
            parse(&text).ok_or_else(|| format!("{name} must be {expected}, got {text:?}"))
        };
        self.bytes(name)?.map(parse).transpose()
    }

    /// Returns the page size, which is between 1 and [`MAX_LIMIT`].
    pub(super) fn limit(&self) -> Result<usize, String> {
        let Some((_, value)) = self.0.iter().find(|(name, _)| name == "limit") else {
            return Ok(DEFAULT_LIMIT);
        };
        std::str::from_utf8(value)
            .ok()
            .filter(|text| text.bytes().all(|byte| byte.is_ascii_digit()))
            .and_then(|text| text.parse().ok())
            .filter(|limit| (1..=MAX_LIMIT).contains(limit))
            .ok_or_else(|| format!("limit must be an integer between 1 and {MAX_LIMIT}"))
    }
}

/// Strips the `_hex` suffix, if any.
fn base_name(parameter: &str) -> &str {
    parameter.strip_suffix("_hex").unwrap_or(parameter)
}

fn decode(text: &str) -> Vec<u8> {
    percent_decode(text.replace('+', " ").as_bytes()).collect()
}

fn from_hex(text: &[u8]) -> Option<Vec<u8>> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16).map(|digit| digit as u8);
    let pairs = text.chunks(2).map(|pair| match pair {
        [high, low] => Some(digit(high)? << 4 | digit(low)?),
        _ => None,
    });
    pairs.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses the query string `text` and returns its key.
    fn bytes(text: &str) -> Result<Option<Vec<u8>>, String> {
        QueryParams::parse(Some(text), &["key", "limit"])?.bytes("key")
    }

    #[test]
    fn decodes_binary_keys() {
        for (text, expected) in [
            ("key=a", &b"a"[..]),
            ("key=caf%C3%A9+bar", "café bar".as_bytes()),
            ("key=%FF%00%26%3D", b"\xff\0&="),
            ("key=a=b", b"a=b"),
            ("limit=5&key=100%", b"100%"),
            ("key_hex=ff00Ab", b"\xff\0\xab"),
        ] {
            assert_eq!(bytes(text), Ok(Some(expected.to_vec())), "{text}");
        }

        // An empty parameter counts as absent.
        for absent in ["", "key=", "key", "key_hex=&limit="] {
            assert_eq!(bytes(absent), Ok(None), "{absent}");
        }
    }

    #[test]
    fn rejects_invalid_queries() {
        for invalid in [
            "kee=a",
            "key=a&key=b",
            "key=a&key_hex=61",
            "key_hex=f",
            "key_hex=xy",
            "limit_hex=31",
        ] {
            assert!(bytes(invalid).is_err(), "{invalid}");
        }

        let limit = |text: &str| QueryParams::parse(Some(text), &["limit"])?.limit();
        assert_eq!(
            (limit(""), limit("limit=")),
            (Ok(DEFAULT_LIMIT), Ok(DEFAULT_LIMIT))
        );
        assert_eq!(limit("limit=1000"), Ok(1000));

        for invalid in [
            "limit=0",
            "limit=1001",
            "limit=-1",
            "limit=%2B1",
            "limit=1.5",
            "limit=99999999999999999999",
        ] {
            assert!(limit(invalid).is_err(), "{invalid}");
        }
    }
}
