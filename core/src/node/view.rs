//! What another thread may see of a running node: numbers, the cluster, locks and queues.
//!
//! The node's one thread has its state behind a mutex that nobody else asks for, except from here. While a look lasts,
//! the node stands still; and when it finds the mutex taken it sleeps until it is woken, which costs some fifty
//! microseconds more. So each look is short: a snapshot copies numbers, lists are made in steps of a bounded number of
//! keys, with a pause between, and what needs a walk through everything walks on for [`SURVEY_BUDGET`] at most once a
//! second. Nobody looks, nothing is paid. Nothing is ever changed from here.

use super::clock;
use super::counters::Counters;
use super::journal::Journal;
use super::state::{Node, Shared};
use crate::cluster::Stage;
use crate::engine::{Histogram, ListCursor, LockRow, QueuePlace, Stats, Survey};
use crate::net::tls::Acceptor;
use crate::protocol::{Key, Millis, Prefix, Role, Token};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;
use std::time::{Duration, Instant};

/// A read-only handle to a server, returned by [`Server::view`](super::Server::view).
///
/// It can be used from any thread. Methods block briefly on the server's state, and return `None`
/// once the server has stopped.
#[derive(Clone, Debug)]
pub struct ServerView {
    /// Where the node listens.
    address: SocketAddr,
    window: Window,
    surveyed: Arc<Mutex<Surveyed>>,
}

/// Where the node shows itself while it runs.
#[derive(Clone, Debug)]
pub(crate) struct Window {
    node: Arc<Mutex<Option<Seen>>>,
    opened: Instant,
    /// Who waits for what is seen, where that is not the caller.
    asker: Option<Weak<()>>,
}

impl Window {
    pub(crate) fn new() -> Window {
        Window {
            node: Arc::new(Mutex::new(None)),
            opened: Instant::now(),
            asker: None,
        }
    }

    /// The node can be seen until the returned value is dropped.
    pub(crate) fn show(&self, node: &Shared, acceptor: Option<&Arc<Acceptor>>) -> Shown {
        *lock(&self.node) = Some(Seen {
            node: node.clone(),
            acceptor: acceptor.cloned(),
        });
        Shown(self.clone())
    }

    /// The expiry of the server's TLS certificate, in Unix seconds.
    fn certificate_ends(&self) -> Option<u64> {
        let seen = lock(&self.node);
        let acceptor = seen.as_ref()?.acceptor.as_ref();
        acceptor.and_then(|acceptor| acceptor.not_after())
    }

    /// One step under the node's lock.
    fn look<T>(&self, look: impl FnOnce(&mut Node) -> T) -> Option<T> {
        let has_left = |asker: &Weak<()>| asker.strong_count() == 0;
        if self.asker.as_ref().is_some_and(has_left) {
            return None;
        }
        let node = lock(&self.node);
        // The place stays locked meanwhile, so that a node that ends is not kept alive by who looks at it.
        node.as_ref().map(|seen| {
            let mut node = seen.node.lock();
            node.settle_copy();
            look(&mut node)
        })
    }
}

/// What is to be seen of a node that runs.
#[derive(Debug)]
struct Seen {
    node: Shared,
    /// Where it speaks TLS.
    acceptor: Option<Arc<Acceptor>>,
}

/// See [`Window::show`].
pub(crate) struct Shown(Window);

impl Drop for Shown {
    fn drop(&mut self) {
        *lock(&self.0.node) = None;
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A point-in-time copy of a server's status and counters.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Snapshot {
    /// The current role.
    pub role: Role,
    /// The advertised address, or else the listen address.
    pub node: String,
    /// The address of the active node, if known.
    pub active: Option<String>,
    /// The highest known fencing token term.
    pub term: u32,
    /// The reason the node is not ready. `None` if it is active or a synced standby.
    pub not_ready: Option<&'static str>,
    /// Whether the journal is enabled and writable.
    pub keeps_state: bool,
    /// Set if the journal is enabled but failing.
    pub not_kept: Option<&'static str>,
    /// The uptime.
    pub up: Duration,
    /// The expiry of the server's TLS certificate, in Unix seconds.
    pub certificate_ends: Option<u64>,
    /// The number of open client connections.
    pub connections: u64,
    /// The number of requests waiting for a node to become active.
    pub parked: u64,
    /// Lock table statistics. A standby reports its replica.
    pub stats: Stats,
    /// Counters since startup.
    pub counters: Counters,
    /// Time from acquire to grant, including immediate grants.
    pub waits: Histogram,
    /// Time from grant to release or expiry.
    pub holds: Histogram,
    /// All cluster members in priority order. Empty without peers.
    pub nodes: Vec<NodeView>,
}

/// A cluster member, as seen by this server.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct NodeView {
    /// The advertised address.
    pub address: String,
    /// Whether the member is this server.
    pub own: bool,
    /// Whether the member is reachable.
    pub lives: bool,
    /// The last reported role.
    pub role: Role,
    /// Whether it is the active one.
    pub active: bool,
    /// The last reported term.
    pub term: u32,
    /// Whether the member is active or has a complete replica.
    pub complete: bool,
    /// The number of unacknowledged records. Only the active node knows it.
    pub lag: Option<u64>,
}

