//! Client configuration: explicit options, then environment variables, then defaults.

pub(crate) mod address;
mod secrets;
mod url;

pub use secrets::{BYTE_ORDER_MARK, MAX_SECRETS, parse_secrets, secret_lines};
pub use url::{ServerList, parse_servers};

use crate::error::{Error, ErrorExt};
use crate::io::SessionConfig;
use crate::namespace::Namespace;
use crate::option_name::option;
use crate::types::FollowRedirects;
use crate::validate;
use address::Address;
use fairlock_protocol::{ClientId, limits};
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

/// The default of `ClientBuilder::connect_timeout`.
pub const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The default of `ClientBuilder::retry_for`.
pub const DEFAULT_RETRY_FOR: Duration = Duration::from_secs(3);

/// Where the shared secret or `user:password` comes from.
pub enum SecretSource {
    /// An option, a URL or a variable.
    Fixed(Vec<u8>),
    /// A file, whose first secret the driver reads again for each new connection.
    File(PathBuf),
}

/// A validated configuration. Not `Debug`, because it contains the secret.
#[allow(missing_docs, reason = "the public builder describes the fields")]
pub struct ClientConfig {
    pub servers: Vec<Address>,
    pub name: Option<Vec<u8>>,
    pub namespace: Namespace,
    pub secret: Option<SecretSource>,
    pub connect_timeout: Duration,
    pub retry_for: Duration,
    pub follow_redirects: FollowRedirects,
    /// `None` selects plain TCP.
    pub tls: Option<TlsOptions>,
    supports_tls: bool,
}

impl ClientConfig {
    /// Returns the settings of a session. `id` and `seed` must be random.
    pub fn session(
        &self,
        id: ClientId,
        seed: u64,
        name: Vec<u8>,
        secret: Option<Vec<u8>>,
    ) -> SessionConfig {
        SessionConfig {
            id,
            name,
            secret,
            namespace: self.namespace.clone(),
            servers: self.servers.clone(),
            connect_timeout: self.connect_timeout,
            retry_for: self.retry_for,
            follow_redirects: self.follow_redirects,
            supports_tls: self.supports_tls,
            seed,
        }
    }
}

/// Returns the name of a client that has none: `hostname:pid`.
pub fn default_name(mut hostname: Vec<u8>, pid: u32) -> Vec<u8> {
    let pid = format!(":{pid}");
    hostname.truncate(limits::NAME_BYTES - pid.len());
    hostname.extend(pid.bytes());
    hostname
}

/// The options that the application has set. The methods of `fairlock::ClientBuilder` document
/// them.
#[derive(Clone, Default)]
#[allow(missing_docs, reason = "the public builder describes the fields")]
pub struct ClientOptions {
    pub servers: Option<Vec<String>>,
    pub name: Option<Vec<u8>>,
    pub namespace: Option<Vec<u8>>,
    pub secret: Option<Vec<u8>>,
    pub secret_file: Option<PathBuf>,
    pub connect_timeout: Option<Duration>,
    pub retry_for: Option<Duration>,
    pub follow_redirects: FollowRedirects,
    pub tls: TlsOptions,
}

impl ClientOptions {
    /// Applies the environment and the defaults, and validates the result. Unless the driver
    /// `supports_tls`, asking for TLS is an error rather than a fallback to plain TCP.
    pub fn resolve(mut self, env: Env<'_>, supports_tls: bool) -> Result<ClientConfig, Error> {
        let servers = match self.servers {
            Some(servers) => servers,
            None => vec![default_servers(env)?],
        };
        let servers = parse_servers(&servers)?;
        // The URL's credentials apply only if neither secret option is set.
        if self.secret_file.is_none() {
            self.secret = self.secret.or(servers.secret);
        }

        let namespace = match self.namespace {
            Some(namespace) => namespace,
            None => env.string("FAIRLOCK_NAMESPACE")?.unwrap_or_default().into(),
        };

        let connect_timeout = self.connect_timeout.unwrap_or(DEFAULT_CONNECT_TIMEOUT);
        validate::duration("connect_timeout", connect_timeout)?;
        let retry_for = self.retry_for.unwrap_or(DEFAULT_RETRY_FOR);
        if retry_for > Duration::from_millis(limits::TIME_MAX_MS) {
            return Err(Error::invalid_duration(
                "retry_for",
                retry_for,
                "at most 1 year",
            ));
        }

        let secret = resolve_secret(self.secret, self.secret_file, env)?;
        validate::length("name", self.name.as_deref(), limits::NAME_BYTES)?;
        let tls = resolve_tls(self.tls, servers.tls, supports_tls, env)?;

        Ok(ClientConfig {
            servers: servers.addresses,
            namespace: Namespace::new(namespace)?,
            name: self.name,
            secret,
            connect_timeout,
            retry_for,
            follow_redirects: self.follow_redirects,
            tls,
            supports_tls,
        })
    }
}

