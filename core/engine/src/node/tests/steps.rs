//! Bounds on the work of one step, and backpressure. Work is counted, never timed.

use super::harness::{Harness, RECONNECT_GRACE};
use super::raft::{commit, commit_all, leader};
use crate::acl::{Credential, Permission, User};
use crate::journal::{DiskQueue, Durability};
use crate::raft::RaftEvent;
use crate::secret::Secret;
use crate::{Config, Input, SocketId};

/// The size of each test's backlog, which is more than one step may process.
const ITEMS: usize = 6000;
/// The number of requests that a test sends at a time. It divides [`ITEMS`].
const CHUNK: usize = 100;
/// The most requests that a sweep over the connections processes in one step.
const SWEEP_LIMIT: usize = 512;
/// The most delayed replies that the gate releases in one step.
const GATE_LIMIT: usize = 4096;
/// The most unsent grants that a closed connection revokes in one step.
const REVOCATION_LIMIT: usize = 256;

const HELLO: &str = "H 1 id=11111111111111111111111111111111";

/// Sends `ITEMS` requests that get no reply.
pub(super) fn fill(server: &mut Harness, client: SocketId, line: impl Fn(usize) -> String) {
    let lines = Vec::from_iter((0..ITEMS).map(line));
    for lines in lines.chunks(CHUNK) {
        assert_eq!(server.request(client, &lines.join("\n")), "");
    }
}

/// Passes `input`, runs the node until it is idle, and returns the `work` of each step.
fn steps(
    server: &mut Harness,
    input: Input<'_>,
    mut work: impl FnMut(&mut Harness) -> usize,
) -> Vec<usize> {
    let mut steps = Vec::new();
    server.node.handle(server.now, input);
    loop {
        server.drain_outputs();
        steps.push(work(server));

        // A node that has work left requests an immediate timeout.
        let timeout = server.node.poll_timeout();
        if timeout.is_none_or(|time| time > server.now.time) {
            return steps;
        }
        server.node.handle(server.now, Input::Timeout);
    }
}

/// Measures the work of a step as the number of replies to `client`.
fn replies(client: SocketId) -> impl FnMut(&mut Harness) -> usize {
    move |server| server.read(client).lines().count()
}

/// Asserts that the `steps` do `total` work, and none of them more than `limit`.
#[track_caller]
fn assert_spread(steps: &[usize], total: usize, limit: usize) {
    assert_eq!(steps.iter().sum::<usize>(), total, "{steps:?}");
    assert!(steps.iter().all(|&work| work <= limit), "{steps:?}");
}

#[test]
fn closing_observers_takes_bounded_steps() {
    let mut server = Harness::start(|_| {});
    let client = server.connect();
    fill(&mut server, client, |n| format!("O k{n} - #{n}"));

    let mut left = ITEMS;
    let removed = steps(&mut server, Input::Closed(client), |server| {
        let observers = server.node.status().stats.observers as usize;
        let removed = left - observers;
        left = observers;
        removed
    });
    assert_spread(&removed, ITEMS, SWEEP_LIMIT);
}

#[test]
fn notifying_observers_takes_bounded_steps() {
    let mut server = Harness::start(|_| {});
    let socket = server.connect();
    let observer = server.connect();
    fill(&mut server, observer, |n| format!("O k - #{n}"));

    let data = b"A k 30 - campaign=1\n";
    let sent = steps(
        &mut server,
        Input::Received { socket, data },
        replies(observer),
    );
    assert_spread(&sent, ITEMS, SWEEP_LIMIT);
}

#[test]
fn withdrawing_permissions_takes_bounded_steps() {
    let user = |permissions: &[Permission]| {
        let credential = Credential::Password(Secret::new("pw"));
        vec![User::new("app".into(), vec![credential], permissions, None)]
    };
    let mut server = Harness::start(|config| config.users = Some(user(&Permission::ALL)));
    let client = server.connect();

    // A reader holds the key, and a writer waits. Denying the writer first would grant the key to
    // the readers that wait behind it.
    server.request(client, "H 1 auth=app:pw\nA k 30 - mode=shared\nA k 30 0");
    fill(&mut server, client, |_| "A k 30 0 mode=shared".into());
    fill(&mut server, client, |n| format!("O free - #{n}"));

    // The readers, the observers and the writer are all denied.
    let denied = steps(&mut server, Input::UsersReloaded(user(&[])), |server| {
        server.read(client).matches(" denied ").count()
    });
    assert_spread(&denied, 2 * ITEMS + 1, SWEEP_LIMIT);
}

