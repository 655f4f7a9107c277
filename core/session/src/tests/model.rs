//! A minimal model of the server: locks, attempt numbers and disconnected waiters.

use super::*;
use fairlock_protocol::{Reply, Request, Tag};
use std::collections::HashMap;

/// The server's identifier of a connection.
pub(super) type SocketId = u64;

/// How long a disconnected waiter keeps its place.
const RECONNECT_GRACE: Micros = 500 * MS;

#[derive(Default)]
pub(super) struct Model {
    keys: BTreeMap<Vec<u8>, Lock>,
    /// The highest attempt number that has arrived for each acquire.
    attempts: HashMap<AcquireId, u32>,
    last_token: u64,
    /// The client of each open connection.
    clients: BTreeMap<SocketId, usize>,
    /// The replies that have not been taken yet.
    replies: Vec<(SocketId, String)>,
}

/// Identifies an acquire across all its attempts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct AcquireId {
    client: usize,
    tag_number: u64,
}

#[derive(Default)]
struct Lock {
    holder: Option<Holder>,
    queue: Vec<Waiter>,
}

impl Lock {
    fn waiter_mut(&mut self, id: AcquireId) -> Option<&mut Waiter> {
        self.queue.iter_mut().find(|waiter| waiter.id() == id)
    }

    /// Returns the acquires that hold the lock or wait for it.
    fn acquires(&self) -> impl Iterator<Item = AcquireId> {
        let holder = self.holder.iter().map(|holder| holder.id);
        holder.chain(self.queue.iter().map(Waiter::id))
    }
}

pub(super) struct Holder {
    id: AcquireId,
    pub(super) token: Token,
    expires_at: Timestamp,
}

impl Holder {
    pub(super) fn client(&self) -> usize {
        self.id.client
    }

    /// Restarts the lease, unless that would shorten it.
    fn renew(&mut self, lease: Millis, now: Timestamp) {
        self.expires_at = self.expires_at.max(now + lease.0 * MS);
    }
}

struct Waiter {
    client: usize,
    /// The tag of the latest attempt, which the reply repeats.
    tag: Tag,
    lease: Millis,
    /// When the wait ends, if it is limited.
    until: Option<Timestamp>,
    link: Link,
}

#[derive(Clone, Copy, PartialEq)]
enum Link {
    Connected(SocketId),
    DisconnectedSince(Timestamp),
}

impl Waiter {
    fn id(&self) -> AcquireId {
        AcquireId {
            client: self.client,
            tag_number: self.tag.number,
        }
    }

    fn has_timed_out(&self, now: Timestamp) -> bool {
        self.until.is_some_and(|until| until <= now)
    }

    /// Returns whether the waiter has been disconnected for too long to keep its place.
    fn is_abandoned(&self, now: Timestamp) -> bool {
        matches!(self.link, Link::DisconnectedSince(since) if now >= since + RECONNECT_GRACE)
    }
}

impl Model {
    pub(super) fn holder(&self, key: &[u8]) -> Option<&Holder> {
        self.keys.get(key)?.holder.as_ref()
    }

    /// Returns the key and ID of each of a client's acquires that is granted or queued.
    pub(super) fn entries(&self, client: usize) -> Vec<(&[u8], AcquireId)> {
        let mut entries = Vec::new();
        for (key, lock) in &self.keys {
            let ids = lock.acquires().filter(|id| id.client == client);
            entries.extend(ids.map(|id| (key.as_slice(), id)));
        }
        entries
    }

    pub(super) fn take_replies(&mut self) -> Vec<(SocketId, String)> {
        std::mem::take(&mut self.replies)
    }

    pub(super) fn open(&mut self, socket: SocketId, client: usize) {
        self.clients.insert(socket, client);
    }

    /// Closes a connection. Its waiters stay queued for `RECONNECT_GRACE`.
    pub(super) fn close(&mut self, socket: SocketId, now: Timestamp) {
        self.clients.remove(&socket);
        for lock in self.keys.values_mut() {
            for waiter in &mut lock.queue {
                if waiter.link == Link::Connected(socket) {
                    waiter.link = Link::DisconnectedSince(now);
                }
            }
        }
    }

