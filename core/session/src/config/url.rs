//! Server lists, given as addresses or as `fairlock[s]://[credentials@]host[:port][,host…]`.
//!
//! General URL parsers reject a list of hosts. Errors never quote text that could be a password.

use super::address::Address;
use crate::error::{Error, ErrorExt};
use percent_encoding::percent_decode_str;

/// A parsed server list. Not `Debug`, because it contains the secret.
pub struct ServerList {
    /// The addresses, without duplicates.
    pub addresses: Vec<Address>,
    /// The shared secret or `user:password` from a URL.
    pub secret: Option<Vec<u8>>,
    /// Whether the URL's scheme selects TLS, or `None` without a URL.
    pub tls: Option<bool>,
}

/// Parses one URL, or any number of comma-separated address lists.
pub fn parse_servers(entries: &[String]) -> Result<ServerList, Error> {
    let Some((scheme, rest)) = entries.iter().find_map(|url| url.trim().split_once("://")) else {
        return Ok(ServerList {
            addresses: Address::parse_list(entries)?,
            secret: None,
            tls: None,
        });
    };

    let invalid = |reason| Error::invalid_argument(format!("invalid server URL: {reason}"));
    if entries.len() > 1 || rest.contains("://") {
        return Err(invalid(
            "list all servers in one URL, as in fairlock://a:7420,b:7420",
        ));
    }

    let tls = match scheme.to_ascii_lowercase().as_str() {
        "fairlock" => false,
        "fairlocks" => true,
        _ => return Err(invalid("the scheme must be fairlock:// or fairlocks://")),
    };

    let rest = rest.strip_suffix('/').unwrap_or(rest);
    if rest.contains(['/', '?', '#']) {
        return Err(invalid(
            "paths and queries are not supported; percent-encode '/', '?' and '#' in a secret",
        ));
    }

    let (credentials, hosts) = rest.rsplit_once('@').unwrap_or(("", rest));
    // As in Redis URLs, `:secret` is a secret without a user.
    let secret = credentials.strip_prefix(':').unwrap_or(credentials);
    // Replace the address parser's error, which could quote part of a password.
    let addresses = Address::parse_list(&[hosts.to_owned()])
        .map_err(|_| invalid("expected fairlock://[user:password@]host[:port][,host[:port]]"))?;

    Ok(ServerList {
        addresses,
        secret: (!secret.is_empty()).then(|| percent_decode_str(secret).collect()),
        tls: Some(tls),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_urls() {
        for (url, addresses, secret, tls) in [
            ("a:1,b", "[a:1, b:7420]", None, None),
            ("fairlock://a/", "[a:7420]", None, Some(false)),
            (
                "fairlocks://u:p@a:1,[::1]:2",
                "[a:1, [::1]:2]",
                Some("u:p"),
                Some(true),
            ),
            (
                "fairlock://:s%2F,@x@a:1",
                "[a:1]",
                Some("s/,@x"),
                Some(false),
            ),
            ("fairlock://s@a:1", "[a:1]", Some("s"), Some(false)),
        ] {
            let list = parse_servers(&[url.to_owned()]).unwrap();
            assert_eq!(format!("{:?}", list.addresses), addresses);
            assert_eq!(list.secret.as_deref(), secret.map(str::as_bytes));
            assert_eq!(list.tls, tls);
        }
    }

    #[test]
    fn errors_omit_passwords() {
        for url in [
            "redis://u:hunter2@a",
            "fairlock://u:hunter2",
            "fairlock://u:hunter2@",
            "fairlock://u:hunter2@a/0",
            "fairlock://a?password=x@hunter2",
            "fairlock://u:hunter2@a,fairlock://u:hunter2@b",
        ] {
            let error = parse_servers(&[url.to_owned()]).err().unwrap();
            assert!(!error.to_string().contains("hunter2"), "{error}");
        }
    }
}
