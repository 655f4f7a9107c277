//! The secrets, users and TLS configurations of a server, and their reloading.

use super::error::{ServerError, SettingError};
use super::settings::{Settings, check_secret};
use super::tls::{PeerAlpn, TlsFiles};
use super::users::{self, ServerSecrets};
use crate::net::tls::{Acceptor, Connector};
use crate::reload::{Loaded, ReloadStatus, Reloader};
use crate::secret_file::Source;
use crate::sys;
use fairlock_engine::acl::User;
use fairlock_engine::secret::Secret;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// How long a reload waits for one value before it moves on to the next.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(2);
/// The shortest secret that may authenticate peers over TLS. See [`check_peer_secrets`].
const MIN_PEER_SECRET_BYTES: usize = 16;

/// The current contents of the secret, users and TLS settings.
///
/// Each value has its own [`Reloader`]. An invalid file therefore does not stop the others from
/// being reloaded, and a hung one only delays them.
#[derive(Debug)]
pub(super) struct Credentials {
    settings: Settings,
    files: Files,
    pub(super) secrets: Arc<Reloader<Vec<Secret>>>,
    cluster_secrets: Arc<Reloader<Vec<Secret>>>,
    /// The secrets that authenticate peers. This is the same `Arc` as `cluster_secrets` if there
    /// are any, and otherwise as `secrets`.
    peer_secrets: Arc<Reloader<Vec<Secret>>>,
    pub(super) peer_alpn: Arc<PeerAlpn>,
    pub(super) admin_secrets: Arc<Reloader<Vec<Secret>>>,
    pub(super) users: Arc<Reloader<Option<Vec<User>>>>,
    pub(super) acceptor: Option<Arc<Acceptor>>,
    pub(super) connector: Option<Arc<Connector>>,
}

impl Credentials {
    /// Reads and validates all files, and warns about any that all local users can access. Blocks.
    pub(super) fn load(settings: &Settings) -> Result<Self, ServerError> {
        let files = Files::resolve(settings)?;
        let secrets = load_secrets(&settings.secret, &files.secret)?;
        let cluster_secrets = load_secrets(&settings.cluster_secret, &files.cluster_secret)?;

        // Peers use the shared secret only if there is no cluster secret.
        let (peer_secrets, setting, file) = if cluster_secrets.get().is_empty() {
            (secrets.clone(), "secret", &files.secret)
        } else {
            let file = &files.cluster_secret;
            (cluster_secrets.clone(), "cluster_secret", file)
        };

        // The error names the secret's file or else its setting, with the value redacted as "…".
        check_peer_secrets(settings, &peer_secrets.get()).map_err(|problem| match file {
            Some(source) => secret_file_error(source.path(), problem),
            None => SettingError::new(setting, "…", problem).into(),
        })?;

        let peer_alpn = Arc::new(PeerAlpn::new(settings, peer_secrets.clone()));
        let acceptor = files.tls.as_ref().map(TlsFiles::acceptor).transpose()?;

        let users = Loaded::read(&files.users, || match &files.users {
            Some(source) => {
                users::read(source, || server_secrets(&secrets, &cluster_secrets)).map(Some)
            }
            None => Ok(None),
        })?;
        let admin_secrets = load_secrets(&settings.admin_secret, &files.admin_secret)?;

        let connector = match &files.tls {
            Some(tls) => tls.connector(peer_alpn.clone())?.map(Arc::new),
            None => None,
        };

        let credentials = Self {
            settings: settings.clone(),
            files,
            secrets,
            cluster_secrets,
            peer_secrets,
            peer_alpn,
            admin_secrets,
            users: Arc::new(Reloader::new(users)),
            acceptor,
            connector,
        };
        credentials.warn_about_permissions();
        Ok(credentials)
    }

    /// Fails if a reload would reject the files, although a start accepts them. Blocks.
    pub(super) fn check_reloadable(&self) -> Result<(), ServerError> {
        if let Some(source) = &self.files.users {
            reject_blank_users_file(source)?;
        }
        if let Some(tls) = &self.files.tls {
            tls.check_own_certificate()?;
        }
        Ok(())
    }