/// Returns the server list from the environment, or else the default address.
fn default_servers(env: Env<'_>) -> Result<String, Error> {
    match servers_variable(env)? {
        Some(servers) => Ok(servers),
        // Report this likely typo, which falling back to localhost would hide.
        None if env.get("FAIRLOCK_SERVER").is_some() => Err(Error::invalid_argument(
            "unknown environment variable FAIRLOCK_SERVER; did you mean FAIRLOCK_SERVERS?",
        )),
        None => Ok(limits::DEFAULT_ADDRESS.to_owned()),
    }
}

/// Returns `FAIRLOCK_SERVERS`, or `None` if it is unset.
///
/// Unlike other variables, it must not be empty. A template that lacks its value would otherwise
/// make each host lock on its own local server, and exclude no other host.
pub fn servers_variable(env: Env<'_>) -> Result<Option<String>, Error> {
    if env.is_empty("FAIRLOCK_SERVERS") {
        return Err(Error::invalid_argument(format!(
            "FAIRLOCK_SERVERS is empty: give it a value, or unset it to connect to {}",
            limits::DEFAULT_ADDRESS
        )));
    }
    env.string("FAIRLOCK_SERVERS")
}

/// Resolves the TLS options, and checks them against the URL's scheme and the driver's abilities.
/// `url_tls` is [`ServerList::tls`]. Returns `None` for plain TCP.
fn resolve_tls(
    mut options: TlsOptions,
    url_tls: Option<bool>,
    supports_tls: bool,
    env: Env<'_>,
) -> Result<Option<TlsOptions>, Error> {
    if url_tls == Some(true) {
        // `fairlocks://` enables TLS, unless the option disables it or the driver lacks it. TLS
        // then stays disabled, which is reported below as a conflict with the scheme.
        options.enabled.get_or_insert(supports_tls);
    }
    let Some(tls) = options.resolve(env)? else {
        if url_tls == Some(true) {
            let message = "fairlocks:// requires TLS, but the tls option or feature is disabled";
            return Err(Error::invalid_argument(message));
        }
        return Ok(None);
    };

    let enabled_by = tls.first_set().unwrap_or("tls");
    if url_tls == Some(false) {
        return Err(Error::invalid_argument(format!(
            "{} is set, but fairlock:// is plain TCP; use fairlocks://",
            option(enabled_by)
        )));
    }
    if !supports_tls {
        return Err(Error::invalid_argument(format!(
            "FAIRLOCK_{} is set, but fairlock was built without the `tls` feature",
            enabled_by.to_uppercase()
        )));
    }

    if tls.cert_file.is_some() != tls.key_file.is_some() {
        let cert_file = option("cert_file");
        let key_file = option("key_file");
        let message = format!("{cert_file} and {key_file} must be set together");
        return Err(Error::invalid_argument(message));
    }

    Ok(Some(tls))
}

/// Chooses the source of the secret. The environment counts only if neither option is set.
fn resolve_secret(
    mut secret: Option<Vec<u8>>,
    mut file: Option<PathBuf>,
    env: Env<'_>,
) -> Result<Option<SecretSource>, Error> {
    if secret.is_some() && file.is_some() {
        let message = format!(
            "secret and {} are mutually exclusive",
            option("secret_file")
        );
        return Err(Error::invalid_argument(message));
    }

    if secret.is_none() && file.is_none() {
        let text = env.string("FAIRLOCK_SECRET")?;
        // The variable may list several secrets, like a file. A client sends the first.
        secret = text.map(|text| secret_lines(&text).next().unwrap_or_default().into());
        file = env.path("FAIRLOCK_SECRET_FILE");
    }

    validate::length("secret", secret.as_deref(), limits::SECRET_BYTES)?;
    Ok(secret
        .map(SecretSource::Fixed)
        .or(file.map(SecretSource::File)))
}

