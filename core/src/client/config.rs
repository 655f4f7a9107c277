//! The part of a client's configuration that needs the operating system: the files and the host
//! name.

use super::log::OnLog;
use crate::net::Dialer;
#[cfg(feature = "tls")]
use crate::net::tls::{self, ClientFiles, ClientTls, Connector, IdentityFiles};
use crate::reload::Loaded;
use crate::secret_file::Source;
use crate::sys::fs::absolute;
#[cfg(feature = "tls")]
use fairlock_session::config::TlsOptions;
use fairlock_session::config::{ClientConfig, SecretSource, default_name};
use fairlock_session::{Error, ErrorExt};
#[cfg(feature = "tls")]
use rustls::pki_types::ServerName;
use std::io;
use std::net::SocketAddr;
use std::path::Path;

/// One or more server addresses: a URL, a comma-separated string, a `SocketAddr`, or a list.
pub trait IntoServers {
    /// Converts the addresses to strings.
    fn into_servers(self) -> Vec<String>;
}

/// Implements [`IntoServers`] for the single addresses before the `;`, and the lists after it. The
/// brackets before a list hold its additional generic parameters.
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

/// A configuration with the contents of its files.
pub(super) struct LoadedConfig {
    pub(super) client: ClientConfig,
    /// The secret file, if any, and the secret that it contained when the client was built. Each
    /// session reloads the file for its new connections.
    pub(super) secret_file: Option<(Source, Loaded<Vec<u8>>)>,
    pub(super) on_log: Option<OnLog>,
    /// Whether acquires and releases are logged. With `None`, they are while `tracing` accepts
    /// debug events.
    pub(super) log_locks: Option<bool>,
    #[cfg(feature = "tls")]
    tls: Option<ClientTls>,
}

impl LoadedConfig {
    pub(super) fn new(
        client: ClientConfig,
        on_log: Option<OnLog>,
        log_locks: Option<bool>,
    ) -> Result<Self, Error> {
        let secret_file = match &client.secret {
            Some(SecretSource::File(path)) => {
                let path = absolute(path);
                let source = Source::resolve(&path).map_err(|error| unreadable(&path, error))?;
                let loaded = Loaded::read([&source], || read_secret(&source))?;
                Some((source, loaded))
            }
            _ => None,
        };

        // A log callback replaces `tracing`, whose level then cannot serve as the default.
        let log_locks = match log_locks {
            None if on_log.is_some() => Some(false),
            configured => configured,
        };

        Ok(Self {
            #[cfg(feature = "tls")]
            tls: client.tls.as_ref().map(load_tls).transpose()?,
            client,
            secret_file,
            on_log,
            log_locks,
        })
    }

    /// Returns the secret as it was when the client was built.
    pub(super) fn secret(&self) -> Option<Vec<u8>> {
        if let Some(SecretSource::Fixed(secret)) = &self.client.secret {
            return Some(secret.clone());
        }

        let (_, loaded) = self.secret_file.as_ref()?;
        Some(loaded.value.clone())
    }

    /// Returns the client's name. The default contains the process ID, so it is computed on each
    /// call and differs in a forked child.
    pub(super) fn name(&self) -> Vec<u8> {
        self.client.name.clone().unwrap_or_else(|| {
            let hostname = gethostname::gethostname().into_encoded_bytes();
            default_name(hostname, std::process::id())
        })
    }

    pub(super) fn dialer(&self) -> Dialer {
        // Time out shortly before the session does, so that the error names the step that stalled.
        let dialer = Dialer::new(self.client.connect_timeout * 15 / 16);
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            return dialer.with_tls(Connector::new(tls.clone()));
        }
        dialer
    }
}

/// Returns the first secret in a file, so that clients and servers can share one.
pub(super) fn read_secret(source: &Source) -> Result<Vec<u8>, Error> {
    let mut secrets = source
        .read_secrets()
        .map_err(|error| unreadable(source.path(), error))?;
    Ok(secrets.swap_remove(0).into_bytes())
}

fn unreadable(secret_file: &Path, error: io::Error) -> Error {
    let message = format!("cannot read secret file {}: {error}", secret_file.display());
    Error::invalid_argument(message).with_source(error)
}

#[cfg(feature = "tls")]
fn load_tls(options: &TlsOptions) -> Result<ClientTls, Error> {
    let server_name = match &options.server_name {
        Some(name) => Some(parse_server_name(name)?),
        None => None,
    };

    resolve_tls_files(options)
        .and_then(|files| ClientTls::load(files, server_name))
        .map_err(|error| {
            let message = format!("invalid TLS configuration: {error}");
            Error::invalid_argument(message).with_source(error)
        })
}

#[cfg(feature = "tls")]
fn parse_server_name(name: &str) -> Result<ServerName<'static>, Error> {
    ServerName::try_from(name.to_owned()).map_err(|_| {
        let option = fairlock_session::option_name::option("server_name");
        let message = format!("{option} must be a host name or IP address, got {name:?}");
        Error::invalid_argument(message)
    })
}

#[cfg(feature = "tls")]
fn resolve_tls_files(options: &TlsOptions) -> Result<ClientFiles, tls::ConfigError> {
    let root_certs = match &options.ca_file {
        Some(path) => Some(tls::resolve_file(&absolute(path))?),
        None => None,
    };
    let identity = match (&options.cert_file, &options.key_file) {
        (Some(certificate), Some(key)) => Some(IdentityFiles {
            certificate: tls::resolve_file(&absolute(certificate))?,
            key: tls::resolve_file(&absolute(key))?,
        }),
        _ => None,
    };

    Ok(ClientFiles {
        root_certs,
        identity,
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn error_names_missing_secret_file() {
        let error = crate::Client::builder()
            .secret_file("/no/file")
            .build()
            .unwrap_err();
        assert_eq!(error.kind(), &crate::ErrorKind::InvalidArgument);
        assert!(error.to_string().contains("/no/file"), "{error}");
    }
}