    /// Rejects all waiters, as a graceful shutdown does.
    pub(super) fn refuse_waiters(&mut self) {
        for (key, lock) in &mut self.keys {
            for waiter in lock.queue.drain(..) {
                if let Link::Connected(socket) = waiter.link {
                    let key = String::from_utf8_lossy(key);
                    let tag = format_tag(waiter.tag);
                    let reply = format!("E A {key} unavailable {tag} stopping\n");
                    self.replies.push((socket, reply));
                }
            }
        }
    }

    /// Expires leases and waits, and grants free keys.
    pub(super) fn advance(&mut self, now: Timestamp) {
        let keys = Vec::from_iter(self.keys.keys().cloned());
        for key in keys {
            self.serve(&key, now);
        }
    }

    /// Executes one request.
    pub(super) fn handle(&mut self, socket: SocketId, text: &str, now: Timestamp) {
        let Some(client) = self.clients.get(&socket).copied() else {
            return;
        };

        match Request::parse(text.as_bytes()).expect("a valid request") {
            Request::Acquire {
                key,
                lease,
                wait,
                tag,
                ..
            } => {
                let waiter = Waiter {
                    client,
                    tag: tag.expect("every request has a tag"),
                    lease,
                    until: end_of_wait(wait, now),
                    link: Link::Connected(socket),
                };
                self.acquire(socket, &key.bytes(), waiter, now);
            }
            Request::Release {
                key, token, tag, ..
            } => {
                let ok = self.release(&key.bytes(), token, now);
                let reply = Reply::Released {
                    key,
                    ok,
                    outranked: false,
                    tag,
                };
                self.reply(socket, &reply);
            }
            Request::Renew {
                key,
                token,
                lease,
                tag,
                ..
            } => {
                let ok = self.renew(&key.bytes(), token, lease, now);
                self.reply(socket, &Reply::Renewed { key, ok, tag });
            }
            Request::Cancel { key, tag } => {
                let found = self.cancel(&key.bytes(), client, tag, now);
                self.reply(socket, &Reply::Cancelled { key, found, tag });
            }
            // A waiting client lists the holders only for its warnings, so an empty list will do.
            Request::Holders { key, tag, .. } => {
                self.reply(socket, &Reply::Holders { key, count: 0, tag })
            }
            Request::Ping { tag, .. } => self.reply(socket, &Reply::Pong { tag }),
            other => panic!("unexpected request: {other:?}"),
        }
    }

    /// Handles one attempt of an acquire, which joins the queue unless an earlier attempt has.
    fn acquire(&mut self, socket: SocketId, key: &[u8], waiter: Waiter, now: Timestamp) {
        let id = waiter.id();

        // An attempt that a later one or a cancel has overtaken is dropped.
        let latest_attempt = self.attempts.entry(id).or_default();
        if waiter.tag.attempt < *latest_attempt {
            return;
        }
        *latest_attempt = waiter.tag.attempt;

        // A retry of a request that holds the key receives the same token.
        let lock = self.keys.entry(key.to_vec()).or_default();
        if let Some(holder) = &mut lock.holder
            && holder.id == id
        {
            holder.renew(waiter.lease, now);
            let grant = format_grant(key, holder.token, waiter.tag);
            self.replies.push((socket, grant));
            return;
        }

        // A retry of a queued request keeps its place.
        if let Some(queued) = lock.waiter_mut(id) {
            queued.link = waiter.link;
            queued.tag = waiter.tag;
            return;
        }

        lock.queue.push(waiter);
        self.serve(key, now);
    }

    /// Returns false if the token is stale.
    fn release(&mut self, key: &[u8], token: Token, now: Timestamp) -> bool {
        let lock = self.keys.entry(key.to_vec()).or_default();
        let released = lock.holder.take_if(|holder| holder.token == token);

        self.serve(key, now);
        released.is_some()
    }

