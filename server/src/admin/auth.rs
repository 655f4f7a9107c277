//! Access control for the admin endpoint.
//!
//! With an admin secret, requests must carry it as a bearer token or a Basic password. Without one,
//! the `Host` header must be an IP address, `localhost` or the configured host. This prevents other
//! websites from reading the endpoint through DNS rebinding. If clients must authenticate, an
//! endpoint without a secret serves only the metrics, which name no keys.

use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64ct::{Base64, Encoding};
use fairlock::server::{Secret, Settings};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

pub(super) const METRICS_PATH: &str = "/metrics";

/// The minimum interval between log messages about authentication failures.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Decides which requests are allowed, and counts the failed logins.
pub(super) struct Auth {
    /// The lower-case host of the `admin` setting.
    configured_host: String,
    /// Whether only [`METRICS_PATH`] is served without an admin secret.
    hides_locks: bool,
    failures: AtomicU64,
    last_logged: Mutex<Option<Instant>>,
}

impl Auth {
    pub(super) fn new(settings: &Settings) -> Auth {
        let address = settings.admin.as_deref().unwrap_or_default();
        Auth {
            configured_host: host(address).to_ascii_lowercase(),
            hides_locks: settings.authenticates_clients() && !settings.insecure,
            failures: AtomicU64::new(0),
            last_logged: Mutex::new(None),
        }
    }

    /// Returns whether everything but the metrics and the probes needs an admin secret.
    pub(super) fn hides_locks(&self) -> bool {
        self.hides_locks
    }

    /// Returns the number of requests with invalid credentials.
    pub(super) fn failures(&self) -> u64 {
        self.failures.load(Ordering::Relaxed)
    }

    /// Returns an error response if the request is not allowed.
    pub(super) fn refusal(
        &self,
        secrets: &[Secret],
        path: &str,
        headers: &HeaderMap,
        peer: Option<SocketAddr>,
    ) -> Option<Response> {
        if secrets.is_empty() {
            if self.hides_locks && path != METRICS_PATH {
                return Some(forbidden());
            }
            return (!self.is_allowed_host(headers)).then(misdirected);
        }
        if is_authenticated(headers, secrets) {
            return None;
        }
        // Count only wrong credentials as a failure, because browsers first try without any.
        if headers.contains_key(header::AUTHORIZATION) {
            self.record_failure(peer);
        }
        Some(unauthorized())
    }

    fn record_failure(&self, peer: Option<SocketAddr>) {
        let count = self.failures.fetch_add(1, Ordering::Relaxed) + 1;

        let mut last_logged = self
            .last_logged
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if last_logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            *last_logged = Some(Instant::now());
            tracing::warn!(
                address = peer.map(tracing::field::display),
                total = count,
                "admin authentication failed"
            );
        }
    }

    /// Returns whether there is exactly one `Host` header, and it names an allowed host.
    fn is_allowed_host(&self, headers: &HeaderMap) -> bool {
        let Some(value) = only_value(headers, header::HOST) else {
            return false;
        };
        let Ok(name) = value.to_str() else {
            return false;
        };

        let name = host(name).to_ascii_lowercase();
        let bare = name.trim_start_matches('[').trim_end_matches(']');
        name == "localhost" || name == self.configured_host || bare.parse::<IpAddr>().is_ok()
    }
}

/// Returns the value of the header `name`, unless that header is missing or repeated.
fn only_value(headers: &HeaderMap, name: HeaderName) -> Option<&HeaderValue> {
    let mut values = headers.get_all(name).iter();
    match (values.next(), values.next()) {
        (Some(value), None) => Some(value),
        _ => None,
    }
}

/// Strips the port, if any.
fn host(address: &str) -> &str {
    match address.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => address,
    }
}

fn is_authenticated(headers: &HeaderMap, secrets: &[Secret]) -> bool {
    let Some(value) = only_value(headers, header::AUTHORIZATION) else {
        return false;
    };
    password(value).is_some_and(|password| secrets.iter().any(|secret| secret.matches(&password)))
}

