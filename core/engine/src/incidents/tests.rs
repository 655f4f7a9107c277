//! The bounds on the history of incidents, and on the rate at which they are logged.

use super::*;
use crate::record::UserId;
use IncidentKind::{Denied, Expired, ForcedRelease, LoginFailed};
use fairlock_protocol::NameRef;

/// The number of incidents about holders that one source may log at once.
const LOG_BURST: u64 = 100;
/// A number of incidents that far exceeds [`LOG_BURST`].
const MANY: u64 = 2000;

/// Returns an incident of a client that has no user.
fn incident(kind: IncidentKind, key: &str, name: &str, address: &str) -> Incident {
    let name = NameRef::parse(name.as_bytes()).expect("a name");
    Incident {
        key: Key::new(key.as_bytes()).ok(),
        client: Some(Arc::new(Owner::new(None, None, name, address))),
        ..Incident::new(Time(1), kind)
    }
}

/// Returns an incident of a user's lock, whose client has a new name and host each time.
///
/// The user's ID is the length of its name, so different users need names of different lengths.
fn of_user(kind: IncidentKind, user: &str, n: usize) -> Incident {
    let name = format!("name-{n}");
    let address = format!("host-{n}:1");
    let name = NameRef::parse(name.as_bytes()).expect("a name");
    let login = std::num::NonZeroU64::new(user.len() as u64).map(|id| (UserId(id), user));
    Incident {
        key: Key::new(user.as_bytes()).ok(),
        client: Some(Arc::new(Owner::new(None, login, name, &address))),
        ..Incident::new(Time(1), kind)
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
    const EXCESS: usize = 500;
    /// The last incidents have one source, but are fewer than the 100 that make a source noisy.
    const REPEATED: usize = 50;

    let mut incidents = Incidents::new(1);
    for n in 0..CAPACITY + EXCESS {
        let name = format!("app-{}", n.min(CAPACITY + EXCESS - REPEATED));
        incidents.record(incident(Expired, "k", &name, "a:1"));
    }

    // IDs start at 1, and the oldest incidents were displaced.
    let kept = incidents.latest(&IncidentFilter::default(), usize::MAX);
    let ids = kept.iter().map(|(id, _)| *id as usize);
    assert!(ids.eq((EXCESS + 1..=CAPACITY + EXCESS).rev()));

    // Their sources are forgotten too.
    let sources = &incidents.kinds[Expired as usize].sources;
    assert_eq!(sources.len(), CAPACITY - REPEATED + 1);
}

#[test]
fn flood_displaces_only_itself() {
    type Flood = fn(usize) -> Incident;
    // Floods from one user, one client name or one host, and failed logins from many hosts.
    let floods: [Flood; 5] = [
        |n| of_user(Expired, "flood", n),
        |n| of_user(Denied, "flood", n),
        |n| incident(Expired, "flood", "batch", &format!("a:{n}")),
        |n| incident(Denied, "flood", &format!("name-{n}"), &format!("b:{n}")),
        |n| incident(LoginFailed, "flood", "app", &format!("host-{n}:1")),
    ];

    // A quiet client has two incidents before each of three floods.
    for flood in floods {
        let mut incidents = Incidents::new(1);
        for _ in 0..3 {
            for kind in [Expired, Denied] {
                let before = omitted(&incidents, kind);
                incidents.record(incident(kind, "quiet", "app", "a:1"));
                assert_eq!(omitted(&incidents, kind), before, "it is logged");
            }
            (0..CAPACITY).for_each(|n| incidents.record(flood(n)));
        }

        assert_eq!(count(&incidents, "quiet"), 6);
        assert_eq!(count(&incidents, "flood"), CAPACITY - 6);
        assert!(omitted(&incidents, flood(0).kind) >= 3 * CAPACITY as u64 - LOG_BURST);
    }
}

#[test]
fn logs_every_forced_release_and_summarizes_the_rest() {
    let mut incidents = Incidents::new(1);
    (0..MANY).for_each(|_| incidents.record(incident(ForcedRelease, "k", "app", "a:1")));
    assert_eq!(incidents.poll_timeout(), None);

    (0..MANY).for_each(|_| incidents.record(incident(Expired, "k", "app", "a:1")));
    let due = incidents.poll_timeout().expect("a summary");
    incidents.handle_timeout(Time(due.0 - 1));
    assert_eq!(omitted(&incidents, Expired), MANY - LOG_BURST);

    incidents.handle_timeout(due);
    assert_eq!(omitted(&incidents, Expired), 0);
    assert_eq!(incidents.poll_timeout(), None);
}

#[test]
fn limits_forced_releases_only_of_a_users_own_locks() {
    for (releaser, expected) in [("holder", MANY - LOG_BURST), ("admin", 0)] {
        let mut incidents = Incidents::new(1);
        for n in 0..MANY as usize {
            incidents.record(Incident {
                by: of_user(ForcedRelease, releaser, n).client,
                ..of_user(ForcedRelease, "holder", n)
            });
        }
        assert_eq!(omitted(&incidents, ForcedRelease), expected);
    }
}
