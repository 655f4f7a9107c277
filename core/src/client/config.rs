//! The part of a client's configuration that needs the operating system: the files and the host
//! name.

use super::log::OnLog;
use crate::net::Dialer;
#[cfg(feature = "tls")]
use crate::net::tls::{ClientFiles, ClientTls, Connector};
use crate::reload::Loaded;
use crate::secret_file::read_secrets;
use crate::sys::fs::absolute;
use fairlock_session::config::{ClientConfig, SecretSource, default_name};
use fairlock_session::{Error, ErrorExt};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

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

/// A configuration with the contents of its files.
pub(super) struct LoadedConfig {
    pub(super) client: ClientConfig,
    /// The file is read again for each new connection.
    pub(super) secret_file: Option<(PathBuf, Loaded<Vec<u8>>)>,
    pub(super) on_log: Option<OnLog>,
    /// `None` follows the level of `tracing`.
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
                let loaded = Loaded::read([&path], || read_secret(&path))?;
                Some((path, loaded))
            }
            _ => None,
        };
        Ok(Self {
            #[cfg(feature = "tls")]
            tls: client.tls.as_ref().map(load_tls).transpose()?,
            client,
            secret_file,
            log_locks: log_locks.or(on_log.as_ref().map(|_| false)),
            on_log,
        })
    }

    /// Returns the secret as it was when the client was built.
    pub(super) fn secret(&self) -> Option<Vec<u8>> {
        match &self.client.secret {
            Some(SecretSource::Fixed(secret)) => Some(secret.clone()),
            _ => Some(self.secret_file.as_ref()?.1.value.clone()),
        }
    }

    /// Returns the client's name. The default differs in a forked child.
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
pub(super) fn read_secret(path: &Path) -> Result<Vec<u8>, Error> {
    let mut secrets = read_secrets(path).map_err(|error| {
        let message = format!("cannot read secret file {}: {error}", path.display());
        Error::invalid_argument(message).with_source(error)
    })?;
    Ok(secrets.swap_remove(0).into_bytes())
}

#[cfg(feature = "tls")]
fn load_tls(options: &fairlock_session::config::TlsOptions) -> Result<ClientTls, Error> {
    let path = |path: &Option<PathBuf>| path.as_deref().map(absolute);
    let files = ClientFiles {
        root_certs: path(&options.ca_file),
        identity: path(&options.cert_file).zip(path(&options.key_file)),
    };
    let server_name = options.server_name.clone().map(|name| {
        let server_name = fairlock_session::option_name::option("server_name");
        let message = format!("{server_name} must be a host name or IP address, got {name:?}");
        name.try_into()
            .map_err(|_| Error::invalid_argument(message))
    });
    ClientTls::load(files, server_name.transpose()?).map_err(|error| {
        Error::invalid_argument(format!("invalid TLS configuration: {error}")).with_source(error)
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