/// A held key.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct LockView {
    /// The key.
    pub key: Vec<u8>,
    /// The fencing token of its grant.
    pub token: Token,
    /// The remaining lease.
    pub remaining: Duration,
    /// Time since the grant, or since the last renewal if another node made the grant.
    pub held_for: Duration,
    /// The number of waiters.
    pub waiters: u64,
    /// The holder's client name.
    pub name: Option<Vec<u8>>,
    /// The holder's remote address.
    pub address: String,
}

/// A page of locks. The order is arbitrary but stable until the server restarts.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct LocksView {
    /// The locks.
    pub locks: Vec<LockView>,
    /// The cursor for the next page, or `None` on the last page.
    pub next: Option<Vec<u8>>,
}

/// The queue of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct QueueView {
    /// The number of waiters.
    pub length: u64,
    /// The first waiters, in queue order.
    pub waiters: Vec<WaiterView>,
}

/// A waiting request.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct WaiterView {
    /// The position in the queue, starting at 1.
    pub position: u64,
    /// Time spent in the queue.
    pub waited: Duration,
    /// The client name.
    pub name: Option<Vec<u8>>,
    /// The client's remote address.
    pub address: String,
}

/// The longest queues and the oldest locks.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Busiest {
    /// Keys and their queue lengths, longest first.
    pub queues: Vec<(Vec<u8>, u64)>,
    /// Held locks, oldest first.
    pub oldest: Vec<LockView>,
    /// Whether every key has been scanned at least once.
    pub complete: bool,
}

#[derive(Debug, Default)]
struct Surveyed {
    survey: Survey,
    at: Option<Instant>,
    busiest: Busiest,
}

/// The time for which one call to [`ServerView::busiest`] may block the server.
pub const SURVEY_BUDGET: Duration = Duration::from_millis(2);
/// How often there is a new one.
const SURVEY_EVERY: Duration = Duration::from_secs(1);
/// How many rows a survey gives.
const SURVEY_ROWS: usize = 10;
/// How many rows of a list are made in one step.
const ROWS_A_STEP: usize = 64;
/// Between steps, so that the node's thread has woken up and gone on before the next.
const PAUSE: Duration = Duration::from_micros(200);

impl ServerView {
    pub(crate) fn new(window: Window, address: SocketAddr) -> ServerView {
        ServerView {
            address,
            window,
            surveyed: Arc::default(),
        }
    }

    /// Returns a view that yields `None` once `asker` is dropped, to cancel long scans.
    #[must_use]
    pub fn while_alive(&self, asker: &Arc<()>) -> ServerView {
        let mut view = self.clone();
        view.window.asker = Some(Arc::downgrade(asker));
        view
    }

    /// Returns the current status and counters.
    #[must_use]
    pub fn snapshot(&self) -> Option<Snapshot> {
        let up = self.window.opened.elapsed();
        let address = self.address;
        let certificate_ends = self.window.certificate_ends();
        self.window.look(|node| Snapshot {
            certificate_ends,
            ..snapshot(node, address, up)
        })
    }

