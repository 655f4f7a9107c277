//! Read-only access to a running node from other threads, for the admin endpoint.
//!
//! Queries run on the node's thread, so scans are split into short steps.

use super::clock;
use super::command::{CommandSender, DriverCommand};
use super::credentials::Credentials;
use crate::reload::ReloadStatus;
use fairlock_engine::Node;
use fairlock_engine::incidents::{Incident, IncidentFilter};
use fairlock_engine::locks::{ContendedKey, ListCursor, LockRow, TopKeysScan, UserCursor};
use fairlock_engine::problem::Problem;
use fairlock_engine::secret::Secret;
use fairlock_engine::view::{LockView, NodeStatus, UserStats, WaiterView};
use fairlock_protocol::{Key, Prefix, Role, Token};
use std::net::SocketAddr;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};
use std::{mem, thread};

const ROWS_PER_STEP: usize = 64;
/// The pause between the steps of a scan, which limits its share of the node's time.
const STEP_PAUSE: Duration = Duration::from_micros(200);

/// Looking up a grant by its handle needs no scan, so a step takes more of them than of rows.
const GRANTS_PER_STEP: usize = 256;

const TOP_KEYS: usize = 10;
/// The node's time that one refresh of the top keys may take.
const TOP_KEYS_BUDGET: Duration = Duration::from_millis(2);
const TOP_KEYS_MAX_AGE: Duration = Duration::from_secs(1);

/// A page of locks, in an arbitrary but stable order.
#[derive(Debug, Default)]
pub struct LocksView {
    /// The locks.
    pub locks: Vec<LockView>,
    /// The cursor for the next page, or `None` on the last page.
    pub next: Option<Vec<u8>>,
}

/// The position of a scan for [`ServerView::locks`].
enum LockCursor {
    All(ListCursor),
    User(UserCursor),
}

/// A page of the holders of a key.
#[derive(Debug, Default)]
pub struct HoldersView {
    /// The number of holders.
    pub count: u64,
    /// The holders, in token order.
    pub holders: Vec<LockView>,
    /// The cursor for the next page, or `None` on the last page.
    pub next: Option<Token>,
}

/// The queue of a key.
#[derive(Debug, Default)]
pub struct QueueView {
    /// The number of waiters.
    pub length: u64,
    /// The first waiters, in queue order.
    pub waiters: Vec<WaiterView>,
}

/// An entry of the node's history.
#[derive(Debug)]
pub struct IncidentView {
    /// Increases with each incident, and starts again when the node restarts.
    pub id: u64,
    /// The time since the incident.
    pub age: Duration,
    /// The incident.
    pub incident: Incident,
}

/// The figures of one user.
#[derive(Debug)]
pub struct UserView {
    /// The name, the usage and the counters.
    pub stats: UserStats,
    /// The oldest lock that the scan has found, other than those of leaders.
    pub oldest: Option<LockView>,
}

/// The most contended keys and the oldest locks.
#[derive(Clone, Debug)]
pub struct TopKeys {
    /// The keys with the most recent waiting, and those with the longest queues.
    pub contended: Vec<ContendedKey>,
    /// The length of the longest queue, other than the candidates behind a leader.
    pub longest_queue: u64,
    /// Held locks other than those of leaders, oldest first.
    pub oldest: Vec<LockView>,
    /// The longest current wait of a request that is not a campaign, or zero.
    pub oldest_wait: Duration,
    /// Whether every key has been scanned at least once.
    pub complete: bool,
}

impl TopKeys {
    /// Looks up the current state of the keys that `scan` has found.
    fn new(scan: &TopKeysScan, node: &Node) -> Self {
        let engine = node.engine();
        let table = engine.table();
        let now = clock::time();

        let (queued, lengths): (Vec<_>, Vec<_>) =
            scan.longest_queues(table, TOP_KEYS).into_iter().unzip();
        let oldest = scan.oldest_grants(table, now, TOP_KEYS);

        Self {
            contended: engine.contended_keys(now, TOP_KEYS, &queued),
            longest_queue: lengths.first().copied().unwrap_or(0),
            oldest: oldest
                .iter()
                .map(|row| LockView::new(engine, row))
                .collect(),
            oldest_wait: scan.oldest_wait(table, now).duration(),
            complete: scan.rounds() > 0,
        }
    }
}

