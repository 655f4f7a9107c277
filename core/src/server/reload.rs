//! The task that reloads the credentials, periodically and on request, and passes them to the node.
//!
//! Files are accessed on other threads, because a file system can hang.

use super::clock;
use super::command::{CommandSender, DriverCommand};
use super::credentials::Credentials;
use crate::net::tls::Acceptor;
use crate::reload::ReloadStatus;
use fairlock_engine::Input;
use fairlock_engine::problem::{Problem, ProblemKind};
use std::mem;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::sleep;

const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// How long before its expiry the certificate causes warnings. The alert rule uses the same time.
const EXPIRY_NOTICE: Duration = Duration::from_secs(7 * 86_400);
const EXPIRY_REMINDER_INTERVAL: Duration = Duration::from_secs(3600);

/// Warns that the certificate expires soon, or has expired.
#[derive(Default)]
struct ExpiryReminder {
    /// `None` until the first message.
    next: Option<NextReminder>,
}

/// The schedule for one certificate. Both fields are Unix times.
#[derive(Clone, Copy)]
struct NextReminder {
    /// The expiry of the certificate. A certificate with another expiry starts a new schedule.
    not_after: Duration,
    due: Duration,
}

impl ExpiryReminder {
    /// If a message is due, schedules the next one and returns the time until the certificate
    /// expires, which is zero after the expiry.
    fn poll(&mut self, not_after: Duration, now: Duration) -> Option<Duration> {
        let due = match self.next {
            Some(next) if next.not_after == not_after => next.due,
            _ => not_after.saturating_sub(EXPIRY_NOTICE),
        };
        if now < due {
            return None;
        }

        // The expiry itself is reported at once, without waiting for the interval.
        let mut next_due = now + EXPIRY_REMINDER_INTERVAL;
        if now < not_after {
            next_due = next_due.min(not_after);
        }
        self.next = Some(NextReminder {
            not_after,
            due: next_due,
        });
        Some(not_after.saturating_sub(now))
    }

    fn check(&mut self, acceptor: &Acceptor) {
        let not_after = acceptor.not_after().map(Duration::from_secs);
        match not_after.and_then(|not_after| self.poll(not_after, clock::unix_time())) {
            Some(Duration::ZERO) => {
                tracing::error!("TLS certificate has expired, new connections may fail");
            }
            Some(remaining) => {
                let hours_left = remaining.as_secs() / 3600;
                tracing::warn!(hours_left, "TLS certificate expires soon");
            }
            None => {}
        }
    }
}

/// Returns the problems of the files, whose reloads have the given `status`.
fn file_problems(credentials: &Credentials, status: &[(&str, ReloadStatus)]) -> Vec<Problem> {
    let failed = status.iter().filter(|(_, status)| status.error.is_some());
    let failures = failed.map(|(setting, _)| {
        let message = format!(
            "`{setting}` failed to reload, so this node uses its previous contents, and a restart \
             would fail or use the new ones; look for `reload failed` in its log"
        );
        Problem::warning(ProblemKind::Reload, message)
    });

    let not_after = credentials
        .acceptor
        .as_ref()
        .and_then(|tls| tls.not_after());
    let expiry = not_after
        .map(|not_after| Duration::from_secs(not_after).saturating_sub(clock::unix_time()))
        .and_then(certificate_problem);
    failures.chain(expiry).collect()
}

/// Returns the problem of a certificate that is valid for the `remaining` time, if it has one.
fn certificate_problem(remaining: Duration) -> Option<Problem> {
    if remaining.is_zero() {
        let message =
            "a certificate in `tls_cert` has expired, so clients that verify it cannot connect";
        return Some(Problem::refusal(ProblemKind::Certificate, message));
    }

    (remaining <= EXPIRY_NOTICE).then(|| {
        let hours = remaining.as_secs().div_ceil(3600);
        let message = format!("a certificate in `tls_cert` expires within {hours}h; renew it");
        Problem::warning(ProblemKind::CertificateExpiring, message)
    })
}

/// Replaces `last`, and returns the new value if it differs.
fn record_change<T: Clone + PartialEq>(last: &mut T, current: T) -> Option<T> {
    let previous = mem::replace(last, current);
    (previous != *last).then(|| last.clone())
}

