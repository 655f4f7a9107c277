//! Builds the errors that calls fail with.

use crate::ConnectionError;
use crate::error::{Error, ErrorExt, ErrorKind, LostReason};
use crate::pool::Pool;
use crate::pool::connection::{AttemptError, Connection};
use crate::text::quote_key;
use crate::time::{Micros, Timestamp, micros, seconds};
use crate::types::HeldLock;
use fairlock_protocol::{Key, Millis};

/// Describes the locks that outlive the client, which was closed or whose process is exiting.
pub(crate) fn still_held(keys: &[&Key]) -> String {
    const MAX_KEYS: usize = 10;

    let mut names: Vec<_> = keys
        .iter()
        .take(MAX_KEYS)
        .map(|key| quote_key(key))
        .collect();
    if keys.len() > MAX_KEYS {
        names.push(format!("and {} more", keys.len() - MAX_KEYS));
    }

    let names = names.join(", ");
    format!(
        "the client shut down with locks that stay held until they are released or expire: {names}"
    )
}

/// Reports a wait that ended without a grant. `waited` is `None` if the request did not wait.
pub(crate) fn wait_timeout(
    key: &Key,
    waited: Option<Micros>,
    holder: Option<HeldLock>,
    position: Option<u64>,
) -> Error {
    let quoted = quote_key(key);
    let mut message = match waited.map(seconds) {
        Some(waited) => format!("timed out after {waited}s waiting for lock {quoted}"),
        None => format!("lock {quoted} is already held"),
    };

    if let Some(position) = position {
        message += &format!(" at position {position}");
    }
    if let Some(holder) = &holder {
        message += if waited.is_some() {
            ", held by "
        } else {
            " by "
        };
        message += &holder.describe_holder();
    }

    let error = Error::new(ErrorKind::WaitTimeout, message).with_key(key.bytes().to_vec());
    error.with_wait(holder, position)
}

/// Reports that the server answers, but too slowly for any grant to be usable.
pub(crate) fn lease_too_short(key: &Key, lease: Millis) -> Error {
    let lease = seconds(micros(lease));
    let cause = format!("the lease of {lease}s is shorter than the round trip to the server");
    Error::lost_because(LostReason::Expired, &cause, key.bytes())
}

/// Converts the error with which a server has answered a request.
pub(crate) fn refused(key: Option<&Key>, code: &str, text: &str) -> Error {
    let subject = key.map_or_else(String::new, |key| format!(" for {}", quote_key(key)));
    Error::from_wire(
        code,
        format!("server refused the request{subject}: {code}: {text}"),
    )
}

/// Returns the first seed's rejection if every seed has rejected the client.
pub(crate) fn rejected_by_all(pool: &Pool) -> Option<Error> {
    let (first, others) = pool.seeds().split_first()?;
    let failure @ AttemptError::Rejected { code, .. } = first.failure()? else {
        return None;
    };

    let has_rejected =
        |seed: &Connection| matches!(seed.failure(), Some(AttemptError::Rejected { .. }));
    if !others.iter().all(has_rejected) {
        return None;
    }

    let address = &first.address;
    let error = Error::from_wire(code, format!("{address}: {failure}"));
    Some(error.with_server_failure(Some(failure.to_string())))
}

/// Builds a `ConnectionFailed` error for the period that began at `since`. Its message lists the
/// addresses that have a known problem, and may end with a hint at the likely cause.
pub(crate) fn connection_failed(pool: &Pool, since: Timestamp) -> Error {
    let details = describe(pool, |c| problem(pool, c, since));
    let mut message = format!("cannot reach an active server: {details}");
    append_hint(&mut message, pool, since);

    let error = Error::new(ErrorKind::ConnectionFailed, message)
        .with_server_failure(pool.iter().find_map(|c| problem(pool, c, since)));
    with_last_cause(error, pool, |c| {
        transport_error(error_to_report(pool, c, since))
    })
}

