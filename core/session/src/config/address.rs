//! Server addresses.

use crate::error::{Error, ErrorExt};
use fairlock_protocol::limits;
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

/// The limit on the configured server addresses.
const MAX_ADDRESSES: usize = 256;

/// A validated `host:port`. Addresses are compared as text, without name resolution.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address(Arc<str>);

impl Address {
    /// Parses `host`, `host:port`, `[ipv6]` or `[ipv6]:port`. The default port is 7420.
    pub fn parse(text: &str) -> Result<Self, Error> {
        reject_credentials(text)?;
        match normalize(text) {
            Ok(address) => Ok(Self(address.into())),
            Err(reason) => Err(Error::invalid_argument(format!(
                "invalid server address {text:?}: {reason}; expected host:port or [ipv6]:port"
            ))),
        }
    }

    /// Parses comma-separated lists of addresses and removes duplicates.
    pub(super) fn parse_list(lists: &[String]) -> Result<Vec<Self>, Error> {
        // A password may contain commas, so check everything before quoting any part.
        for list in lists {
            reject_credentials(list)?;
        }

        let mut addresses = Vec::new();
        for text in lists.iter().flat_map(|list| list.split(',')) {
            let address = Self::parse(text.trim())?;
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }

        match addresses.len() {
            1..=MAX_ADDRESSES => Ok(addresses),
            count => Err(Error::invalid_argument(format!(
                "expected 1 to {MAX_ADDRESSES} server addresses, got {count}"
            ))),
        }
    }

    /// Returns `host:port`.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns whether the host is `localhost` or a loopback IP address.
    pub(crate) fn is_loopback(&self) -> bool {
        let host = self.0.rsplit_once(':').map_or("", |(host, _)| host);
        let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
        host.eq_ignore_ascii_case("localhost") || ip.is_ok_and(|ip| ip.is_loopback())
    }
}

/// Rejects text that may contain a password (`user:password@host`, `?password=`, `,password=`),
/// without quoting it.
fn reject_credentials(text: &str) -> Result<(), Error> {
    if text.contains(['@', '/', '?', '=']) {
        return Err(Error::invalid_argument(
            "invalid server address: expected host:port without credentials; \
             use the secret option, FAIRLOCK_SECRET or a fairlock:// URL to authenticate",
        ));
    }
    Ok(())
}

/// Returns `host:port`, or the reason why `text` is invalid.
fn normalize(text: &str) -> Result<String, &'static str> {
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !text.ends_with(']') => (host, Some(port)),
        _ => (text, None),
    };

    if let Some(bracketed) = host.strip_prefix('[') {
        let ip = bracketed.strip_suffix(']').map(str::parse::<Ipv6Addr>);
        if !matches!(ip, Some(Ok(_))) {
            return Err("malformed IPv6 address");
        }
    } else if host.is_empty() {
        return Err("missing host");
    } else if host.contains(':') {
        return Err("too many colons");
    } else if host.contains(|c: char| c == ' ' || c.is_ascii_control()) {
        return Err("invalid character in host");
    }

    let port = match port {
        None => limits::DEFAULT_PORT,
        Some(port) => match port.parse() {
            Ok(number @ 1..) if !port.starts_with('+') => number,
            _ => return Err("port must be between 1 and 65535"),
        },
    };

    let address = format!("{host}:{port}");
    if address.len() > limits::ADDRESS_BYTES {
        return Err("too long");
    }
    Ok(address)
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adds_default_port() {
        let parse = |text| Address::parse(text).unwrap().to_string();
        assert_eq!(parse("a:1"), "a:1");
        assert_eq!(parse("a"), "a:7420");
        assert_eq!(parse("[::1]"), "[::1]:7420");
        assert_eq!(parse("[::1]:9"), "[::1]:9");
        assert_eq!(parse("10.0.0.1:65535"), "10.0.0.1:65535");
    }

    #[test]
    fn rejects_malformed_addresses() {
        let bad_hosts = [
            "",
            ":1",
            "::1",
            "[::1",
            "[x]:1",
            "[::1]x",
            "a b:1",
            "http://a:1",
        ];
        let bad_ports = ["a:", "a:0", "a:65536", "a:+1", "a:x"];

        for text in bad_hosts.into_iter().chain(bad_ports) {
            assert!(Address::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn errors_omit_passwords() {
        for text in [
            "fairlock://user:hunter2@a:1",
            "user:hunter2@a:1",
            "user:hunter2,x@a:1",
            "a:1?password=hunter2",
            "a:1,password=hunter2",
        ] {
            let error = Address::parse_list(&[text.to_owned()]).unwrap_err();
            assert!(!format!("{error} {error:?}").contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn splits_and_deduplicates_lists() {
        let list = Address::parse_list(&["a:1, b:2".to_owned(), "a:1".to_owned()]).unwrap();
        assert_eq!(format!("{list:?}"), "[a:1, b:2]");

        assert!(Address::parse_list(&["a:1,,b:2".to_owned()]).is_err());
    }

    #[test]
    fn limits_list_length() {
        // The list has one address too many.
        let list: Vec<_> = (0..=MAX_ADDRESSES).map(|n| format!("a{n}:1")).collect();
        assert!(Address::parse_list(&list[1..]).is_ok());
        assert!(Address::parse_list(&list).is_err());
    }
}
