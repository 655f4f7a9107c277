//! The application's calls.
//!
//! A function that starts a call returns its ID. If an argument is invalid, it reports the error
//! and returns zero. An argument named `lock` is the ID that [`host::grant`] has passed to Go.
//! Durations are in nanoseconds.

use crate::memory::{Input, lend, lend_optional};
use crate::options::{self, Draft, count, duration};
use crate::{driver, host, report};
use fairlock_protocol::{Key, Millis, Token, Wait};
use fairlock_session::{
    Command, Error, ErrorExt, LogLevel, LogRecord, Namespace, SqlDialect, Target, validate,
};
use std::time::Duration;

/// The number of locks that [`list_locks`] fetches at a time.
const PAGE_ROWS: u32 = 1000;

/// Starts the call that `command` builds and returns its ID, or reports an error and returns zero.
fn submit(command: impl FnOnce(&Namespace) -> Result<Command, Error>) -> u64 {
    driver::with(|driver, now| match command(&driver.namespace) {
        Ok(command) => driver.session.submit(command, now).into(),
        Err(error) => {
            report::error(&error);
            0
        }
    })
}

/// Like [`submit`], for a command on one key of the namespace.
fn submit_for_key(key: Input, command: impl FnOnce(Key) -> Result<Command, Error>) -> u64 {
    submit(|namespace| command(namespace.key(&key.into_bytes())?))
}

/// Starts to acquire the keys of `draft` with its options, and limits the wait to the deadline of
/// the caller's context. `target` selects the kind of acquire. Returns as [`submit`] does.
fn submit_draft(
    draft: Draft,
    target: impl FnOnce(&Namespace, &[Vec<u8>]) -> Result<Target, Error>,
) -> u64 {
    submit(|namespace| {
        if let Some(error) = draft.error {
            return Err(error);
        }

        let target = target(namespace, &draft.keys)?;
        let mut command = draft.options.command(target)?;

        if let Command::Acquire { options, .. } | Command::AcquireAll { options, .. } = &mut command
            && let Some(left) = draft.context_time_left
        {
            limit_wait(&mut options.wait, left);
        }

        Ok(command)
    })
}

/// Makes a wait end after `limit` at the latest. A `limit` that is too long for the protocol is
/// ignored, because Go cancels the call anyway when its context ends.
fn limit_wait(wait: &mut Wait, limit: Duration) {
    let Ok(limit) = validate::duration("wait", limit) else {
        return;
    };

    match *wait {
        Wait::Forever => *wait = Wait::For(limit),
        Wait::For(time) => *wait = Wait::For(time.min(limit)),
        Wait::No => {}
    }
}

fn to_token(token: u64) -> Result<Token, Error> {
    Token::new(token).ok_or_else(|| Error::invalid_argument(format!("invalid token {token}")))
}

fn to_lease(nanos: i64) -> Result<Millis, Error> {
    validate::duration("lease", duration("Lease", nanos)?)
}

fn to_row_limit(limit: i64) -> Result<u32, Error> {
    validate::row_limit(count("limit", limit)?)
}

/// Acquires the keys of the draft. Unless there is exactly one, they form a lock set.
#[unsafe(no_mangle)]
extern "C" fn acquire(is_try: bool) -> u64 {
    let mut draft = options::take();
    draft.options.is_try = is_try;

    submit_draft(draft, |namespace, keys| match keys {
        [key] => namespace.key(key).map(Target::Key),
        _ => namespace.set(keys).map(Target::Set),
    })
}

/// Campaigns for the key of the draft. Go has added exactly one.
#[unsafe(no_mangle)]
extern "C" fn campaign() -> u64 {
    submit_draft(options::take(), |namespace, keys| {
        namespace.key(&keys[0]).map(Target::Campaign)
    })
}

/// Takes over the grant `token` on the key of the draft. Go has added exactly one key.
#[unsafe(no_mangle)]
extern "C" fn attach(token: u64) -> u64 {
    submit_draft(options::take(), |namespace, keys| {
        Ok(Target::Attach(namespace.key(&keys[0])?, to_token(token)?))
    })
}

