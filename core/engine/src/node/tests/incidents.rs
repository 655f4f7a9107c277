//! The incidents that a node records: forced releases, failed logins, refusals and split brains.

use super::connections::IDLE_TIMEOUT;
use super::harness::{
    FAILURE_TIMEOUT, HANDOFF, Harness, LONG_PAUSE, Pair, STARTUP, assert_prefix, asynchronous,
};
use crate::acl::{Credential, Permission, User};
use crate::incidents::IncidentFilter;
use crate::journal::DiskQueue;
use crate::record::Owner;
use crate::secret::Secret;
use crate::{Input, SocketId};
use fairlock_protocol::{Key, Role};

/// Enough milliseconds for any one change of roles: an election, a failover, a merge or a handoff.
const PHASE: u64 = 5 * FAILURE_TIMEOUT;

const STEPPED_DOWN: &str = "role_changed active to standby: another node is also active";

/// Starts a node with the shared secret `root`, and the user `app`, which may lock `app*`.
fn start(credential: fn(Secret) -> Credential) -> Harness {
    let prefixes = Some(vec![Key::new(b"app").expect("a key")]);
    let credential = credential(Secret::new("pw"));
    let user = User::new(
        "app".to_owned(),
        vec![credential],
        &[Permission::Lock],
        prefixes,
    );
    Harness::start(|config| {
        config.secrets = vec![Secret::new("root")];
        config.users = Some(vec![user]);
    })
}

/// Sends a hello with `fields` on a new connection, and completes its password check.
fn login(server: &mut Harness, fields: &str) -> SocketId {
    let client = server.connect_from("10.0.0.2:1");
    server.request(client, &format!("H 1 {fields}"));

    // In these tests, the hash of a password is the password itself.
    while let Some(check) = server.checks.pop() {
        let matched = check.hashes.iter().position(|hash| *hash == check.password);
        let id = check.id;
        server.input(Input::PasswordChecked { id, matched });
    }
    client
}

/// Describes the incidents, oldest first, and omits the first: the node's first role.
///
/// Each line has the kind, the key, the clients as `user/name`, and the reason.
fn history(server: &Harness) -> Vec<String> {
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("UTF-8");
    let describe = |owner: &Owner| {
        let name = owner.name().decode().map(text).unwrap_or_default();
        format!("{}/{name}", owner.user_name().unwrap_or_default())
    };

    let incidents = server.node.incidents();
    let latest = incidents.latest(&IncidentFilter::default(), usize::MAX);
    let lines = latest.into_iter().rev().skip(1).map(|(_, incident)| {
        let key = incident.key.as_ref().map(|key| key.bytes().to_vec());
        let fields = [
            Some(incident.kind.as_str().to_owned()),
            key.map(text),
            incident.client.as_deref().map(describe),
            incident.by.as_deref().map(describe),
            incident.reason.as_deref().map(str::to_owned),
        ];
        fields.into_iter().flatten().collect::<Vec<_>>().join(" ")
    });
    lines.collect()
}

fn split_brains(pair: &Pair) -> [u64; 2] {
    let servers = pair.nodes.each_ref();
    servers.map(|server| server.counters().split_brains)
}

/// Pauses node 0 for `millis`, while node 1 keeps running.
fn pause_first_node(pair: &mut Pair, millis: u64) {
    pair.nodes[1].advance(millis);
    pair.nodes[0].pause(millis);
}

