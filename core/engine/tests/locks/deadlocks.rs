//! The report of possible deadlocks.

use crate::fixture::*;
use Mode::{Exclusive, Shared};

fn send(f: &mut Fixture, from: ConnectionId, name: &str, mode: Mode, campaign: bool) {
    let options = GrantOptions {
        mode,
        campaign,
        ..Millis(3_600_000).into()
    };
    f.engine
        .acquire(f.now, from, key(name), options, Wait::Forever, None);
}

fn script(f: &mut Fixture, requests: &[(ConnectionId, &str, Mode)]) {
    for &(from, name, mode) in requests {
        send(f, from, name, mode, false);
    }
}

/// Runs the search for `duration`, and returns how many steps it took and deadlocks it announced.
fn search(f: &mut Fixture, duration: u64) -> (usize, usize) {
    let (end, mut steps, mut announced) = (f.now.after(Millis(duration)), 0, 0);
    while let Some(time) = f.engine.next_deadlock_search().filter(|&time| time <= end) {
        f.now = f.now.max(time);
        f.engine.search_deadlocks(f.now, |_| announced += 1);
        steps += 1;
    }
    f.now = end;
    (steps, announced)
}

/// Formats each deadlock as `waiter>key>blocker` for every wait, with the clients' numbers.
fn report(f: &Fixture) -> Vec<String> {
    let describe = |wait: DeadlockRow<'_>| {
        let [waiter, blocker] = [wait.waiter, wait.blocker].map(|owner| &owner.address()[5..]);
        let key = String::from_utf8(wait.key.decode()).unwrap();
        format!("{waiter}>{key}>{blocker}")
    };
    let cycles = f
        .engine
        .deadlocks()
        .map(|deadlock| deadlock.waits().map(describe));
    cycles
        .map(|waits| waits.collect::<Vec<_>>().join(" "))
        .collect()
}

fn cross(f: &mut Fixture, (a, x): (ConnectionId, &str), (b, y): (ConnectionId, &str)) {
    script(
        f,
        &[
            (a, x, Exclusive),
            (b, y, Exclusive),
            (a, y, Exclusive),
            (b, x, Exclusive),
        ],
    );
}

#[test]
fn cycle_is_reported_once_and_until_it_ends() {
    let (mut f, [a, b, bystander]) = setup();
    cross(&mut f, (a, "x"), (b, "y"));
    script(
        &mut f,
        &[(bystander, "z", Exclusive), (bystander, "x", Exclusive)],
    );
    assert_eq!(search(&mut f, 4_999), (0, 0));
    assert_eq!(search(&mut f, 1), (1, 1));
    assert_eq!(search(&mut f, 60_000).1, 0);
    assert_eq!(report(&f), ["1>y>2 2>x>1"]);
    let found = ["x", "y", "z"].map(|name| f.engine.deadlock_of(key(name)).is_some());
    assert_eq!(found, [true, true, false]);

    f.release_holder("y");
    assert_eq!(report(&f), [""; 0]);
    assert!(f.engine.deadlock_of(key("x")).is_none());
}

#[test]
fn report_ends_with_demotion_and_returns_after_retries() {
    let (mut f, [a, b]) = setup();
    f.hold(a, "x");
    f.hold(b, "y");
    for attempt in 0..2 {
        f.queue(a, "y", tag(1, attempt));
        f.queue(b, "x", tag(1, attempt));
        assert_eq!(search(&mut f, 5_000).1, 1);
        f.engine.demote();
        assert_eq!(
            (report(&f).len(), f.engine.next_deadlock_search()),
            (0, None)
        );
        f.promote(Leases::Restart);
    }
}

#[test]
fn client_is_identified_by_its_id_or_else_its_connection() {
    let (mut f, [a]) = setup();
    let second = f.connect(1);
    let [raw, other] = ["host:8", "host:9"].map(|address| f.engine.connect(address));
    script(
        &mut f,
        &[
            (a, "x", Exclusive),
            (raw, "y", Exclusive),
            (second, "y", Exclusive),
            (other, "x", Exclusive),
        ],
    );
    assert_eq!(search(&mut f, 10_000).1, 0);
    send(&mut f, raw, "x", Exclusive, false);
    assert_eq!(search(&mut f, 4_999).1, 0, "every wait must be long");
    search(&mut f, 1_001);
    assert_eq!(report(&f), ["1>y>8 8>x>1"]);
}