/// The TLS part of [`ClientOptions`].
#[derive(Clone, Default)]
#[allow(missing_docs, reason = "the public builder describes the fields")]
pub struct TlsOptions {
    pub enabled: Option<bool>,
    pub ca_file: Option<PathBuf>,
    pub cert_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
    pub server_name: Option<String>,
}

impl TlsOptions {
    /// Fills unset options from the environment. Returns `None` if TLS is not requested.
    fn resolve(mut self, env: Env<'_>) -> Result<Option<Self>, Error> {
        let enabled = match (self.enabled, self.first_set()) {
            (Some(false), None) => return Ok(None),
            (Some(false), Some(name)) => {
                let message = format!("{} is set, but tls is disabled", option(name));
                return Err(Error::invalid_argument(message));
            }
            (Some(true), _) => true,
            (None, _) => env.flag("FAIRLOCK_TLS")?,
        };

        self.ca_file = self.ca_file.or_else(|| env.path("FAIRLOCK_CA_FILE"));
        // A certificate and its key belong together, so take both or neither from the environment.
        if self.cert_file.is_none() && self.key_file.is_none() {
            self.cert_file = env.path("FAIRLOCK_CERT_FILE");
            self.key_file = env.path("FAIRLOCK_KEY_FILE");
        }
        if self.server_name.is_none() {
            self.server_name = env.string("FAIRLOCK_SERVER_NAME")?;
        }

        let is_requested = enabled || self.first_set().is_some();
        Ok(is_requested.then_some(self))
    }

    /// Returns the name of the first option that is set and thereby implies TLS.
    fn first_set(&self) -> Option<&'static str> {
        [
            ("ca_file", self.ca_file.is_some()),
            ("cert_file", self.cert_file.is_some()),
            ("key_file", self.key_file.is_some()),
            ("server_name", self.server_name.is_some()),
        ]
        .into_iter()
        .find_map(|(name, is_set)| is_set.then_some(name))
    }
}

/// Reads environment variables. An empty variable counts as unset.
#[derive(Clone, Copy)]
pub struct Env<'a>(pub &'a dyn Fn(&str) -> Option<OsString>);