#[test]
fn forced_releases_name_both_clients() {
    let mut server = start(Credential::Password);
    let app = login(&mut server, "name=worker auth=app:pw");
    let cron = login(&mut server, "name=cron auth=root");
    let operator = login(&mut server, "name=operator auth=root");

    // The operator sends each request, for a key that `holder` has just acquired.
    for (holder, request) in [
        // Not recorded: passing a token on within one user is routine.
        (cron, "R app0 TOKEN"),
        // Recorded: the release is forced.
        (cron, "R app1 TOKEN force=1"),
        // Not recorded: the client releases its own grant.
        (operator, "R app2 TOKEN force=1"),
        // Recorded: the grant belongs to another user.
        (app, "R app3 TOKEN"),
        // Not recorded: the token is stale.
        (app, "R app4 1 force=1"),
        // Not recorded: the attach stays within one user.
        (cron, "D app5 TOKEN 30"),
        // Recorded: the attach takes the grant from another user.
        (app, "D app6 TOKEN 30"),
    ] {
        let opcode = &request[..1];
        let key = request.split(' ').nth(1).expect("a key");
        let token = server.acquire(holder, &format!("A {key} 30 -"));

        let request = request.replace("TOKEN", &token.to_string());
        let reply = server.request(operator, &request);
        assert_prefix(&reply, &format!("{opcode} {key} "));
    }

    let expected = [
        "forced_release app1 /cron /operator",
        "forced_release app3 app/worker /operator",
        "forced_release app6 app/worker /operator attached",
    ];
    assert_eq!(history(&server), expected);
}

#[test]
fn eviction_is_recorded_once() {
    let mut server = start(Credential::Password);
    let app = login(&mut server, "name=worker auth=app:pw");
    let operator = login(&mut server, "name=operator auth=root");
    let token = server.acquire(app, "A app 1 -");

    // Neither a second eviction nor the end of the 1 s lease is another incident.
    server.request(
        operator,
        &format!("R app {token} evict=1\nR app {token} evict=1"),
    );
    server.advance(2000);
    assert_eq!(history(&server), ["evicted app app/worker /operator"]);
}

#[test]
fn failed_logins_name_only_known_users() {
    for credential in [Credential::Password, Credential::Hash] {
        let mut server = start(credential);

        // A wrong password, swapped fields, and a mistyped shared secret. An unknown user name is
        // not recorded, because it may be a misplaced password.
        for auth in ["app:wrong", "pw:app", "rot"] {
            login(&mut server, &format!("name=worker auth={auth}"));
        }

        // A request without a login.
        let client = server.connect();
        server.request(client, "A root 30 -");

        // A login succeeds, and its user is then removed.
        login(&mut server, "name=worker auth=app:pw");
        server.input(Input::UsersReloaded(Vec::new()));

        let expected = [
            "login_failed app/worker wrong or missing secret",
            "login_failed /worker wrong or missing secret",
            "login_failed /worker wrong or missing secret",
            "login_failed / no hello",
            "login_failed app/worker credentials revoked",
        ];
        assert_eq!(history(&server), expected);
    }
}

#[test]
fn refusals_name_the_client() {
    let mut server = start(Credential::Password);
    let holder = login(&mut server, "name=cron auth=root");
    server.acquire(holder, "A app1 600 -");

    // One acquire is denied at once, and the other when its user loses the permission.
    let app = login(&mut server, "name=worker auth=app:pw");
    server.request(app, "A payroll 30 -\nA app1 30 0");
    let credential = Credential::Password(Secret::new("pw"));
    let restricted = User::new("app".to_owned(), vec![credential], &[], None);
    server.input(Input::UsersReloaded(vec![restricted]));

    // Only a client with an ID is subject to the idle timeout, however long the others are silent.
    login(&mut server, &format!("name=frozen auth=root id={:032}", 1));
    server.advance(20 * IDLE_TIMEOUT);

    let expected = [
        "denied payroll app/worker no permission to lock this key",
        "denied app1 app/worker no permission to lock this key",
        "limit_reached /frozen idle_timeout",
    ];
    assert_eq!(history(&server), expected);
}

#[test]
fn both_sides_record_a_split_brain_but_not_a_handoff() {
    let mut pair = Pair::new(|_| {});
    pair.run(PHASE);

    pair.isolate(0);
    pair.run(PHASE);
    pair.blocked.clear();

    // The winner is frozen until it has written its next term, and must record the split brain
    // although it meets its rival in that state.
    pair.nodes[0].stalled = Some(DiskQueue::Term);
    pair.run(FAILURE_TIMEOUT / 2);
    pair.nodes[0].resume_disk();
    pair.run(PHASE);

    // A handoff changes the roles again, but must add no second split brain.
    pair.nodes[0].input(Input::Shutdown);
    pair.run(PHASE);
    assert_eq!(pair.nodes[1].node.role(), Role::Active);

    let [winner, loser] = pair.nodes.each_ref().map(history);
    for changes in [&winner, &loser] {
        let splits = changes.iter().filter(|line| *line == "split_brain");
        assert_eq!(splits.count(), 1, "{changes:?}");
    }
    assert!(loser.iter().any(|line| line == STEPPED_DOWN), "{loser:?}");
}

