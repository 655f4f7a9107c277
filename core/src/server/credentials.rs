//! The secrets, users and TLS configurations of a server, and their reloading.

use super::error::{ServerError, SettingError};
use super::settings::Settings;
use super::tls::{self, PeerAlpn};
use super::users::{self, ServerSecrets};
use crate::net::tls::{Acceptor, Connector};
use crate::reload::{Loaded, ReloadStatus, Reloader};
use crate::secret_file::{read_secrets, read_text};
use crate::sys;
use fairlock_engine::acl::User;
use fairlock_engine::secret::Secret;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// How long a file may delay the reloading of the others.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(2);
const MIN_PEER_SECRET_BYTES: usize = 16;

/// Each file is reloaded on its own, so that an invalid or hung one cannot hold back the others.
#[derive(Debug)]
pub(super) struct Credentials {
    settings: Settings,
    pub(super) secrets: Arc<Reloader<Vec<Secret>>>,
    cluster_secrets: Arc<Reloader<Vec<Secret>>>,
    /// One of the two above.
    peer_secrets: Arc<Reloader<Vec<Secret>>>,
    pub(super) peer_alpn: Arc<PeerAlpn>,
    pub(super) admin_secrets: Arc<Reloader<Vec<Secret>>>,
    pub(super) users: Arc<Reloader<Option<Vec<User>>>>,
    pub(super) acceptor: Option<Arc<Acceptor>>,
    pub(super) connector: Option<Arc<Connector>>,
}

impl Credentials {
    pub(super) fn load(settings: &Settings) -> Result<Self, ServerError> {
        let load = |secret: &Option<Secret>, file: &Option<PathBuf>| {
            let loaded = Loaded::read(file, || match file {
                Some(path) => read(path),
                None => Ok(secret.iter().cloned().collect()),
            });
            loaded.map(Reloader::new).map(Arc::new)
        };
        let secrets = load(&settings.secret, &settings.secret_file)?;
        let cluster_secrets = load(&settings.cluster_secret, &settings.cluster_secret_file)?;
        // Peers use the shared secret only if there is no cluster secret.
        let (peer_secrets, name, file) = if cluster_secrets.get().is_empty() {
            (secrets.clone(), "secret", &settings.secret_file)
        } else {
            let file = &settings.cluster_secret_file;
            (cluster_secrets.clone(), "cluster_secret", file)
        };
        check_peer_secrets(settings, &peer_secrets.get()).map_err(|problem| match file {
            Some(path) => invalid(path, problem),
            None => SettingError::new(name, "…", problem).into(),
        })?;
        let peer_alpn = Arc::new(PeerAlpn::new(settings, peer_secrets.clone()));
        let acceptor = tls::acceptor(settings)?;
        let users = Loaded::read(&settings.users_file, || {
            let secrets = || server_secrets(&secrets, &cluster_secrets);
            let path = settings.users_file.as_ref();
            path.map(|path| users::read(path, secrets)).transpose()
        })?;
        let credentials = Self {
            settings: settings.clone(),
            secrets,
            cluster_secrets,
            peer_secrets,
            peer_alpn: peer_alpn.clone(),
            admin_secrets: load(&settings.admin_secret, &settings.admin_secret_file)?,
            users: Arc::new(Reloader::new(users)),
            acceptor,
            connector: tls::connector(settings, peer_alpn)?.map(Arc::new),
        };
        credentials.check_permissions();
        Ok(credentials)
    }

    /// Returns the secrets that authenticate peers. This node presents the first.
    pub(super) fn peer_secrets(&self) -> Vec<Secret> {
        self.peer_secrets.get()
    }

    /// Reads the files that changed, or all with `force`.
    ///
    /// They are read in turn, because secrets and users are validated against each other.
    pub(super) async fn reload(self: &Arc<Self>, force: bool) {
        let (settings, timeout) = (&self.settings, RELOAD_TIMEOUT);
        let has_peers = settings.peers.is_some();
        for (secrets, path) in [
            (&self.secrets, &settings.secret_file),
            (&self.cluster_secrets, &settings.cluster_secret_file),
        ] {
            if let Some(path) = path.clone() {
                let this = self.clone();
                let for_peers = has_peers && Arc::ptr_eq(secrets, &self.peer_secrets);
                let read = move || this.read_checked(&path, for_peers);
                secrets.reload_in_background(force, timeout, read).await;
            }
        }
        if let Some(path) = settings.admin_secret_file.clone() {
            let (secrets, read) = (&self.admin_secrets, move || read(&path));
            secrets.reload_in_background(force, timeout, read).await;
        }
        if let Some(path) = settings.users_file.clone() {
            let this = self.clone();
            let read = move || this.read_users(&path).map(Some);
            self.users.reload_in_background(force, timeout, read).await;
        }
        let this = self.clone();
        let check = move || tls::check_own_certificate(&this.settings);
        if let Some(acceptor) = &self.acceptor {
            acceptor
                .reload_in_background(force, timeout, check.clone())
                .await;
        }
        if let Some(connector) = &self.connector {
            connector.reload_in_background(force, timeout, check).await;
        }
    }