    /// Returns the secrets that authenticate peers. This node presents the first.
    pub(super) fn peer_secrets(&self) -> Vec<Secret> {
        self.peer_secrets.get()
    }

    /// Returns the admin endpoint's current TLS configuration, or `None` without `admin_tls`.
    pub(super) fn admin_tls(&self) -> Option<Arc<rustls::ServerConfig>> {
        let acceptor = self.acceptor.as_ref()?;
        self.settings.admin_tls.then(|| acceptor.admin_config())
    }

    /// Reads the files that changed, or all with `force`.
    ///
    /// The files are read one after another, because secrets and users are validated against each
    /// other.
    pub(super) async fn reload(self: &Arc<Self>, force: bool) {
        let has_peers = self.settings.peers.is_some();
        for (secrets, source) in [
            (&self.secrets, &self.files.secret),
            (&self.cluster_secrets, &self.files.cluster_secret),
        ] {
            if let Some(source) = source.clone() {
                let this = self.clone();
                let for_peers = has_peers && Arc::ptr_eq(secrets, &self.peer_secrets);
                let read = move || this.reread_secrets(&source, for_peers);
                secrets
                    .reload_in_background(force, RELOAD_TIMEOUT, read)
                    .await;
            }
        }

        if let Some(source) = self.files.admin_secret.clone() {
            let read = move || read_secrets(&source);
            self.admin_secrets
                .reload_in_background(force, RELOAD_TIMEOUT, read)
                .await;
        }

        if let Some(source) = self.files.users.clone() {
            let this = self.clone();
            let read = move || this.reread_users(&source).map(Some);
            self.users
                .reload_in_background(force, RELOAD_TIMEOUT, read)
                .await;
        }

        self.reload_tls(force).await;
    }

    /// Reloads the TLS files, unless peers would reject the new certificate.
    async fn reload_tls(self: &Arc<Self>, force: bool) {
        let this = self.clone();
        let check = move || match &this.files.tls {
            Some(tls) => tls.check_own_certificate(),
            None => Ok(()),
        };

        if let Some(acceptor) = &self.acceptor {
            acceptor
                .reload_in_background(force, RELOAD_TIMEOUT, check.clone())
                .await;
        }
        if let Some(connector) = &self.connector {
            connector
                .reload_in_background(force, RELOAD_TIMEOUT, check)
                .await;
        }
    }

    /// Reads the shared secrets or the cluster secrets for a reload, and rejects any that is also
    /// the login of a user. `for_peers` is whether peers use these secrets, which adds the checks
    /// of their length and their rotation.
    fn reread_secrets(&self, source: &Source, for_peers: bool) -> Result<Vec<Secret>, ServerError> {
        let path = source.path();
        let secrets = read_secrets(source)?;

        if for_peers {
            check_peer_secrets(&self.settings, &secrets)
                .map_err(|problem| secret_file_error(path, problem))?;
            check_rotation(&self.peer_secrets(), &secrets)
                .map_err(|problem| secret_file_error(path, problem))?;
        }

        for user in self.users.get().unwrap_or_default() {
            let is_login = |secret| users::is_login(secret, user.name(), user.credentials());
            if secrets.iter().any(is_login) {
                let problem = format!("must differ from the login of user {}", user.name());
                return Err(secret_file_error(path, problem));
            }
        }

        Ok(secrets)
    }