    /// Returns up to `limit` held keys that start with `prefix`, resuming after the key `after`.
    /// The scan runs in short steps, so it is not atomic.
    #[must_use]
    pub fn locks(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Option<LocksView> {
        let mut view = LocksView {
            locks: Vec::new(),
            next: None,
        };
        // A spelling begins with the spelling of what the key begins with. What is too long for a key begins none.
        let spelled = match prefix {
            [] => None,
            _ => match Key::encode(prefix) {
                Ok(key) => Some(key),
                Err(_) => return Some(view),
            },
        };
        let spelling = spelled.as_ref().map_or(&b""[..], Key::encoded);
        let after = after.and_then(|after| Key::encode(after).ok());
        let prefix = Prefix::from_encoded(spelling);
        let mut cursor = ListCursor::new(prefix, after.as_ref().map(Key::as_ref));
        let mut more = true;
        for round in 0.. {
            if !more || view.locks.len() >= limit {
                break;
            }
            if round > 0 {
                thread::sleep(PAUSE);
            }
            let rows = ROWS_A_STEP.min(limit - view.locks.len());
            more = self.window.look(|node| {
                node.engine.list(clock::now(), &mut cursor, rows, |row| {
                    view.locks.push(lock_view(&row));
                })
            })?;
        }
        view.next = view
            .locks
            .last()
            .filter(|_| more)
            .map(|lock| lock.key.clone());
        Some(view)
    }

    /// Returns the first `limit` waiters for `key`.
    #[must_use]
    pub fn waiters(&self, key: &[u8], limit: usize) -> Option<QueueView> {
        let mut view = QueueView {
            length: 0,
            waiters: Vec::new(),
        };
        let Ok(key) = Key::encode(key) else {
            return Some(view);
        };
        let mut last: Option<QueuePlace> = None;
        loop {
            let rows = ROWS_A_STEP.min(limit - view.waiters.len());
            let before = view.waiters.len();
            view.length = self.window.look(|node| {
                let queue = node.engine.waiters(clock::now(), key.as_ref(), last);
                for row in queue.take(rows) {
                    last = Some(row.place);
                    view.waiters.push(WaiterView {
                        position: row.position,
                        waited: duration(row.waited),
                        name: row.owner.name().decode(),
                        address: row.owner.address().to_owned(),
                    });
                }
                node.engine.queue_length(key.as_ref())
            })?;
            let found = view.waiters.len() - before;
            if found < ROWS_A_STEP || view.waiters.len() == limit {
                return Some(view);
            }
            thread::sleep(PAUSE);
        }
    }

    /// Returns the longest queues and the oldest locks, cached for one second. Large tables are
    /// scanned incrementally over several calls.
    #[must_use]
    pub fn busiest(&self) -> Option<Busiest> {
        let mut surveyed = lock(&self.surveyed);
        let Surveyed {
            survey,
            at,
            busiest,
        } = &mut *surveyed;
        if at.is_some_and(|at| at.elapsed() < SURVEY_EVERY) {
            return Some(busiest.clone());
        }
        let rounds = survey.rounds();
        let mut spent = Duration::ZERO;
        while survey.rounds() == rounds && spent < SURVEY_BUDGET {
            if spent > Duration::ZERO {
                thread::sleep(PAUSE);
            }
            spent += self.window.look(|node| {
                let began = Instant::now();
                node.engine.survey(survey);
                began.elapsed()
            })?;
        }
        let (queues, oldest) = self.window.look(|node| {
            let mut oldest = Vec::new();
            let engine = &node.engine;
            engine.oldest_grants(clock::now(), survey, SURVEY_ROWS, |row| {
                oldest.push(lock_view(&row));
            });
            (engine.longest_queues(survey, SURVEY_ROWS), oldest)
        })?;
        let queues = queues.into_iter();
        *busiest = Busiest {
            queues: queues.map(|(key, length)| (key.decode(), length)).collect(),
            oldest,
            complete: survey.rounds() > 0,
        };
        *at = Some(Instant::now());
        Some(busiest.clone())
    }
}

fn snapshot(node: &mut Node, address: SocketAddr, up: Duration) -> Snapshot {
    let name = node.address.clone().unwrap_or_else(|| address.to_string());
    let stats = node.engine.stats();
    let (active, term, nodes, parked) = match &node.cluster {
        Some(cluster) => {
            let term = match node.role {
                Role::Active => stats.term,
                _ => cluster.term(stats.term),
            };
            let active = cluster.active().map(str::to_owned);
            let parked = cluster.parking.len() as u64;
            (active, term, cluster.view(node.role, term), parked)
        }
        None => {
            let active = (node.role == Role::Active).then(|| name.clone());
            (active, stats.term, Vec::new(), 0)
        }
    };
    let mut waits = node.engine.waits().clone();
    waits.add_some(0, stats.granted - stats.handed_over);
    Snapshot {
        role: node.role,
        node: name,
        active,
        term,
        not_ready: not_ready(node),
        keeps_state: node.journal.as_ref().is_some_and(Journal::keeps),
        not_kept: not_kept(node),
        up,
        certificate_ends: None,
        connections: u64::from(node.open),
        parked,
        stats,
        counters: node.counters.clone(),
        waits,
        holds: node.engine.holds().clone(),
        nodes,
    }
}

fn not_kept(node: &Node) -> Option<&'static str> {
    let journal = node.journal.as_ref()?;
    (!journal.keeps()).then_some("journal writes are failing")
}

fn not_ready(node: &Node) -> Option<&'static str> {
    if node.failure.is_some() {
        return Some("stopping after a fatal error");
    }
    let stage = node.cluster.as_ref().map(|cluster| cluster.member.stage());
    match node.role {
        Role::Starting => Some("starting, no active node found yet"),
        Role::Active if stage == Some(Stage::HandingOver) => Some("handoff in progress"),
        Role::Active => None,
        Role::Standby => {
            let copy = node.cluster.as_ref().map(|cluster| cluster.member.copy());
            let complete = copy.is_some_and(|copy| copy.complete);
            (!complete).then_some("standby is not synced yet")
        }
        Role::Leaving => Some("shutting down"),
        _ => Some("unknown role"),
    }
}

fn lock_view(row: &LockRow<'_>) -> LockView {
    LockView {
        key: row.key.decode(),
        token: row.token,
        remaining: duration(row.remaining),
        held_for: duration(row.held_for),
        waiters: row.waiters,
        name: row.owner.name().decode(),
        address: row.owner.address().to_owned(),
    }
}

fn duration(time: Millis) -> Duration {
    Duration::from_millis(time.0)
}