#[test]
fn campaigns_are_not_waits() {
    let (mut f, [a, b]) = setup();
    script(&mut f, &[(a, "leader", Exclusive), (b, "y", Exclusive)]);
    send(&mut f, b, "leader", Exclusive, true);
    assert_eq!(f.engine.next_deadlock_search(), None);
    send(&mut f, a, "y", Exclusive, false);
    assert_eq!(search(&mut f, 20_000).1, 0);
}

#[test]
fn search_stops_without_waits() {
    let (mut f, [a, b]) = setup();
    script(&mut f, &[(a, "x", Exclusive), (b, "x", Exclusive)]);
    f.release_holder("x");
    assert_eq!(search(&mut f, 60_000), (1, 0));
    assert_eq!(f.engine.next_deadlock_search(), None);
}

#[test]
fn clients_that_take_turns_are_not_reported() {
    let (mut f, [a, b]) = setup();
    script(
        &mut f,
        &[(a, "x", Exclusive), (b, "x", Exclusive)].repeat(3),
    );
    assert_eq!(search(&mut f, 20_000).1, 0);
}

#[test]
fn young_grant_is_not_part_of_a_cycle() {
    let (mut f, [a, b, c]) = setup();
    script(
        &mut f,
        &[
            (c, "x", Exclusive),
            (a, "x", Exclusive),
            (b, "y", Exclusive),
            (a, "y", Exclusive),
            (b, "x", Exclusive),
        ],
    );
    assert_eq!(search(&mut f, 10_000).1, 0);
    f.release_holder("x");
    assert_eq!(search(&mut f, 4_999).1, 0);
    assert_eq!(search(&mut f, 1_001).1, 1);
}

#[test]
fn shared_locks() {
    type Requests<'a> = &'a [(usize, &'a str, Mode)];
    let cases: [(Requests<'_>, &str); 3] = [
        // Two readers try to upgrade, beside one that will release.
        (
            &[
                (0, "x", Shared),
                (1, "x", Shared),
                (2, "x", Shared),
                (0, "x", Exclusive),
                (1, "x", Exclusive),
            ],
            "1>x>2 2>x>1",
        ),
        // A reader takes its key again, behind a writer.
        (
            &[(0, "x", Shared), (1, "x", Exclusive), (0, "x", Shared)],
            "1>x>2 2>x>1",
        ),
        // Only the queued writer keeps client 3 from sharing the key with client 1.
        (
            &[
                (0, "x", Shared),
                (2, "y", Exclusive),
                (1, "x", Exclusive),
                (2, "x", Shared),
                (0, "y", Shared),
            ],
            "1>y>3 3>x>1",
        ),
    ];
    for (requests, expected) in cases {
        let (mut f, clients) = setup::<3>();
        for &(client, name, mode) in requests {
            send(&mut f, clients[client], name, mode, false);
        }
        search(&mut f, 5_000);
        assert_eq!(report(&f), [expected]);
    }
}

#[test]
fn waits_for_permits_are_not_reported() {
    let permit = Mode::Permit(fairlock_protocol::Permits::new(1, 2).unwrap());
    let (mut f, [a, b]) = setup();
    script(&mut f, &[(a, "s", permit), (b, "s", permit)].repeat(2));
    assert_eq!(search(&mut f, 20_000).1, 0);
}

#[test]
fn one_user_can_neither_stall_a_step_nor_hide_a_deadlock() {
    let (mut f, []) = setup();
    let hostile: Vec<_> = (0..200)
        .map(|number| {
            let connection = f.engine.connect("host:9");
            let (id, user) = (ClientId([number; 16]), user(9).map(|id| (id, "hostile")));
            f.engine.hello(connection, Some(id), user, NameRef::NONE);
            connection
        })
        .collect();
    for (number, pair) in hostile.chunks(2).enumerate() {
        cross(
            &mut f,
            (pair[0], &format!("a{number}")),
            (pair[1], &format!("b{number}")),
        );
    }
    for mode in [Shared, Exclusive] {
        for &connection in hostile.iter().cycle().take(10_000) {
            send(&mut f, connection, "crowded", mode, false);
        }
    }
    let [a, b] = [201, 202].map(|client| f.connect(client));
    cross(&mut f, (a, "x"), (b, "y"));

    assert_eq!(
        search(&mut f, 5_000),
        (1, 0),
        "the sweep takes several steps"
    );
    search(&mut f, 5_000);
    let report = report(&f);
    assert_eq!(report.len(), 17);
    assert_eq!(report[16], "201>y>202 202>x>201");
}