    /// Returns false if the token is stale.
    fn renew(&mut self, key: &[u8], token: Token, lease: Millis, now: Timestamp) -> bool {
        let lock = self.keys.entry(key.to_vec()).or_default();
        match &mut lock.holder {
            Some(holder) if holder.token == token => {
                holder.renew(lease, now);
                true
            }
            _ => false,
        }
    }

    /// Ends an acquire, whether it is queued or granted. Returns false if it is neither.
    fn cancel(&mut self, key: &[u8], client: usize, tag: Tag, now: Timestamp) -> bool {
        let id = AcquireId {
            client,
            tag_number: tag.number,
        };

        // Earlier attempts of the acquire may still be in transit.
        let latest_attempt = self.attempts.entry(id).or_default();
        *latest_attempt = tag.attempt.max(*latest_attempt);

        let lock = self.keys.entry(key.to_vec()).or_default();
        let found = lock.acquires().any(|other| other == id);
        lock.queue.retain(|waiter| waiter.id() != id);
        lock.holder.take_if(|holder| holder.id == id);

        self.serve(key, now);
        found
    }

    /// Expires the key's lease, grants the key if it is free, and removes waiters that have ended.
    fn serve(&mut self, key: &[u8], now: Timestamp) {
        let Some(mut lock) = self.keys.remove(key) else {
            return;
        };

        lock.holder.take_if(|holder| holder.expires_at <= now);
        lock.queue.retain(|waiter| !waiter.is_abandoned(now));

        // Granting comes before the timeouts, so that a request without a wait can succeed.
        self.grant_if_free(key, &mut lock, now);
        self.time_out_waiters(key, &mut lock, now);

        if lock.holder.is_some() || !lock.queue.is_empty() {
            self.keys.insert(key.to_vec(), lock);
        }
    }

    /// Grants a free key to its first waiter, unless that waiter has yet to reconnect.
    fn grant_if_free(&mut self, key: &[u8], lock: &mut Lock, now: Timestamp) {
        if lock.holder.is_none()
            && let Some(first) = lock.queue.first()
            && let Link::Connected(socket) = first.link
        {
            self.last_token += 1;
            let token = token(self.last_token);

            let waiter = lock.queue.remove(0);
            lock.holder = Some(Holder {
                id: waiter.id(),
                token,
                expires_at: now + waiter.lease.0 * MS,
            });
            self.replies
                .push((socket, format_grant(key, token, waiter.tag)));
        }
    }

    /// Removes the waiters whose waits have ended, and notifies those that are connected.
    fn time_out_waiters(&mut self, key: &[u8], lock: &mut Lock, now: Timestamp) {
        let key = String::from_utf8_lossy(key);
        let timed_out = lock
            .queue
            .extract_if(.., |waiter| waiter.has_timed_out(now));
        for waiter in timed_out {
            if let Link::Connected(socket) = waiter.link {
                let reply = format!("T {key} {}\n", format_tag(waiter.tag));
                self.replies.push((socket, reply));
            }
        }
    }

    fn reply(&mut self, socket: SocketId, reply: &Reply<'_>) {
        let mut bytes = Vec::new();
        reply.encode(&mut bytes);
        let text = String::from_utf8(bytes).expect("text");
        self.replies.push((socket, text));
    }
}

fn end_of_wait(wait: Wait, now: Timestamp) -> Option<Timestamp> {
    match wait {
        Wait::No => Some(now),
        Wait::For(time) => Some(now + time.0 * MS),
        Wait::Forever => None,
    }
}

fn format_grant(key: &[u8], token: Token, tag: Tag) -> String {
    let key = String::from_utf8_lossy(key);
    format!("A {key} {token} {}\n", format_tag(tag))
}

fn format_tag(tag: Tag) -> String {
    match tag.attempt {
        0 => format!("#{}", tag.number),
        attempt => format!("#{}.{attempt}", tag.number),
    }
}