/// Describes why a connection has not served a call: its error, or else its state.
fn problem(pool: &Pool, connection: &Connection, since: Timestamp) -> Option<String> {
    match error_to_report(pool, connection, since) {
        Some(error) => Some(error.to_string()),
        None if connection.is_connecting() => Some("still connecting".to_owned()),
        // An open socket does not show that its host is still reachable, so blame the role only if
        // the connection is not stalled.
        None if connection.is_responsive() && !pool.is_own(connection.id.slot) => {
            Some("not the active node".to_owned())
        }
        None if connection.is_up() => Some("no reply".to_owned()),
        None => None,
    }
}

/// Appends advice to `message` if the errors suggest a wrong address or a server that is down.
fn append_hint(message: &mut String, pool: &Pool, since: Timestamp) {
    let error_of = |connection| error_to_report(pool, connection, since);
    let cause = |connection| transport_error(error_of(connection));

    let is_wrong_cluster = |c| matches!(error_of(c), Some(AttemptError::WrongCluster(_)));
    if pool.iter().any(is_wrong_cluster) {
        message.push_str(" (check the addresses with `fairlock status`)");
        return;
    }

    // An established connection or a TLS error shows that a server is listening.
    if pool.is_any_up() || pool.iter().filter_map(cause).any(ConnectionError::is_tls) {
        return;
    }

    message.push_str(" (check that the server is running and the address is correct");
    let remote = pool.seeds().iter().filter(|c| !c.address.is_loopback());
    if remote
        .filter_map(cause)
        .any(ConnectionError::mentions_refusal)
    {
        message.push_str("; by default, a server listens only on loopback");
    }
    message.push(')');
}

/// Reports a release that started at `since`, and that no server has confirmed within `timeout`.
pub(crate) fn release_unconfirmed(
    key: &Key,
    pool: &Pool,
    since: Timestamp,
    timeout: Micros,
) -> Error {
    let key = quote_key(key);
    let timeout = seconds(timeout);

    let mut details = describe(pool, |c| {
        error_to_report(pool, c, since).map(AttemptError::to_string)
    });
    if !details.is_empty() {
        details = format!(" ({details})");
    }

    let message = format!(
        "release of lock {key} was not confirmed within {timeout}s{details}; \
         it may stay held until its lease expires"
    );
    let error = Error::new(ErrorKind::ReleaseUnconfirmed, message);
    with_last_cause(error, pool, |c| transport_error(c.failure()))
}

/// Returns the error to report for a connection. Unless the connection itself has failed, this
/// prefers a rejection by another node behind the same load balancer, because that node may be the
/// active one.
fn error_to_report<'a>(
    pool: &'a Pool,
    connection: &'a Connection,
    since: Timestamp,
) -> Option<&'a AttemptError> {
    let rejection = pool.rejection(&connection.address, since);
    connection
        .failure()
        .or(rejection)
        .or(connection.last_error(since))
}

/// Formats `address: detail` once for each address that has a detail.
fn describe<'a>(pool: &'a Pool, detail: impl Fn(&'a Connection) -> Option<String>) -> String {
    let mut addresses = Vec::new();
    let mut parts = Vec::new();
    for connection in pool.iter() {
        if !addresses.contains(&&connection.address)
            && let Some(detail) = detail(connection)
        {
            addresses.push(&connection.address);
            parts.push(format!("{}: {detail}", connection.address));
        }
    }

    parts.join("; ")
}

fn transport_error(failure: Option<&AttemptError>) -> Option<&ConnectionError> {
    match failure? {
        AttemptError::Transport(error) => Some(error),
        _ => None,
    }
}

/// Sets the source of `error` to the `cause` of the direct connection that has failed last.
fn with_last_cause<'a>(
    error: Error,
    pool: &'a Pool,
    cause: impl Fn(&'a Connection) -> Option<&'a ConnectionError>,
) -> Error {
    let causes = pool
        .direct()
        .filter_map(|c| Some((c.failed_at(), cause(c)?)));
    match causes.max_by_key(|(at, _)| *at) {
        Some((_, source)) => error.with_source(source.clone()),
        None => error,
    }
}