#[unsafe(no_mangle)]
extern "C" fn await_connection() -> u64 {
    submit(|_| Ok(Command::Connect))
}

#[unsafe(no_mangle)]
extern "C" fn release_token(key: Input, token: u64) -> u64 {
    submit_for_key(key, |key| {
        Ok(Command::Release {
            key,
            token: to_token(token)?,
            force: false,
        })
    })
}

#[unsafe(no_mangle)]
extern "C" fn renew_token(key: Input, token: u64, lease: i64) -> u64 {
    submit_for_key(key, |key| {
        let token = to_token(token)?;
        let lease = to_lease(lease)?;
        Ok(Command::Renew { key, token, lease })
    })
}

#[unsafe(no_mangle)]
extern "C" fn force_release(key: Input) -> u64 {
    submit_for_key(key, |key| Ok(Command::ForceRelease { key }))
}

#[unsafe(no_mangle)]
extern "C" fn evict(key: Input) -> u64 {
    submit_for_key(key, |key| Ok(Command::Evict { key, token: None }))
}

#[unsafe(no_mangle)]
extern "C" fn evict_token(key: Input, token: u64) -> u64 {
    submit_for_key(key, |key| {
        let token = Some(to_token(token)?);
        Ok(Command::Evict { key, token })
    })
}

#[unsafe(no_mangle)]
extern "C" fn inspect(key: Input) -> u64 {
    submit_for_key(key, |key| Ok(Command::Inspect { key }))
}

#[unsafe(no_mangle)]
extern "C" fn list_holders(key: Input, limit: i64) -> u64 {
    submit_for_key(key, |key| {
        Ok(Command::Holders {
            key,
            after: None,
            limit: to_row_limit(limit)?,
        })
    })
}

#[unsafe(no_mangle)]
extern "C" fn list_waiters(key: Input, limit: i64) -> u64 {
    submit_for_key(key, |key| {
        let limit = to_row_limit(limit)?;
        Ok(Command::Waiters { key, limit })
    })
}

/// Fetches one page of held locks. `after` is ignored for the first page.
#[unsafe(no_mangle)]
extern "C" fn list_locks(prefix: Input, is_first_page: bool, after: Input) -> u64 {
    let prefix = prefix.into_bytes();
    let after = after.into_bytes();

    submit(|namespace| {
        let prefix = namespace.prefix(&prefix)?;
        let after = if is_first_page {
            None
        } else {
            Some(namespace.cursor(&after)?)
        };

        Ok(Command::Locks {
            prefix,
            after,
            limit: PAGE_ROWS,
        })
    })
}

#[unsafe(no_mangle)]
extern "C" fn get_leader(key: Input) -> u64 {
    submit_for_key(key, |key| Ok(Command::Leader { key }))
}

/// Starts a call that waits until the leader's token differs from `known` (zero for no leader).
#[unsafe(no_mangle)]
extern "C" fn observe(key: Input, known: u64) -> u64 {
    let known = Token::new(known);
    submit_for_key(key, |key| Ok(Command::Observe { key, known }))
}

#[unsafe(no_mangle)]
extern "C" fn get_status() -> u64 {
    submit(|_| Ok(Command::Status))
}

#[unsafe(no_mangle)]
extern "C" fn close_session() -> u64 {
    submit(|_| Ok(Command::Close))
}

/// Cancels a call unless it has completed. The next `poll` delivers its result.
///
/// Also reports the current outage, if there is one, which Go adds to the caller's error.
#[unsafe(no_mangle)]
extern "C" fn cancel(call: u64) {
    driver::with(|driver, now| {
        if let Some(outage) = driver.session.outage() {
            report::error(&outage);
        }
        driver.session.cancel(call.into(), now);
    });
}

/// Releases a lock for `Lock.Release`.
#[unsafe(no_mangle)]
extern "C" fn release_lock(lock: u64) -> u64 {
    submit(|_| Ok(Command::ReleaseLock { lock: lock.into() }))
}