/// Extracts the secret from an `Authorization` header, ignoring the user name.
fn password(header: &HeaderValue) -> Option<Vec<u8>> {
    let bytes = header.as_bytes();
    let space = bytes.iter().position(|byte| *byte == b' ')?;
    let (scheme, rest) = bytes.split_at(space);
    let rest = rest.trim_ascii();

    if scheme.eq_ignore_ascii_case(b"bearer") {
        return Some(rest.to_vec());
    }
    if !scheme.eq_ignore_ascii_case(b"basic") {
        return None;
    }

    let pair = Base64::decode_vec(std::str::from_utf8(rest).ok()?).ok()?;
    let colon = pair.iter().position(|byte| *byte == b':')?;
    Some(pair[colon + 1..].to_vec())
}

fn unauthorized() -> Response {
    let challenge = [(
        header::WWW_AUTHENTICATE,
        "Basic realm=\"fairlock\", charset=\"UTF-8\"",
    )];
    let text = "authentication required: send admin_secret as a bearer token or Basic password\n";
    (StatusCode::UNAUTHORIZED, challenge, text).into_response()
}

fn forbidden() -> Response {
    let text = "this server requires a login, so it shows its locks only to holders of an admin \
                secret: set admin_secret_file or admin_secret\n";
    (StatusCode::FORBIDDEN, text).into_response()
}

fn misdirected() -> Response {
    let text = "host not allowed: use an IP address or localhost, or set admin_secret\n";
    (StatusCode::MISDIRECTED_REQUEST, text).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(lines: &[(HeaderName, &str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in lines {
            headers.append(name, value.parse().expect("a header"));
        }
        headers
    }

    #[test]
    fn accepts_basic_and_bearer() {
        let auth = Auth::new(&Settings::default());
        let secrets = ["other", "open:sesame"].map(Secret::new);
        let allows = |lines: &[&str]| {
            let lines: Vec<_> = lines
                .iter()
                .map(|line| (header::AUTHORIZATION, *line))
                .collect();
            auth.refusal(&secrets, "/", &headers(&lines), None)
                .is_none()
        };
        let basic = |pair: &str| format!("Basic {}", Base64::encode_string(pair.as_bytes()));

        // The secret contains a colon. In Basic credentials, the first colon ends the user name.
        for valid in [
            &*basic("anybody:open:sesame"),
            &basic(":open:sesame"),
            "Bearer open:sesame",
            "bearer  open:sesame",
        ] {
            assert!(allows(&[valid]), "{valid}");
        }

        for invalid in [
            &*basic("open:sesame"),
            &basic("a:open:sesam"),
            &basic("a:open:sesame "),
            &basic("a:"),
            &basic("open"),
            "Basic",
            "Basic %%%",
            "Bearer",
            "Bearer ",
            "Digest open:sesame",
            "open:sesame",
        ] {
            assert!(!allows(&[invalid]), "{invalid}");
        }
        let failures = auth.failures();
        assert_eq!(failures, 11, "each is counted");

        assert!(!allows(&[]));
        assert_eq!(
            auth.failures(),
            failures,
            "missing credentials are not counted"
        );

        assert!(
            !allows(&["Bearer open:sesame", "Bearer no"]),
            "duplicate header"
        );
    }

    #[test]
    fn rejects_unknown_host() {
        let mut settings = Settings::default();
        settings.admin = Some("Locks.Internal:7429".to_owned());
        let auth = Auth::new(&settings);
        let allows = |hosts: &[&str]| {
            let lines: Vec<_> = hosts.iter().map(|host| (header::HOST, *host)).collect();
            auth.refusal(&[], "/", &headers(&lines), None).is_none()
        };

        // Without a secret, only an IP address, `localhost` or the configured host is allowed.
        for address in [
            "localhost",
            "LOCALHOST:7429",
            "127.0.0.1:1",
            "[::1]:7429",
            "[::1]",
            "10.0.0.1:7429",
            "locks.internal:80",
        ] {
            assert!(allows(&[address]), "{address}");
        }

        for foreign in [
            "evil.example",
            "evil.example:7429",
            "localhost.evil.example",
            "127.0.0.1.evil.example:7429",
            "127.0.0.1:7429.evil.example",
            "",
        ] {
            assert!(!allows(&[foreign]), "{foreign}");
        }

        // There must be exactly one `Host` header.
        assert!(!allows(&[]));
        assert!(!allows(&["localhost", "evil.example"]));
    }
}
