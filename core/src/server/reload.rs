//! Reloads certificates and users when their files change or a reload is requested.
//!
//! Files are accessed on the blocking pool, because a file system can hang.

use super::clock;
use super::command::{Command, CommandSender};
use super::error::ServerError;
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
/// How long before its expiry the certificate causes warnings. The alert rule uses the same time.
const EXPIRY_NOTICE: Duration = Duration::from_secs(7 * 86_400);
const EXPIRY_REMINDER_INTERVAL: Duration = Duration::from_secs(3600);

/// Warns that the certificate expires soon, or has expired.
#[derive(Default)]
struct ExpiryReminder {
    /// The certificate's expiry, and when the next message about it is due, in Unix time.
    next: Option<(Duration, Duration)>,
}

impl ExpiryReminder {
    /// If a message is due, returns the remaining time, which is zero after the expiry.
    fn poll(&mut self, not_after: Duration, now: Duration) -> Option<Duration> {
        let due = match self.next {
            Some((known, due)) if known == not_after => due,
            _ => not_after.saturating_sub(EXPIRY_NOTICE),
        };
        if now < due {
            return None;
        }
        let mut next = now + EXPIRY_REMINDER_INTERVAL;
        if now < not_after {
            next = next.min(not_after);
        }
        self.next = Some((not_after, next));
        Some(not_after.saturating_sub(now))
    }

    fn check(&mut self, acceptor: &Acceptor) {
        let not_after = acceptor.not_after().map(Duration::from_secs);
        match not_after.and_then(|not_after| self.poll(not_after, clock::unix_time())) {
            Some(Duration::ZERO) => {
                tracing::error!("TLS certificate has expired, new connections will fail");
            }
            Some(remaining) => {
                let hours_left = remaining.as_secs() / 3600;
                tracing::warn!(hours_left, "TLS certificate expires soon");
            }
            None => {}
        }
    }
}

pub(super) async fn watch_certificates(
    acceptor: Arc<Acceptor>,
    mut requests: watch::Receiver<()>,
) -> Result<(), JoinError> {
    let mut reminder = ExpiryReminder::default();
    loop {
        reminder.check(&acceptor);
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
    // An I/O error, such as a lack of file descriptors, can end without a change to the file.
    let mut unreadable = false;
    loop {
        let forced = next_check(&mut requests).await;
        let mut current = fingerprint().await?;
        let changed = forced || current != loaded;
        if !changed && !unreadable {
            continue;
        }
        let result = loop {
            loaded = current;
            sleep(SETTLE_TIME).await;
            let (path, secrets) = (path.clone(), secrets.clone());
            let result = spawn_blocking(move || users::read(&path, &secrets)).await?;
            current = fingerprint().await?;
            if current == loaded {
                break result;
            }
        };
        unreadable = matches!(result, Err(ServerError::UsersFile { line: None, .. }));
        match result {
            Ok(users) => drop(commands.send(Command::UsersReloaded(users))),
            Err(error) if changed => {
                tracing::error!(%error, "users reload failed, keeping the previous users");
            }
            Err(_) => {}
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reminds_hourly_in_the_last_week_and_at_expiry() {
        let mut reminder = ExpiryReminder::default();
        let mut poll = |not_after: u64, now: u64| {
            let [not_after, now] = [not_after, now].map(|m| Duration::from_secs(60 * m));
            Some(reminder.poll(not_after, now)?.as_secs() / 60)
        };
        assert_eq!(poll(20_000, 9919), None);
        assert_eq!(poll(20_000, 9920), Some(7 * 24 * 60));
        assert_eq!(poll(20_000, 9979), None);
        assert_eq!(poll(20_000, 9980), Some(10_020));
        assert_eq!(poll(20_000, 19_999), Some(1));
        assert_eq!(poll(20_000, 20_000), Some(0));
        assert_eq!(poll(20_000, 20_059), None);
        assert_eq!(poll(20_070, 20_059), Some(11), "another certificate");
        assert_eq!(poll(90_000, 30_000), None);
    }
}