    /// Reads the users file for a reload. Unlike at startup, a blank file is an error.
    fn reread_users(&self, source: &Source) -> Result<Vec<User>, ServerError> {
        reject_blank_users_file(source)?;
        users::read(source, || {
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
        all.into_iter()
            .filter_map(|(setting, status)| Some((setting, status?)))
            .collect()
    }

    /// Warns about each file with credentials that all local users can access.
    pub(super) fn warn_about_permissions(&self) {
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

/// The files that the settings name. A pipe yields its contents only once, so each path is resolved
/// to a [`Source`] at startup, which keeps a pipe's contents for the reloads.
#[derive(Debug)]
struct Files {
    secret: Option<Source>,
    cluster_secret: Option<Source>,
    tls: Option<TlsFiles>,
    users: Option<Source>,
    admin_secret: Option<Source>,
}

impl Files {
    fn resolve(settings: &Settings) -> Result<Self, ServerError> {
        let secret_file = |path: &Option<PathBuf>| {
            path.as_deref()
                .map(|path| Source::resolve(path).map_err(|error| secret_file_error(path, error)))
                .transpose()
        };

        Ok(Self {
            secret: secret_file(&settings.secret_file)?,
            cluster_secret: secret_file(&settings.cluster_secret_file)?,
            tls: TlsFiles::resolve(settings)?,
            users: settings
                .users_file
                .as_deref()
                .map(users::resolve)
                .transpose()?,
            admin_secret: secret_file(&settings.admin_secret_file)?,
        })
    }
}

/// Refuses a blank file, which is probably an accident and would remove all users.
///
/// `command > file` leaves the file empty for as long as the command runs, and a template that
/// renders nothing leaves a line break.
fn reject_blank_users_file(source: &Source) -> Result<(), ServerError> {
    if source.read_text().is_ok_and(|text| text.trim().is_empty()) {
        return Err(ServerError::UsersFile {
            path: source.path().to_owned(),
            line: Some(1),
            problem: "file is empty; to remove all users, leave a comment in it".to_owned(),
        });
    }
    Ok(())
}

/// Loads the secrets of a pair of settings, such as `secret` and `secret_file`.
fn load_secrets(
    secret: &Option<Secret>,
    file: &Option<Source>,
) -> Result<Arc<Reloader<Vec<Secret>>>, ServerError> {
    let loaded = Loaded::read(file, || match file {
        Some(source) => read_secrets(source),
        None => Ok(secret.iter().cloned().collect()),
    })?;
    Ok(Arc::new(Reloader::new(loaded)))
}

/// Refuses short peer secrets in a cluster with TLS. A node derives its ALPN name from the secret,
/// and TLS sends that name in the clear, so an eavesdropper could test guesses offline.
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

/// Refuses to replace the peer secrets `in_use` with `new` if that could cut this node off.
///
/// A node presents the first secret of its list and accepts all of them. The peers presumably still
/// have `in_use`, so each list must contain the first secret of the other. Otherwise, handshakes
/// would fail, which in priority mode causes a split brain. The rule is symmetric, so every change
/// can be undone.
///
/// `new` must not be empty.
fn check_rotation(in_use: &[Secret], new: &[Secret]) -> Result<(), String> {
    let drops_presented = in_use
        .first()
        .is_some_and(|presented| !new.contains(presented));
    let problem = if drops_presented {
        "the secret that this node presents to its peers is missing"
    } else if !in_use.contains(&new[0]) {
        "peers may not accept the new first line"
    } else {
        return Ok(());
    };

    let steps = "add the new secret as the second line on every node, then move it to the first, \
                 and only then remove the old one";
    Err(format!("{problem}; {steps}"))
}

/// Lists the shared secrets and the cluster secrets, each with the name of its setting.
fn server_secrets(
    shared: &Reloader<Vec<Secret>>,
    cluster: &Reloader<Vec<Secret>>,
) -> ServerSecrets {
    let shared = shared.get().into_iter().map(|secret| ("secret", secret));
    let cluster = cluster
        .get()
        .into_iter()
        .map(|secret| ("cluster_secret", secret));
    shared.chain(cluster).collect()
}

fn read_secrets(source: &Source) -> Result<Vec<Secret>, ServerError> {
    let secrets = source
        .read_secrets()
        .map_err(|error| secret_file_error(source.path(), error))?;

    for secret in &secrets {
        check_secret(secret.as_bytes())
            .map_err(|problem| secret_file_error(source.path(), format!("a line {problem}")))?;
    }
    Ok(secrets.into_iter().map(Secret::new).collect())
}

fn secret_file_error(path: &Path, problem: impl ToString) -> ServerError {
    ServerError::SecretFile {
        path: path.to_owned(),
        problem: problem.to_string(),
    }
}

/// Logs a warning if all local users can access a file that contains credentials.
pub fn warn_if_world_accessible(kind: &str, path: &Path) {
    if let Some(mode) = sys::server::mode_if_world_accessible(path) {
        let path = path.display();
        let mode = format!("{mode:o}");
        tracing::warn!(kind, %path, %mode, "credentials file is accessible to all local users");
    }
}