#[test]
fn stepping_down_takes_bounded_steps() {
    let mut server = leader();
    let holder = server.connect();
    let client = server.connect();
    server.request(holder, "A k 30 -");

    // The client has observers and waiters. The waiters are committed in between, because their
    // uncommitted records would stop the connection.
    fill(&mut server, client, |n| format!("O free - #{n}"));
    for _ in 0..ITEMS / CHUNK {
        server.request(client, &["A k 30 0"; CHUNK].join("\n"));
        commit_all(&mut server);
    }

    let sent = steps(
        &mut server,
        Input::Raft(RaftEvent::SteppedDown),
        replies(client),
    );
    assert_spread(&sent, 2 * ITEMS, SWEEP_LIMIT);
}

#[test]
fn releasing_delayed_replies_takes_bounded_steps() {
    let mut server = leader();
    let client = server.connect();
    let observer = server.connect();
    fill(&mut server, observer, |n| format!("O k - #{n}"));

    // This commits the grant. The observers that were answered after its proposal wait for the next
    // commit, which releases all of their replies together.
    server.request(client, "A k 30 - campaign=1");
    commit(&mut server);

    let sent = steps(
        &mut server,
        Input::Raft(RaftEvent::Committed),
        replies(observer),
    );
    assert_spread(&sent, ITEMS, GATE_LIMIT);
}

/// Outside Raft mode, grants wait in a lane of their own.
#[test]
fn releasing_delayed_grants_takes_bounded_steps() {
    let mut server = Harness::new(Config::default(), Durability::Fsync);
    server.advance(0);
    server.stalled = Some(DiskQueue::Sync);

    // A single connection would be backpressured, and resuming it causes further steps.
    let clients = [(); ITEMS / CHUNK].map(|()| server.connect());
    for client in clients {
        let lines = ["A k 30 - mode=shared"; CHUNK].join("\n");
        assert_eq!(server.request(client, &lines), "");
    }

    let grants = |server: &mut Harness| {
        let mut grants = 0;
        for client in clients {
            grants += server.read(client).lines().count();
        }
        grants
    };

    // Complete the fsyncs one at a time.
    let mut sent = Vec::new();
    while let Some(fsync) = server.disk.finish(DiskQueue::Sync) {
        sent.extend(steps(&mut server, Input::Disk(fsync), grants));
    }
    assert_spread(&sent, ITEMS, GATE_LIMIT);
}

#[test]
fn revoking_unsent_grants_takes_bounded_steps() {
    let mut server = Harness::start(|_| {});
    let holder = server.connect();
    let client = server.connect();
    let token = server.acquire(holder, "A k 30 -");

    // Many readers are granted the key while their socket is blocked.
    fill(&mut server, client, |_| "A k 30 0 mode=shared".into());
    server.set_window(client, Some(0));
    server.request(holder, &format!("R k {token}"));

    // A revocation takes effect only after `reconnect_grace`, so count the steps instead.
    let step_count = steps(&mut server, Input::Closed(client), |_| 0).len();
    assert!(step_count >= ITEMS / REVOCATION_LIMIT);

    server.advance(RECONNECT_GRACE);
    assert_eq!(server.node.status().stats.undelivered, ITEMS as u64);
}

/// Retries of a queued acquire get no reply, but each adds a record.
#[test]
fn uncommitted_records_stop_only_their_connection() {
    /// A connection stops at 256 KiB of uncommitted records. The rest is a margin for the turn
    /// that crosses that limit.
    const MAX_NAME_BYTES: usize = 300 << 10;
    /// The same limit for a whole Raft batch, with a wider margin.
    const MAX_BATCH_BYTES: usize = 400 << 10;
    /// The length of the client's name, which each record contains.
    const NAME_LEN: usize = 128;

    let mut fsync = Harness::new(Config::default(), Durability::Fsync);
    fsync.advance(0);
    fsync.stalled = Some(DiskQueue::Sync);

    for mut server in [fsync, leader()] {
        let flooder = server.connect();
        let other = server.connect();
        let name = "n".repeat(NAME_LEN);
        server.request(flooder, &format!("{HELLO} name={name}\nA k 30 -"));

        // The connection stops partway through the flood.
        server.request(flooder, &["A k 9 0 #1"; ITEMS].join("\n"));
        let executed = server.counters().lines as usize;
        assert!(executed * NAME_LEN < MAX_NAME_BYTES, "{executed}");
        assert_eq!(server.node.read_capacity(flooder), 0);

        // Other connections are unaffected.
        server.request(other, "A other 30 -");
        assert_eq!(server.node.status().stats.held, 2);

        // The flood continues once its records are durable.
        server.resume_disk();
        let batches = commit_all(&mut server);
        assert!(batches.iter().all(|batch| batch.len() < MAX_BATCH_BYTES));

        // The three other lines are the hello and the two tries.
        assert_eq!(server.counters().lines as usize, ITEMS + 3);
    }
}
