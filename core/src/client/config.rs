//! Client configuration: explicit options, then environment variables, then defaults.

use super::log::OnLog;
use super::namespace::Namespace;
use super::types::FollowRedirects;
use super::url::parse_servers;
use super::validate;
use crate::error::Error;
#[cfg(feature = "tls")]
use crate::net::tls::{ClientFiles, ClientTls, Connector};
use crate::net::{Address, Dialer};
use crate::option_name::option;
use crate::protocol::limits;
use crate::reload::Loaded;
use crate::secret_file::{read_secrets, secret_lines};
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The default of [`ClientBuilder::connect_timeout`](crate::ClientBuilder::connect_timeout).
pub const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The default of [`ClientBuilder::retry_for`](crate::ClientBuilder::retry_for).
pub const DEFAULT_RETRY_FOR: Duration = Duration::from_secs(3);

/// One or more server addresses: a URL, a comma-separated string, a `SocketAddr`, or a list.
pub trait IntoServers {
    /// Converts the addresses to strings.
    fn into_servers(self) -> Vec<String>;
}

macro_rules! impl_into_servers {
    ($($single:ty),*; $([$($generics:tt)*] $list:ty),*) => {
        $(impl IntoServers for $single {
            fn into_servers(self) -> Vec<String> {
                vec![self.to_string()]
            }
        })*
        $(impl<S: ToString, $($generics)*> IntoServers for $list {
            fn into_servers(self) -> Vec<String> {
                self.iter().map(ToString::to_string).collect()
            }
        })*
    };
}

impl_into_servers! {
    &str, String, &String, SocketAddr;
    [] Vec<S>, [] &Vec<S>, [] &[S], [const N: usize] [S; N], [const N: usize] &[S; N]
}

pub(super) enum SecretSource {
    Fixed(Vec<u8>),
    /// The file is read again for each new connection.
    File(PathBuf, Loaded<Vec<u8>>),
}

impl SecretSource {
    fn load(path: PathBuf) -> Result<Self, Error> {
        let path = absolute(path);
        let loaded = Loaded::read([&path], || read_secret(&path))?;
        Ok(Self::File(path, loaded))
    }

    /// Returns the secret as it was when the client was built.
    pub(super) fn initial(&self) -> Vec<u8> {
        match self {
            Self::Fixed(secret) => secret.clone(),
            Self::File(_, loaded) => loaded.value.clone(),
        }
    }
}

/// A validated configuration.
pub(super) struct ClientConfig {
    pub(super) servers: Vec<Address>,
    name: Option<Vec<u8>>,
    pub(super) namespace: Namespace,
    pub(super) on_log: Option<OnLog>,
    /// `None` follows the level of `tracing`.
    pub(super) log_locks: Option<bool>,
    pub(super) secret: Option<SecretSource>,
    pub(super) connect_timeout: Duration,
    pub(super) retry_for: Duration,
    pub(super) follow_redirects: FollowRedirects,
    #[cfg(feature = "tls")]
    tls: Option<ClientTls>,
}

impl ClientConfig {
    /// Returns the client's name. The default, `hostname:pid`, differs in a forked child.
    pub(super) fn name(&self) -> Vec<u8> {
        self.name.clone().unwrap_or_else(|| {
            let pid = format!(":{}", std::process::id());
            let mut name = gethostname::gethostname().into_encoded_bytes();
            name.truncate(limits::NAME_BYTES - pid.len());
            name.extend(pid.bytes());
            name
        })
    }

    pub(super) fn dialer(&self) -> Dialer {
        // Time out shortly before the session does, so that the error names the step that stalled.
        let dialer = Dialer::new(self.connect_timeout * 15 / 16);
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            return dialer.with_tls(Connector::new(tls.clone()));
        }
        dialer
    }
}

/// The options that were set on a builder.
#[derive(Clone, Default)]
pub(super) struct BuilderOptions {
    pub(super) servers: Option<Vec<String>>,
    pub(super) name: Option<Vec<u8>>,
    pub(super) namespace: Option<Vec<u8>>,
    pub(super) on_log: Option<OnLog>,
    /// `None` follows the level of `tracing`.
    pub(super) log_locks: Option<bool>,
    pub(super) secret: Option<Vec<u8>>,
    pub(super) secret_file: Option<PathBuf>,
    pub(super) connect_timeout: Option<Duration>,
    pub(super) retry_for: Option<Duration>,
    pub(super) follow_redirects: FollowRedirects,
    pub(super) tls: TlsOptions,
}