#[test]
fn later_promotion_that_stays_active_records_the_split_brain() {
    let mut pair = Pair::new(|_| {});
    pair.run(PHASE);

    // The operator hands off to node 1, and repeats the request there to suspend preemption.
    for node in [0, 1] {
        let operator = pair.nodes[node].connect();
        pair.nodes[node].request(operator, "G handoff b:1");
        pair.run(HANDOFF);
    }
    assert_eq!(pair.nodes[1].node.role(), Role::Active);

    // Node 0 is promoted during a partition, and node 1 steps down when that ends.
    pair.isolate(0);
    pair.run(PHASE);
    pair.blocked.clear();
    pair.run(PHASE);

    assert!(history(&pair.nodes[1]).contains(&STEPPED_DOWN.to_owned()));
    assert_eq!(split_brains(&pair), [1, 1]);
}

#[test]
fn pause_is_no_split_brain() {
    let mut pair = Pair::new(|_| {});
    pair.run(PHASE);

    // Node 1 takes over while node 0 is paused, so the two never serve at the same time.
    pause_first_node(&mut pair, PHASE);
    assert_eq!(pair.nodes[1].node.role(), Role::Active);

    // Node 0 steps down, and later takes the role back.
    pair.run(2 * PHASE);
    assert!(history(&pair.nodes[0]).contains(&STEPPED_DOWN.to_owned()));
    assert_eq!(split_brains(&pair), [0, 0]);
}

#[test]
fn pause_does_not_hide_a_split_brain() {
    let mut pair = Pair::new(|_| {});
    pair.run(PHASE);
    pair.isolate(0);
    pair.run(PHASE);

    // Both nodes have served by the time that node 0 pauses.
    pause_first_node(&mut pair, LONG_PAUSE);

    pair.blocked.clear();
    pair.run(2 * PHASE);
    assert_eq!(split_brains(&pair), [1, 1]);
}

#[test]
fn earlier_pause_does_not_hide_a_split_brain() {
    let mut pair = Pair::new(|config| config.cluster.timing.preempt = false);
    pair.run(STARTUP);

    // Node 1 becomes active. It has the lower priority, so it will be the one to step down.
    let operator = pair.nodes[0].connect();
    pair.nodes[0].request(operator, "G handoff b:1");
    pair.run(HANDOFF);

    // Node 1 pauses and resumes serving before the partition begins. The gap is less than a
    // failure timeout, so that the test fails if the pause stays on record for too long.
    pair.nodes[1].pause(LONG_PAUSE);
    pair.run(FAILURE_TIMEOUT / 2);

    // The partition outlasts the failure timeout, so node 0 becomes active too.
    pair.isolate(0);
    pair.run(2 * FAILURE_TIMEOUT);
    pair.blocked.clear();
    pair.run(2 * FAILURE_TIMEOUT);
    assert_eq!(split_brains(&pair), [1, 1]);
}

#[test]
fn conflict_names_both_clients_and_notifies_the_loser() {
    let mut pair = Pair::new(asynchronous);
    pair.run(PHASE);
    pair.isolate(0);
    pair.run(PHASE);

    // Both sides grant the key. Node 1 has the higher term, and therefore the higher token.
    let loser = login(&mut pair.nodes[0], &format!("name=first id={:032}", 0));
    let token = pair.nodes[0].acquire(loser, "A k 600 -");
    let winner = login(&mut pair.nodes[1], &format!("name=second id={:032}", 1));
    pair.nodes[1].acquire(winner, "A k 600 -");

    pair.blocked.clear();
    pair.run(2 * FAILURE_TIMEOUT);

    let replies = pair.nodes[0].read(loser);
    assert!(replies.contains(&format!("! ended k {token}")), "{replies}");

    let conflict = "conflict k /first /second outranked".to_owned();
    assert!(history(&pair.nodes[0]).contains(&conflict));
}