/// Reloads `credentials` until the task is dropped.
///
/// Each iteration waits for a request or for [`CHECK_INTERVAL`], reloads the files, sends the
/// changed values to the node, and logs the outcome. Only changes are sent, so the node must have
/// been created with the values that `credentials` has when this task starts.
pub(super) async fn watch(
    credentials: Arc<Credentials>,
    mut requests: watch::Receiver<()>,
    commands: CommandSender,
) {
    let mut reminder = ExpiryReminder::default();
    let mut logged = credentials.status();
    let mut sent_secrets = credentials.secrets.get();
    let mut sent_peer_secrets = credentials.peer_secrets();
    let mut sent_users = credentials.users.get();
    let mut sent_problems = Vec::new();
    let mut permission_check: Option<JoinHandle<()>> = None;

    loop {
        if let Some(acceptor) = &credentials.acceptor {
            reminder.check(acceptor);
        }
        let problems = file_problems(&credentials, &logged);
        if let Some(problems) = record_change(&mut sent_problems, problems) {
            let _ = commands.send(DriverCommand::Input(Input::FileProblems(problems)));
        }

        let forced = tokio::select! {
            Ok(()) = requests.changed() => true,
            () = sleep(CHECK_INTERVAL) => false,
        };
        credentials.reload(forced).await;

        // A reload that timed out continues on its thread, and can complete at any time. Read the
        // status before the values, so that no file is logged as reloaded unless its value is sent.
        let status = credentials.status();

        // For the same reason, find the changes by comparing with the values that were last sent.
        let inputs = [
            record_change(&mut sent_secrets, credentials.secrets.get()).map(Input::SecretsReloaded),
            record_change(&mut sent_peer_secrets, credentials.peer_secrets())
                .map(Input::ClusterSecretsReloaded),
            record_change(&mut sent_users, credentials.users.get())
                .flatten()
                .map(Input::UsersReloaded),
        ];
        for input in inputs.into_iter().flatten() {
            let _ = commands.send(DriverCommand::Input(input));
        }

        // Check the permissions of the files after a change. The check can hang on a file system,
        // so it is skipped while the previous one is still running.
        let is_checking = permission_check
            .as_ref()
            .is_some_and(|check| !check.is_finished());
        if (forced || status != logged) && !is_checking {
            let credentials = credentials.clone();
            permission_check = Some(spawn_blocking(move || credentials.warn_about_permissions()));
        }

        log_reloads(&status, &logged, forced);
        logged = status;
    }
}

/// Logs each file whose status differs from `logged`, or every file if the reload was `forced` by a
/// request. Both lists have the same settings in the same order.
fn log_reloads(status: &[(&str, ReloadStatus)], logged: &[(&str, ReloadStatus)], forced: bool) {
    for ((setting, new), (_, old)) in status.iter().zip(logged) {
        if !forced && new == old {
            continue;
        }
        match &new.error {
            None => tracing::info!(%setting, "reloaded file"),
            Some(error) => {
                tracing::error!(%setting, %error, "reload failed, keeping the previous contents");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reminds_hourly_in_the_last_week_and_at_expiry() {
        let mut reminder = ExpiryReminder::default();

        // Returns the minutes until the expiry if a reminder is due.
        let mut poll = |not_after_minutes: u64, now_minutes: u64| {
            let not_after = Duration::from_secs(60 * not_after_minutes);
            let now = Duration::from_secs(60 * now_minutes);
            Some(reminder.poll(not_after, now)?.as_secs() / 60)
        };

        // The first reminder is due a week (10,080 minutes) before the expiry.
        assert_eq!(poll(20_000, 9919), None);
        assert_eq!(poll(20_000, 9920), Some(7 * 24 * 60));

        // The next one is due an hour later.
        assert_eq!(poll(20_000, 9979), None);
        assert_eq!(poll(20_000, 9980), Some(10_020));

        // The expiry is reported even a minute after a reminder. Then the hourly interval resumes.
        assert_eq!(poll(20_000, 19_999), Some(1));
        assert_eq!(poll(20_000, 20_000), Some(0));
        assert_eq!(poll(20_000, 20_059), None);

        // Each new certificate starts its own schedule.
        assert_eq!(poll(20_070, 20_059), Some(11), "another certificate");
        assert_eq!(poll(90_000, 30_000), None);
    }
}