impl BuilderOptions {
    /// Applies the environment and the defaults, validates the result and reads its files.
    pub(super) fn resolve(self) -> Result<ClientConfig, Error> {
        self.resolve_with(Env(&|name| std::env::var_os(name)))
    }

    fn resolve_with(mut self, env: Env<'_>) -> Result<ClientConfig, Error> {
        let servers = match self.servers {
            Some(servers) => servers,
            None => vec![default_servers(env)?],
        };
        let servers = parse_servers(&servers)?;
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
        let initial = secret.as_ref().map(SecretSource::initial);
        validate::length("secret", initial.as_deref(), limits::SECRET_BYTES)?;
        validate::length("name", self.name.as_deref(), limits::NAME_BYTES)?;

        if servers.tls == Some(true) {
            self.tls.enabled.get_or_insert(cfg!(feature = "tls"));
        }
        let tls = self.tls.resolve(env)?;
        match (servers.tls, &tls) {
            (Some(true), None) => {
                let message =
                    "fairlocks:// requires TLS, but the tls option or feature is disabled";
                return Err(Error::invalid_argument(message));
            }
            (Some(false), Some(tls)) => {
                return Err(Error::invalid_argument(format!(
                    "{} is set, but fairlock:// is plain TCP; use fairlocks://",
                    option(tls.first_set().unwrap_or("tls"))
                )));
            }
            _ => {}
        }
        #[cfg(not(feature = "tls"))]
        if let Some(tls) = tls {
            return Err(Error::invalid_argument(format!(
                "FAIRLOCK_{} is set, but fairlock was built without the `tls` feature",
                tls.first_set().unwrap_or("tls").to_uppercase()
            )));
        }
        Ok(ClientConfig {
            servers: servers.addresses,
            namespace: Namespace::new(namespace)?,
            log_locks: self.log_locks.or(self.on_log.as_ref().map(|_| false)),
            on_log: self.on_log,
            name: self.name,
            secret,
            connect_timeout,
            retry_for,
            follow_redirects: self.follow_redirects,
            #[cfg(feature = "tls")]
            tls: tls.map(TlsOptions::load).transpose()?,
        })
    }
}

fn default_servers(env: Env<'_>) -> Result<String, Error> {
    match env.string("FAIRLOCK_SERVERS")? {
        Some(servers) => Ok(servers),
        // Falling back to localhost would hide this typo.
        None if env.get("FAIRLOCK_SERVER").is_some() => Err(Error::invalid_argument(
            "unknown environment variable FAIRLOCK_SERVER; did you mean FAIRLOCK_SERVERS?",
        )),
        None => Ok(limits::DEFAULT_ADDRESS.to_owned()),
    }
}

fn resolve_secret(
    secret: Option<Vec<u8>>,
    file: Option<PathBuf>,
    env: Env<'_>,
) -> Result<Option<SecretSource>, Error> {
    let (secret, file) = match (secret, file) {
        (Some(_), Some(_)) => {
            let message = format!(
                "secret and {} are mutually exclusive",
                option("secret_file")
            );
            return Err(Error::invalid_argument(message));
        }
        (None, None) => (
            env.string("FAIRLOCK_SECRET")?
                .map(|text| secret_lines(&text).next().unwrap_or_default().into()),
            env.path("FAIRLOCK_SECRET_FILE"),
        ),
        explicit => explicit,
    };
    match secret {
        Some(secret) => Ok(Some(SecretSource::Fixed(secret))),
        None => file.map(SecretSource::load).transpose(),
    }
}

/// Returns the first secret in a file, so that clients and servers can share one.
pub(super) fn read_secret(path: &Path) -> Result<Vec<u8>, Error> {
    let mut secrets = read_secrets(path).map_err(|error| {
        let message = format!("cannot read secret file {}: {error}", path.display());
        Error::invalid_argument(message).with_source(error)
    })?;
    Ok(secrets.swap_remove(0).into_bytes())
}

/// Files are read again later, when the application may have changed its working directory.
fn absolute(path: PathBuf) -> PathBuf {
    std::path::absolute(&path).unwrap_or(path)
}

