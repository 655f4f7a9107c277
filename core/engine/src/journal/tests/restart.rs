//! What a starting node derives from intact files: whether it has state, its ages and its leases.

use super::*;

/// A Raft node can start in a directory that has no state of the other mode (Raft mode 14).
#[test]
fn only_a_term_or_an_entry_counts_as_state() {
    let changes: [fn(&mut Harness); 2] = [|node| node.journal.persist_term(1), Harness::promote];
    for change in changes {
        let mut node = Harness::new(config(Durability::Write));

        // The restart loses the unwritten first entry, and creates files for an empty table.
        let recovered = node.restart();
        assert_eq!(recovered, Position::default());
        node.settle();
        assert!(holds_no_state(None, &node.disk.files()));

        change(&mut node);
        node.settle();
        assert!(!holds_no_state(None, &node.disk.files()));
    }
}

#[test]
fn wall_clock_affects_ages_but_not_leases() {
    let mut node = Harness::with_keys(Durability::Write, 0);
    node.lease = LEASE;
    node.toggle(0);
    node.settle();

    // The wall clock counts whole seconds, so a difference of 61 proves an age of only 60 s.
    // A clock that has gone back, or that reads 0, proves none.
    for (wall, age) in [(START.wall + 61, 60_000), (START.wall - 500, 0), (0, 0)] {
        let now = Now { wall, ..START };
        let recovered = recover(node.config.clone(), now, &node.disk.files()).unwrap();
        let table = recovered.table;
        let grant = table.grants(now.time).next().unwrap();
        assert_eq!((grant.remaining, grant.age), (LEASE, Millis(age)));
    }
}

/// Recovery restarts all leases. That must not apply to grants that a standby receives afterwards.
#[test]
fn recovery_of_empty_table_does_not_extend_later_grants() {
    const GRANTED_SECONDS: u32 = 10;
    const RESTARTED_SECONDS: u32 = 60;

    let after = |seconds: u32| Now {
        time: START.time.after(Millis(1000 * u64::from(seconds))),
        wall: START.wall + seconds,
    };
    let granted = after(GRANTED_SECONDS).time;
    let restarted = after(RESTARTED_SECONDS);

    // The active node grants a lock, which does not reach the disk.
    let mut active = Harness::with_keys(Durability::Write, 0);
    let key = KeyRef::parse(b"k").unwrap();
    let engine = &mut active.engine;
    let connection = engine.connect("client");
    engine.acquire(granted, connection, key, LEASE, Wait::No, None);
    let records = engine.take_records().unwrap();

    // A standby later restarts from the same files, and then receives the grant.
    let recovered = recover(active.config, restarted, &active.disk.files()).unwrap();
    let mut standby = Engine::new(EngineConfig::default(), 1);
    standby.install(recovered.table);
    standby.apply(granted, &records).unwrap();

    let age = restarted.time.since(granted);
    let row = standby.table().inspect(restarted.time, key).unwrap();
    assert_eq!(row.remaining, Millis(LEASE.0 - age.0));
}
