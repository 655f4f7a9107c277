//! The metrics with a `user` label. The label is empty for the clients without a user, and for
//! removed users.

use super::{Sample, Writer};
use fairlock::__internal::server::UserView;
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Unit;
use std::fmt::Error;

pub(super) fn encode(users: &[UserView], out: &mut Writer<'_>) -> Result<(), Error> {
    encode_current_load(users, out)?;
    encode_totals(users, out)?;
    encode_logins(users, out)
}

fn encode_current_load(users: &[UserView], out: &mut Writer<'_>) -> Result<(), Error> {
    out.gauges(
        "fairlock_user_holders",
        "Grants that hold a key, by user. A standby reports its replica.",
        samples(users, |user| user.stats.usage.holders),
    )?;
    out.gauges(
        "fairlock_user_requests_waiting",
        "Queued acquires, by user. A standby reports its replica.",
        samples(users, |user| user.stats.usage.waiters),
    )?;
    out.family(
        "fairlock_user_memory_used",
        "Memory that counts towards the max_memory of a user.",
        Some(&Unit::Bytes),
        MetricType::Gauge,
        samples(users, |user| user.stats.usage.bytes),
        ConstGauge::new,
    )?;

    let oldest_hold = |user: &UserView| {
        let oldest = user.oldest.as_ref();
        oldest.map_or(0.0, |lock| lock.held_for.as_secs_f64())
    };
    out.family(
        "fairlock_user_oldest_hold",
        "Age of the oldest lock of a user, ignoring leaders. Large tables are scanned over \
         several scrapes.",
        Some(&Unit::Seconds),
        MetricType::Gauge,
        samples(users, oldest_hold),
        ConstGauge::new,
    )
}

fn encode_totals(users: &[UserView], out: &mut Writer<'_>) -> Result<(), Error> {
    out.counters(
        "fairlock_user_leases_expired",
        "Locks freed by lease expiry, by user.",
        samples(users, |user| user.stats.counters.expired),
    )?;
    out.counters(
        "fairlock_user_evictions",
        "Locks evicted by a client or after max_hold, by the user that held them.",
        samples(users, |user| user.stats.counters.evicted),
    )?;
    out.counters(
        "fairlock_user_failed_waits",
        "Waits that ended without a grant, by user. Ignores campaigns behind a leader.",
        samples(users, |user| user.stats.counters.failed_waits),
    )
}

fn encode_logins(users: &[UserView], out: &mut Writer<'_>) -> Result<(), Error> {
    let most_secrets = users.iter().map(|user| user.stats.logins.len()).max();
    let positions: Vec<_> = (1..=most_secrets.unwrap_or(0))
        .map(|position| position.to_string())
        .collect();

    let logins = users.iter().flat_map(|user| {
        let counts = positions.iter().zip(&user.stats.logins);
        counts.map(|(position, &count)| {
            let labels = [("user", label(user)), ("position", position.as_str())];
            (labels, count)
        })
    });
    out.counters(
        "fairlock_user_logins",
        "Logins on this node, by user and by the position of the secret in its list, from 1.",
        logins,
    )
}

/// Returns one sample for each user.
fn samples<V>(
    users: &[UserView],
    value: impl Fn(&UserView) -> V,
) -> impl Iterator<Item = Sample<'_, V, 1>> {
    users
        .iter()
        .map(move |user| ([("user", label(user))], value(user)))
}

fn label(user: &UserView) -> &str {
    user.stats.name.as_deref().unwrap_or_default()
}