#[derive(Clone, Default)]
pub(super) struct TlsOptions {
    pub(super) enabled: Option<bool>,
    pub(super) ca_file: Option<PathBuf>,
    pub(super) cert_file: Option<PathBuf>,
    pub(super) key_file: Option<PathBuf>,
    pub(super) server_name: Option<String>,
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
        if self.cert_file.is_none() && self.key_file.is_none() {
            self.cert_file = env.path("FAIRLOCK_CERT_FILE");
            self.key_file = env.path("FAIRLOCK_KEY_FILE");
        }
        if self.server_name.is_none() {
            self.server_name = env.string("FAIRLOCK_SERVER_NAME")?;
        }
        Ok((enabled || self.first_set().is_some()).then_some(self))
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

    #[cfg(feature = "tls")]
    fn load(self) -> Result<ClientTls, Error> {
        if self.cert_file.is_some() != self.key_file.is_some() {
            let (cert_file, key_file) = (option("cert_file"), option("key_file"));
            let message = format!("{cert_file} and {key_file} must be set together");
            return Err(Error::invalid_argument(message));
        }
        let files = ClientFiles {
            root_certs: self.ca_file.map(absolute),
            identity: (self.cert_file.map(absolute)).zip(self.key_file.map(absolute)),
        };
        let server_name = self.server_name.map(|name| {
            let server_name = option("server_name");
            let message = format!("{server_name} must be a host name or IP address, got {name:?}");
            name.try_into()
                .map_err(|_| Error::invalid_argument(message))
        });
        ClientTls::load(files, server_name.transpose()?).map_err(|error| {
            Error::invalid_argument(format!("invalid TLS configuration: {error}"))
                .with_source(error)
        })
    }
}

/// Reads environment variables. An empty variable counts as unset.
#[derive(Clone, Copy)]
struct Env<'a>(&'a dyn Fn(&str) -> Option<OsString>);

impl Env<'_> {
    fn get(self, name: &str) -> Option<OsString> {
        self.0(name).filter(|value| !value.is_empty())
    }

    fn path(self, name: &str) -> Option<PathBuf> {
        self.get(name).map(PathBuf::from)
    }

    fn string(self, name: &str) -> Result<Option<String>, Error> {
        let value = self.get(name).map(OsString::into_string).transpose();
        value.map_err(|_| Error::invalid_argument(format!("{name} is not valid UTF-8")))
    }

    fn flag(self, name: &str) -> Result<bool, Error> {
        self.string(name)?.map_or(Ok(false), |value| {
            value.parse().map_err(|_| {
                Error::invalid_argument(format!("{name} must be true or false, got {value:?}"))
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorKind;

    fn with_variable(variable: &str, value: &str) -> Result<ClientConfig, Error> {
        BuilderOptions::default()
            .resolve_with(Env(&|name| (name == variable).then(|| value.into())))
    }

    #[track_caller]
    fn assert_invalid(result: Result<ClientConfig, Error>, expected: &str) {
        let error = result.err().unwrap();
        assert_eq!(error.kind(), &ErrorKind::InvalidArgument);
        assert!(error.to_string().contains(expected), "{error}");
    }

    #[test]
    fn errors_name_the_option() {
        let check = |expected, set: fn(&mut BuilderOptions)| {
            let mut options = BuilderOptions::default();
            set(&mut options);
            assert_invalid(options.resolve_with(Env(&|_| None)), expected);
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
        check("/no/file", |o| o.secret_file = Some("/no/file".into()));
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
        assert_invalid(
            with_variable("FAIRLOCK_SERVER", "a:1"),
            "mean FAIRLOCK_SERVERS?",
        );
    }

    #[test]
    fn reads_url_and_namespace_from_environment() {
        let config = with_variable("FAIRLOCK_SERVERS", "fairlock://u:p@a").unwrap();
        assert_eq!(config.secret.unwrap().initial(), b"u:p");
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
        assert!(uses_tls(None, "true"));
        assert!(!uses_tls(None, "false"));
        assert!(!uses_tls(Some(false), "true"));
        assert!(uses_tls(Some(true), "false"));
        assert!(uses_tls(Some(true), "yes"));
        assert_invalid(with_variable("FAIRLOCK_TLS", "yes"), "FAIRLOCK_TLS must be");
    }

    #[cfg(not(feature = "tls"))]
    #[test]
    fn never_falls_back_to_plaintext() {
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