impl Env<'_> {
    fn get(self, name: &str) -> Option<OsString> {
        self.0(name).filter(|value| !value.is_empty())
    }

    /// Returns whether the variable is set to the empty string.
    fn is_empty(self, name: &str) -> bool {
        self.0(name).is_some_and(|value| value.is_empty())
    }

    fn path(self, name: &str) -> Option<PathBuf> {
        self.get(name).map(PathBuf::from)
    }

    fn string(self, name: &str) -> Result<Option<String>, Error> {
        let value = self.get(name).map(OsString::into_string).transpose();
        value.map_err(|_| Error::invalid_argument(format!("{name} is not valid UTF-8")))
    }

    fn flag(self, name: &str) -> Result<bool, Error> {
        let Some(value) = self.string(name)? else {
            return Ok(false);
        };
        value.parse().map_err(|_| {
            Error::invalid_argument(format!("{name} must be true or false, got {value:?}"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorKind;

    /// Resolves the default options with one environment variable, for a driver without TLS.
    fn with_variable(variable: &str, value: &str) -> Result<ClientConfig, Error> {
        let env = |name: &str| (name == variable).then(|| value.into());
        ClientOptions::default().resolve(Env(&env), false)
    }

    #[track_caller]
    fn assert_invalid(result: Result<ClientConfig, Error>, expected: &str) {
        let error = result.err().unwrap();
        assert_eq!(error.kind(), &ErrorKind::InvalidArgument);
        assert!(error.to_string().contains(expected), "{error}");
    }

    #[test]
    fn errors_name_the_option() {
        // Applies `set` to the default options, and expects an error that contains `expected`.
        let check = |expected, set: fn(&mut ClientOptions)| {
            let mut options = ClientOptions::default();
            set(&mut options);
            assert_invalid(options.resolve(Env(&|_| None), true), expected);
        };

        check("connect_timeout", |o| {
            o.connect_timeout = Some(Duration::ZERO)
        });
        check("connect_timeout", |o| {
            o.connect_timeout = Some(Duration::MAX)
        });
        check("retry_for", |o| o.retry_for = Some(Duration::MAX));

        check("name", |o| o.name = Some(vec![]));
        check("name", |o| o.name = Some(vec![b'x'; 129]));

        check("secret", |o| o.secret = Some(vec![]));
        check("secret", |o| o.secret = Some(vec![b'x'; 513]));
        check("secret_file", |o| {
            o.secret = Some("x".into());
            o.secret_file = Some("y".into());
        });

        check("namespace", |o| o.namespace = Some(vec![b'x'; 512]));

        check("requires TLS", |o| {
            o.servers = Some(vec!["fairlocks://a".into()]);
            o.tls.enabled = Some(false);
        });
        check("ca_file is set", |o| {
            o.servers = Some(vec!["fairlock://a".into()]);
            o.tls.ca_file = Some("ca.pem".into());
        });

        check("address", |o| o.servers = Some(vec![]));
    }

    #[test]
    fn reads_servers_from_environment() {
        let servers = |name| format!("{:?}", with_variable(name, "a:1,b:2").unwrap().servers);
        assert_eq!(servers("FAIRLOCK_SERVERS"), "[a:1, b:2]");
        assert_eq!(servers("OTHER"), "[127.0.0.1:7420]");

        // The singular is reported as a typo rather than ignored.
        assert_invalid(
            with_variable("FAIRLOCK_SERVER", "a:1"),
            "mean FAIRLOCK_SERVERS?",
        );
    }

    #[test]
    fn empty_servers_variable_is_rejected_unless_an_option_names_the_servers() {
        let all_empty = Env(&|_| Some(OsString::new()));
        let mut options = ClientOptions::default();
        assert_invalid(
            options.clone().resolve(all_empty, true),
            "FAIRLOCK_SERVERS is empty",
        );

        // The other variables count as unset.
        options.servers = Some(vec!["a:1".into()]);
        let config = options.resolve(all_empty, true).unwrap();
        assert!(config.secret.is_none());
        assert!(config.tls.is_none());
    }

    #[test]
    fn reads_url_and_namespace_from_environment() {
        let config = with_variable("FAIRLOCK_SERVERS", "fairlock://u:p@a").unwrap();
        assert!(matches!(config.secret, Some(SecretSource::Fixed(secret)) if secret == b"u:p"));

        let config = with_variable("FAIRLOCK_NAMESPACE", "app:").unwrap();
        assert_eq!(config.namespace.as_bytes(), b"app:");
    }

    #[test]
    fn tls_option_overrides_environment() {
        let uses_tls = |enabled, value: &str| {
            let options = TlsOptions {
                enabled,
                ..TlsOptions::default()
            };
            let env = |name: &str| (name == "FAIRLOCK_TLS").then(|| value.into());
            options.resolve(Env(&env)).unwrap().is_some()
        };

        // Without the option, the variable decides.
        assert!(uses_tls(None, "true"));
        assert!(!uses_tls(None, "false"));

        // With the option, the variable is ignored, even if its value is invalid.
        assert!(!uses_tls(Some(false), "true"));
        assert!(uses_tls(Some(true), "false"));
        assert!(uses_tls(Some(true), "yes"));

        assert_invalid(with_variable("FAIRLOCK_TLS", "yes"), "FAIRLOCK_TLS must be");
    }

    #[test]
    fn environment_does_not_complete_a_client_certificate() {
        let variables = ["FAIRLOCK_CERT_FILE", "FAIRLOCK_KEY_FILE"];
        let env = |name: &str| variables.contains(&name).then(|| "other.pem".into());

        // The options name only one of the two files, and the environment names both.
        for (cert_file, key_file) in [(Some("cert.pem"), None), (None, Some("key.pem"))] {
            let mut options = ClientOptions::default();
            options.tls.cert_file = cert_file.map(PathBuf::from);
            options.tls.key_file = key_file.map(PathBuf::from);

            assert_invalid(options.resolve(Env(&env), true), "must be set together");
        }
    }

    #[test]
    fn never_falls_back_to_plaintext() {
        // The driver lacks TLS, so every way of asking for it is an error.
        for option in ["TLS", "CA_FILE", "CERT_FILE", "KEY_FILE", "SERVER_NAME"] {
            let name = format!("FAIRLOCK_{option}");
            assert_invalid(with_variable(&name, "true"), &format!("{name} is set, but"));
        }

        assert_invalid(
            with_variable("FAIRLOCK_SERVERS", "fairlocks://a"),
            "requires TLS",
        );

        assert!(with_variable("FAIRLOCK_TLS", "false").is_ok());
    }
}
