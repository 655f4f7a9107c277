//! The bounds on the history of incidents, and on the rate at which they are logged.

use super::*;
use crate::record::UserId;
use IncidentKind::{Denied, Evicted, Expired, ForcedRelease, LoginFailed};
use fairlock_protocol::NameRef;
use std::num::NonZeroU64;

/// The arbitrary key with which sources are hashed.
const SEED: u64 = 1;
/// The time of every incident, so that no log rate recovers during a test.
const NOW: Time = Time(1);
/// The number of incidents about holders that one source may log at once. It is the burst in
/// [`IncidentKind::log_rate`].
const LOG_BURST: u64 = 100;
/// A number of incidents that far exceeds [`LOG_BURST`].
const MANY: u64 = 2000;
/// The users of these tests, in the order of their IDs.
const USERS: [&str; 3] = ["flood", "holder", "admin"];

/// Returns an incident of a client that has no user.
fn incident(kind: IncidentKind, key: &str, name: &str, address: &str) -> Incident {
    let name = NameRef::parse(name.as_bytes()).expect("a name");
    Incident {
        key: Key::new(key.as_bytes()).ok(),
        client: Some(Arc::new(Owner::new(None, None, name, address))),
        ..Incident::new(NOW, kind)
    }
}

/// Returns an incident of `user`, whose client has a different name and host for each `n`. The key
/// is the user's name.
fn of_user(kind: IncidentKind, user: &str, n: usize) -> Incident {
    let index = USERS.iter().position(|known| *known == user);
    let id = NonZeroU64::MIN.saturating_add(index.expect("a known user") as u64);
    let login = Some((UserId(id), user));

    let name = format!("name-{n}");
    let name = NameRef::parse(name.as_bytes()).expect("a name");
    let address = format!("host-{n}:1");
    Incident {
        key: Key::new(user.as_bytes()).ok(),
        client: Some(Arc::new(Owner::new(None, login, name, &address))),
        ..Incident::new(NOW, kind)
    }
}

/// Returns the number of incidents in the history whose key starts with `prefix`.
fn count(incidents: &Incidents, prefix: &str) -> usize {
    let filter = IncidentFilter {
        prefix: Some(prefix.into()),
        ..IncidentFilter::default()
    };
    incidents.latest(&filter, usize::MAX).len()
}

/// Returns the number of log lines that were omitted since the last summary.
fn omitted(incidents: &Incidents, kind: IncidentKind) -> u64 {
    incidents.kinds[kind as usize].omitted
}

#[test]
fn keeps_the_latest_of_many_sources() {
    /// The number of incidents beyond the capacity.
    const EXCESS: usize = 500;
    /// The last incidents have one source, but stay within its share, so none of them is evicted.
    const REPEATED: usize = SOURCE_SHARE / 2;

    let mut incidents = Incidents::new(SEED);
    for n in 0..CAPACITY + EXCESS {
        let name = format!("app-{}", n.min(CAPACITY + EXCESS - REPEATED));
        incidents.record(incident(Expired, "k", &name, "a:1"));
    }

    // IDs start at 1, and the oldest incidents were displaced.
    let kept = incidents.latest(&IncidentFilter::default(), usize::MAX);
    let ids = kept.iter().map(|(id, _)| *id as usize);
    assert!(ids.eq((EXCESS + 1..=CAPACITY + EXCESS).rev()));

    // Their sources are forgotten too. Each remaining incident has its own source, except that the
    // last `REPEATED` share one.
    let sources = &incidents.kinds[Expired as usize].sources;
    assert_eq!(sources.len(), CAPACITY - REPEATED + 1);
}

#[test]
fn flood_displaces_only_itself() {
    type Flood = fn(usize) -> Incident;
    const ROUNDS: usize = 3;
    const QUIET_KINDS: [IncidentKind; 2] = [Expired, Denied];

    let floods: [Flood; 5] = [
        // One user, with many client names and hosts.
        |n| of_user(Expired, "flood", n),
        |n| of_user(Denied, "flood", n),
        // One client name on the quiet client's host, from many ports.
        |n| incident(Expired, "flood", "batch", &format!("a:{n}")),
        // One other host. A refused client's name does not make it another source.
        |n| incident(Denied, "flood", &format!("name-{n}"), &format!("b:{n}")),
        // Many hosts, whose failed logins are of another kind than the quiet client's incidents.
        |n| incident(LoginFailed, "flood", "app", &format!("host-{n}:1")),
    ];

    for flood in floods {
        // In each round, a quiet client has its incidents, and then a flood fills the history.
        let mut incidents = Incidents::new(SEED);
        for _ in 0..ROUNDS {
            for kind in QUIET_KINDS {
                let before = omitted(&incidents, kind);
                incidents.record(incident(kind, "quiet", "app", "a:1"));
                assert_eq!(omitted(&incidents, kind), before, "it is logged");
            }
            (0..CAPACITY).for_each(|n| incidents.record(flood(n)));
        }

        // The history has all of the quiet client's incidents.
        let quiet = ROUNDS * QUIET_KINDS.len();
        assert_eq!(count(&incidents, "quiet"), quiet);
        assert_eq!(count(&incidents, "flood"), CAPACITY - quiet);

        // The log has at most `LOG_BURST` lines of the flood. The limit for refusals is even lower.
        let flooded = (ROUNDS * CAPACITY) as u64;
        assert!(omitted(&incidents, flood(0).kind) >= flooded - LOG_BURST);
    }
}

#[test]
fn rate_limit_omits_expirations_but_not_anonymous_forced_releases() {
    let mut incidents = Incidents::new(SEED);

    // No forced release is omitted, so no summary is due.
    (0..MANY).for_each(|_| incidents.record(incident(ForcedRelease, "k", "app", "a:1")));
    assert_eq!(incidents.poll_timeout(), None);

    // Expirations beyond the burst are omitted, and counted until the summary.
    (0..MANY).for_each(|_| incidents.record(incident(Expired, "k", "app", "a:1")));
    let due = incidents.poll_timeout().expect("a summary");
    incidents.handle_timeout(Time(due.0 - 1));
    assert_eq!(omitted(&incidents, Expired), MANY - LOG_BURST);

    incidents.handle_timeout(due);
    assert_eq!(omitted(&incidents, Expired), 0);
    assert_eq!(incidents.poll_timeout(), None);
}

#[test]
fn limits_evictions_unless_another_user_requests_them() {
    // Without an evictor, the cause is `max_hold`.
    let limited = MANY - LOG_BURST;
    for (evictor, expected) in [
        (None, limited),
        (Some("holder"), limited),
        (Some("admin"), 0),
    ] {
        let mut incidents = Incidents::new(SEED);
        for n in 0..MANY as usize {
            incidents.record(Incident {
                by: evictor.and_then(|user| of_user(Evicted, user, n).client),
                ..of_user(Evicted, "holder", n)
            });
        }
        assert_eq!(omitted(&incidents, Evicted), expected);
    }
}

/// Any user can release its own locks by force, and could flood the log that way. Releasing another
/// user's lock is privileged, and is always logged.
#[test]
fn limits_forced_releases_only_of_a_users_own_locks() {
    for (releaser, expected) in [("holder", MANY - LOG_BURST), ("admin", 0)] {
        let mut incidents = Incidents::new(SEED);
        for n in 0..MANY as usize {
            incidents.record(Incident {
                by: of_user(ForcedRelease, releaser, n).client,
                ..of_user(ForcedRelease, "holder", n)
            });
        }
        assert_eq!(omitted(&incidents, ForcedRelease), expected);
    }
}