/// Releases a lock at the end of `Lock.Do`.
#[unsafe(no_mangle)]
extern "C" fn finish_lock(lock: u64) -> u64 {
    submit(|_| Ok(Command::FinishLock { lock: lock.into() }))
}

/// Renews a lock for `lease` if `has_lease` is set, and otherwise for the lease of its acquire.
#[unsafe(no_mangle)]
extern "C" fn renew_lock(lock: u64, has_lease: bool, lease: i64) -> u64 {
    submit(|_| {
        Ok(Command::RenewLock {
            lock: lock.into(),
            lease: has_lease.then(|| to_lease(lease)).transpose()?,
        })
    })
}

/// Returns the remaining lease. If that has run out, the next `poll` reports the loss.
#[unsafe(no_mangle)]
extern "C" fn check_lock(lock: u64) -> u64 {
    let status = driver::with(|driver, now| driver.session.lock_status(lock.into(), now));
    report::nanos(status.remaining)
}

/// Reports the statements of a fenced transaction.
#[unsafe(no_mangle)]
extern "C" fn fence_sql(lock: u64, dialect: Input) {
    let sql = to_dialect(dialect).and_then(|dialect| {
        driver::with(|driver, _| driver.session.fence_sql(lock.into(), dialect))
    });

    match sql {
        Ok(sql) => host::fence_sql(
            lend(&sql.table),
            lend(&sql.claim),
            lend(&sql.check),
            lend_optional(sql.reset.as_ref()),
            lend_optional(sql.mark.as_ref()),
            lend(&sql.verify),
        ),
        Err(error) => report::error(&error),
    }
}

/// Interprets the `message` of a database's error. If it shows a stale token, this marks the lock
/// as lost and reports an error. Otherwise it reports an explanation, which may be empty.
#[unsafe(no_mangle)]
extern "C" fn explain_fence_error(lock: u64, dialect: Input, message: Input) {
    let message = message.text().unwrap_or_default();
    let explanation = to_dialect(dialect).and_then(|dialect| {
        driver::with(|driver, now| {
            driver
                .session
                .explain_fence_error(lock.into(), dialect, &message, now)
        })
    });

    match explanation {
        Ok(text) => host::explanation(lend_optional(text.as_ref())),
        Err(error) => report::error(&error),
    }
}

fn to_dialect(name: Input) -> Result<SqlDialect, Error> {
    name.text().unwrap_or_default().parse()
}

/// Forgets a lock without releasing it.
#[unsafe(no_mangle)]
extern "C" fn detach_lock(lock: u64) {
    driver::with(|driver, now| driver.session.detach_lock(lock.into(), now));
}

/// Forgets a lock, and releases it in the background if necessary.
#[unsafe(no_mangle)]
extern "C" fn drop_lock(lock: u64) {
    driver::with(|driver, now| driver.session.drop_lock(lock.into(), now));
}

/// Undoes a grant that the caller does not receive.
#[unsafe(no_mangle)]
extern "C" fn discard_lock(lock: u64) {
    driver::with(|driver, now| driver.session.discard_lock(lock.into(), now));
}

/// Tells the session that the application can no longer reach a lock, and logs a warning if the
/// lock is still held. See rule 11 of "Clients" in `docs/semantics.md`.
#[unsafe(no_mangle)]
extern "C" fn handle_collected(lock: u64, key: Input) {
    let lock = lock.into();
    let key = key.into_bytes();

    driver::with(|driver, now| {
        let is_held = driver.session.lock_status(lock, now).held;
        let is_renewed = driver.session.handle_collected(lock, now);
        if !is_held {
            return;
        }

        let outcome = if is_renewed {
            "it stays held and is still being renewed"
        } else {
            "it is not being renewed, and stays held until its lease expires"
        };
        let name = String::from_utf8_lossy(&key);
        let message =
            format!("lock {name:?} was garbage collected without Release or Detach; {outcome}");

        let mut record = LogRecord::new(LogLevel::Warn, "lock_discarded", &message);
        record.key = Some(key);
        report::log(&record);
    });
}
