//! Reloads certificates and users when their files change or a reload is requested.
//!
//! Files are accessed on the blocking pool, because a file system can hang.

use super::command::{Command, CommandSender};
use super::users::{self, ServerSecrets};
use crate::net::tls::Acceptor;
use crate::sys::fs::FileFingerprints;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::{JoinError, spawn_blocking};
use tokio::time::sleep;

const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// How long the users file must stay unchanged. Half a file could be valid and revoke users.
const SETTLE_TIME: Duration = Duration::from_millis(200);

pub(super) async fn watch_certificates(
    acceptor: Arc<Acceptor>,
    mut requests: watch::Receiver<()>,
) -> Result<(), JoinError> {
    loop {
        let forced = next_check(&mut requests).await;
        let acceptor = acceptor.clone();
        match spawn_blocking(move || acceptor.reload(forced)).await? {
            Ok(false) => {}
            Ok(true) => tracing::info!("reloaded TLS certificates"),
            Err(error) => {
                tracing::error!(%error, "TLS reload failed, keeping the previous certificates");
            }
        }
    }
}

/// `loaded` must have been taken before the file was first read.
pub(super) async fn watch_users(
    path: PathBuf,
    mut loaded: FileFingerprints,
    secrets: ServerSecrets,
    mut requests: watch::Receiver<()>,
    commands: CommandSender,
) -> Result<(), JoinError> {
    let fingerprint = || {
        let path = path.clone();
        spawn_blocking(move || FileFingerprints::of([&path]))
    };
    loop {
        let forced = next_check(&mut requests).await;
        let mut current = fingerprint().await?;
        if !forced && current == loaded {
            continue;
        }
        while !forced && current != loaded {
            loaded = current;
            sleep(SETTLE_TIME).await;
            current = fingerprint().await?;
        }
        loaded = current;
        let (path, secrets) = (path.clone(), secrets.clone());
        match spawn_blocking(move || users::read(&path, &secrets)).await? {
            Ok(users) => drop(commands.send(Command::UsersReloaded(users))),
            Err(error) => {
                tracing::error!(%error, "users reload failed, keeping the previous users");
            }
        }
    }
}

/// Waits for the next check, and returns whether it was requested.
async fn next_check(requests: &mut watch::Receiver<()>) -> bool {
    tokio::select! {
        Ok(()) = requests.changed() => true,
        () = sleep(CHECK_INTERVAL) => false,
    }
}