    /// Reads the shared secrets or the cluster secrets. `for_peers` is whether peers use them.
    fn read_checked(&self, path: &Path, for_peers: bool) -> Result<Vec<Secret>, ServerError> {
        let secrets = read(path)?;
        if for_peers {
            check_peer_secrets(&self.settings, &secrets)
                .map_err(|problem| invalid(path, problem))?;
        }
        let in_use = for_peers.then(|| self.peer_secrets());
        // Peers presumably still have the current value. Unless each side accepts what the other
        // presents, this node would be cut off, which in priority mode is a split brain. The rule
        // is symmetric, so every change can be undone.
        let problem = match in_use.as_deref() {
            Some([presented, ..]) if !secrets.contains(presented) => {
                Some("the secret that this node presents to its peers is missing")
            }
            Some(accepted) if !accepted.contains(&secrets[0]) => {
                Some("peers may not accept the new first line")
            }
            _ => None,
        };
        if let Some(problem) = problem {
            let steps = "add the new secret as the second line on every node, then move it to the \
                         first, and only then remove the old one";
            return Err(invalid(path, format!("{problem}; {steps}")));
        }
        for user in self.users.get().unwrap_or_default() {
            let is_login = |secret| users::is_login(secret, user.name(), user.credentials());
            if secrets.iter().any(is_login) {
                let problem = format!("must differ from the login of user {}", user.name());
                return Err(invalid(path, problem));
            }
        }
        Ok(secrets)
    }

    fn read_users(&self, path: &Path) -> Result<Vec<User>, ServerError> {
        // `command > file` leaves the file empty for as long as the command runs, and a template
        // that renders nothing leaves a line break.
        if read_text(path).is_ok_and(|text| text.trim().is_empty()) {
            return Err(ServerError::UsersFile {
                path: path.to_owned(),
                line: None,
                problem: "file is empty; to remove all users, leave a comment in it".to_owned(),
            });
        }
        users::read(path, || {
            server_secrets(&self.secrets, &self.cluster_secrets)
        })
    }

    /// Returns the state of the reloadable files, by setting. `tls_cert` stands for all files of
    /// incoming connections, and `tls_ca` for those of connections to peers.
    pub(super) fn status(&self) -> Vec<(&'static str, ReloadStatus)> {
        let all = [
            ("secret_file", self.secrets.status()),
            ("cluster_secret_file", self.cluster_secrets.status()),
            ("admin_secret_file", self.admin_secrets.status()),
            ("users_file", self.users.status()),
            ("tls_cert", self.acceptor.as_ref().and_then(|a| a.status())),
            ("tls_ca", self.connector.as_ref().and_then(|c| c.status())),
        ];
        let reloadable = |(setting, status): (_, Option<_>)| Some((setting, status?));
        all.into_iter().filter_map(reloadable).collect()
    }

    pub(super) fn check_permissions(&self) {
        for (kind, path) in [
            ("secret file", &self.settings.secret_file),
            ("secret file", &self.settings.cluster_secret_file),
            ("secret file", &self.settings.admin_secret_file),
            ("users file", &self.settings.users_file),
            ("TLS key", &self.settings.tls_key),
        ] {
            if let Some(path) = path {
                warn_if_world_accessible(kind, path);
            }
        }
    }
}

/// Refuses secrets that are easy to guess from the ALPN names, which TLS sends in the clear.
fn check_peer_secrets(settings: &Settings, secrets: &[Secret]) -> Result<(), String> {
    let is_short = |secret: &Secret| secret.as_bytes().len() < MIN_PEER_SECRET_BYTES;
    if settings.peers.is_some() && settings.tls_cert.is_some() && secrets.iter().any(is_short) {
        return Err(format!(
            "with TLS, a secret that authenticates peers must be at least \
             {MIN_PEER_SECRET_BYTES} bytes long; generate one with `openssl rand -hex 32`"
        ));
    }
    Ok(())
}

fn server_secrets(shared: &Reloader<Vec<Secret>>, peers: &Reloader<Vec<Secret>>) -> ServerSecrets {
    let shared = shared.get().into_iter().map(|secret| ("secret", secret));
    let peers = peers.get().into_iter();
    shared
        .chain(peers.map(|secret| ("cluster_secret", secret)))
        .collect()
}

fn read(path: &Path) -> Result<Vec<Secret>, ServerError> {
    let secrets = read_secrets(path).map_err(|error| invalid(path, error))?;
    Ok(secrets.into_iter().map(Secret::new).collect())
}

fn invalid(path: &Path, problem: impl ToString) -> ServerError {
    ServerError::SecretFile {
        path: path.to_owned(),
        problem: problem.to_string(),
    }
}

/// Logs a warning if all local users can access a file that contains credentials.
pub fn warn_if_world_accessible(kind: &str, path: &Path) {
    if let Some(mode) = sys::server::mode_if_world_accessible(path) {
        let (path, mode) = (path.display(), format!("{mode:o}"));
        tracing::warn!(kind, %path, %mode, "credentials file is accessible to all local users");
    }
}