/// The scan that finds the top keys, and its last result.
#[derive(Debug, Default)]
struct TopKeysCache {
    scan: TopKeysScan,
    latest: Option<(Instant, TopKeys)>,
}

/// A read-only handle to a server. Queries block, and return `None` once the server has stopped.
#[derive(Clone, Debug)]
pub struct ServerView {
    commands: CommandSender,
    address: SocketAddr,
    started: Instant,
    credentials: Arc<Credentials>,
    top_keys: Arc<Mutex<TopKeysCache>>,
    /// See [`Self::while_alive`].
    requester: Option<Weak<()>>,
}

impl ServerView {
    pub(super) fn new(
        commands: CommandSender,
        address: SocketAddr,
        credentials: Arc<Credentials>,
    ) -> Self {
        Self {
            commands,
            address,
            started: Instant::now(),
            credentials,
            top_keys: Arc::default(),
            requester: None,
        }
    }

    /// Returns a view that yields `None` once `requester` is dropped, to cancel long scans.
    #[must_use]
    pub fn while_alive(&self, requester: &Arc<()>) -> Self {
        Self {
            requester: Some(Arc::downgrade(requester)),
            ..self.clone()
        }
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the rest of the pause of grants that `status` reports, or zero.
    pub fn grants_paused_for(status: &NodeStatus) -> Duration {
        let end = status.grant_pause_end.unwrap_or_default();
        end.since(clock::time()).duration()
    }

    /// Returns whether `status` reports a lack of quorum whose likely cause is still an election.
    pub fn is_electing(status: &NodeStatus) -> bool {
        status.election_deadline > Some(clock::time())
    }

    /// Returns the time since the server started.
    pub fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns the earliest expiry in the server's TLS certificate chain, in Unix seconds.
    pub fn certificate_expiry(&self) -> Option<u64> {
        self.credentials.acceptor.as_ref()?.not_after()
    }

    /// Returns the state of the reloadable files, by setting.
    pub fn reload_status(&self) -> Vec<(&'static str, ReloadStatus)> {
        self.credentials.status()
    }

    /// Returns the secrets that the admin endpoint accepts. Without any, it needs none.
    pub fn admin_secrets(&self) -> Vec<Secret> {
        self.credentials.admin_secrets.get()
    }

    /// Returns the admin endpoint's current TLS configuration, or `None` without `admin_tls`.
    pub fn admin_tls(&self) -> Option<Arc<rustls::ServerConfig>> {
        self.credentials.admin_tls()
    }

    /// Returns the status and counters. The node's address defaults to the listen address.
    pub fn status(&self) -> Option<NodeStatus> {
        let mut status = self.query(Node::status)?;
        let address = status.node.get_or_insert(self.address.to_string());
        if status.role == Role::Active {
            status.active.get_or_insert(address.clone());
        }
        Some(status)
    }

    /// Returns the problems in the node's status reply, and then those that its peers report.
    pub fn problems(&self) -> Option<Vec<Problem>> {
        self.query(|node| node.problems(clock::time()))
    }

    /// Returns up to `limit` held keys that start with `prefix`, resuming after the key `after`.
    /// With a `user`, returns only the keys that it holds. The scan is not atomic.
    pub fn locks(
        &self,
        prefix: &[u8],
        user: Option<&str>,
        after: Option<&[u8]>,
        limit: usize,
    ) -> Option<LocksView> {
        // `Key::new` rejects both an empty prefix, which matches every key, and one that is too
        // long to match any.
        let encoded = match Key::new(prefix) {
            Ok(key) => key.encoded().into_owned(),
            Err(_) if prefix.is_empty() => Vec::new(),
            Err(_) => return Some(LocksView::default()),
        };

        let prefix = Prefix::from_encoded(&encoded);
        let after = after.and_then(|after| Key::new(after).ok());
        let after = after.as_ref().map(Key::as_ref);
        let cursor = match user {
            Some(user) => LockCursor::User(UserCursor::new(user.to_owned(), prefix, after)),
            None => LockCursor::All(ListCursor::new(prefix, after)),
        };

        let state = (LocksView::default(), cursor);
        let (page, _) = self.run_steps(state, move |(page, cursor), node| {
            let table = node.engine().table();
            let count = ROWS_PER_STEP.min(limit - page.locks.len());
            let emit = |row: LockRow<'_>| page.locks.push(LockView::new(node.engine(), &row));
            let more = match cursor {
                LockCursor::All(cursor) => cursor.next_rows(table, clock::time(), count, emit),
                LockCursor::User(cursor) => cursor.next_rows(table, clock::time(), count, emit),
            };

            page.next = match page.locks.last() {
                Some(last) if more => Some(last.key.clone()),
                _ => None,
            };
            more && page.locks.len() < limit
        })?;
        Some(page)
    }

    /// Returns up to `limit` holders of `key` whose tokens exceed `after`.
    pub fn holders(&self, key: &[u8], after: Option<Token>, limit: usize) -> Option<HoldersView> {
        let Ok(key) = Key::new(key) else {
            return Some(HoldersView::default());
        };

        let state = (HoldersView::default(), key);
        let (page, _) = self.run_steps(state, move |(page, key), node| {
            let table = node.engine().table();
            let holders = &mut page.holders;
            page.count = table.holder_count(Key::as_ref(key));

            let mut rows = table.holders(clock::time(), Key::as_ref(key), page.next.or(after));
            let count = ROWS_PER_STEP.min(limit - holders.len());
            let view = |row| LockView::new(node.engine(), &row);
            holders.extend(rows.by_ref().take(count).map(view));

            let more = rows.next().is_some();
            page.next = match holders.last() {
                Some(last) if more => Some(last.token),
                _ => None,
            };
            page.next.is_some() && holders.len() < limit
        })?;
        Some(page)
    }

    /// Returns the first `limit` waiters for `key`.
    pub fn waiters(&self, key: &[u8], limit: usize) -> Option<QueueView> {
        let Ok(key) = Key::new(key) else {
            return Some(QueueView::default());
        };

        let state = (QueueView::default(), key, None);
        let (queue, ..) = self.run_steps(state, move |(queue, key, cursor), node| {
            let table = node.engine().table();
            queue.length = table.queue_length(Key::as_ref(key));

            let mut rows = table.waiters(clock::time(), Key::as_ref(key), *cursor);
            let count = ROWS_PER_STEP.min(limit - queue.waiters.len());
            for row in rows.by_ref().take(count) {
                *cursor = Some(row.cursor);
                queue.waiters.push(row.into());
            }

            queue.waiters.len() < limit && rows.next().is_some()
        })?;
        Some(queue)
    }

    /// Returns up to `limit` of this node's incidents, latest first.
    pub fn incidents(&self, filter: IncidentFilter, limit: usize) -> Option<Vec<IncidentView>> {
        self.query(move |node| {
            let now = clock::time();
            let latest = node.incidents().latest(&filter, limit);
            let views = latest.into_iter().map(|(id, incident)| IncidentView {
                id,
                age: now.since(incident.time).duration(),
                incident: incident.clone(),
            });
            views.collect()
        })
    }

    /// Returns the longest time for which the waits for one key have kept failing.
    pub fn longest_failure_streak(&self) -> Option<Duration> {
        self.query(|node| {
            node.engine()
                .longest_failure_streak(clock::time())
                .duration()
        })
    }

    /// Returns the most contended keys and the oldest locks, cached for one second. Large tables are
    /// scanned incrementally over several calls.
    pub fn top_keys(&self) -> Option<TopKeys> {
        let mut cache = self.top_keys.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((taken, top)) = &cache.latest
            && taken.elapsed() < TOP_KEYS_MAX_AGE
        {
            return Some(top.clone());
        }

        // The scan is moved out of the cache below, and a cancelled query would drop it with its
        // progress. So use a view that cannot be cancelled.
        let view = Self {
            requester: None,
            ..self.clone()
        };

        // Advance the scan until it completes a pass over the table or has used up its budget.
        let rounds = cache.scan.rounds();
        let state = (mem::take(&mut cache.scan), Duration::ZERO);
        let (scan, _) = view.run_steps(state, move |(scan, spent), node| {
            let start = Instant::now();
            scan.step(node.engine().table());
            *spent += start.elapsed();
            scan.rounds() == rounds && *spent < TOP_KEYS_BUDGET
        })?;

        let (scan, top) = view.query(|node| {
            let top = TopKeys::new(&scan, node);
            (scan, top)
        })?;

        cache.scan = scan;
        cache.latest = Some((Instant::now(), top.clone()));
        Some(top)
    }

    /// Returns an entry without a name, followed by one for each user in the order of their names.
    pub fn users(&self) -> Option<Vec<UserView>> {
        let all_stats = self.query(Node::users)?.to_stats();
        let mut users: Vec<_> = all_stats
            .into_iter()
            .map(|stats| UserView {
                stats,
                oldest: None,
            })
            .collect();

        for lock in self.oldest_locks_of_users()? {
            // The locks of a removed user belong to the entry without a name.
            let index = users.binary_search_by(|user| user.stats.name.cmp(&lock.user));
            let oldest = &mut users[index.unwrap_or(0)].oldest;
            if oldest
                .as_ref()
                .is_none_or(|other| lock.held_for > other.held_for)
            {
                *oldest = Some(lock);
            }
        }
        Some(users)
    }

    /// Returns the candidates for the oldest lock of each user that are still held.
    fn oldest_locks_of_users(&self) -> Option<Vec<LockView>> {
        // This advances the scan, unless it has advanced recently.
        self.top_keys()?;
        let cache = self.top_keys.lock().unwrap_or_else(PoisonError::into_inner);
        let grants = cache.scan.oldest_grants_of_users();
        drop(cache);

        let state = (Vec::with_capacity(grants.len()), grants.into_iter());
        let (locks, _) = self.run_steps(state, |(locks, grants), node| {
            let engine = node.engine();
            let now = clock::time();
            let batch = grants.by_ref().take(GRANTS_PER_STEP);
            let rows = batch.filter_map(|grant| engine.table().held_row(now, grant));
            locks.extend(rows.map(|row| LockView::new(engine, &row)));
            grants.len() > 0
        })?;
        Some(locks)
    }

    /// Runs `step` on the node's thread until it returns false, and returns the final state.
    ///
    /// Each step sends a copy of the closure, so values that are not `Copy` travel in `state`.
    fn run_steps<S: Send + 'static>(
        &self,
        mut state: S,
        step: impl Fn(&mut S, &Node) -> bool + Copy + Send + 'static,
    ) -> Option<S> {
        loop {
            let (more, next) = self.query(move |node| {
                let more = step(&mut state, node);
                (more, state)
            })?;
            if !more {
                return Some(next);
            }

            state = next;
            thread::sleep(STEP_PAUSE);
        }
    }

    /// Runs `query` on the node's thread and waits for its result. Returns `None` if the server has
    /// stopped or the requester is gone.
    fn query<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Node) -> T + Send + 'static,
    ) -> Option<T> {
        if let Some(requester) = &self.requester
            && requester.strong_count() == 0
        {
            return None;
        }

        let (sender, answer) = mpsc::sync_channel(1);
        let command = DriverCommand::Inspect(Box::new(move |node| {
            let _ = sender.send(query(node));
        }));
        self.commands.send(command).ok()?;

        loop {
            // A command that is sent while the channel closes may be neither run nor dropped, so
            // `recv` could block forever. Wake up periodically, and give up if the channel is
            // closed.
            match answer.recv_timeout(Duration::from_secs(1)) {
                Err(RecvTimeoutError::Timeout) if !self.commands.is_closed() => {}
                result => return result.ok(),
            }
        }
    }
}
