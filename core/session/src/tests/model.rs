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
    /// The highest attempt number for each client and tag.
    attempts: HashMap<(usize, u64), u32>,
    last_token: u64,
    /// The client of each connection.
    pub(super) clients: BTreeMap<SocketId, usize>,
    /// The replies that have not been sent yet.
    pub(super) replies: Vec<(SocketId, String)>,
}

#[derive(Default)]
struct Lock {
    holder: Option<Holder>,
    queue: Vec<Waiter>,
}

#[derive(Clone)]
struct Holder {
    client: usize,
    tag: u64,
    token: Token,
    expires_at: Timestamp,
}

struct Waiter {
    client: usize,
    tag: Tag,
    lease: Millis,
    /// When the wait ends, if it is limited.
    until: Option<Timestamp>,
    /// `None` while the waiter is disconnected, which it has been since `detached_at`.
    socket: Option<SocketId>,
    detached_at: Timestamp,
}

impl Model {
    pub(super) fn holder(&self, key: &[u8]) -> Option<(usize, Token)> {
        let holder = self.keys.get(key)?.holder.as_ref()?;
        Some((holder.client, holder.token))
    }

    /// Returns the key and tag of each of a client's grants and queued requests.
    pub(super) fn entries(&self, client: usize) -> Vec<(Vec<u8>, u64)> {
        let mut entries = Vec::new();
        for (key, lock) in &self.keys {
            let holder = lock.holder.iter().map(|holder| (holder.client, holder.tag));
            let waiters = lock
                .queue
                .iter()
                .map(|waiter| (waiter.client, waiter.tag.number));
            let mine = holder.chain(waiters).filter(|(owner, _)| *owner == client);
            entries.extend(mine.map(|(_, tag)| (key.clone(), tag)));
        }
        entries
    }

    fn reply(&mut self, socket: SocketId, reply: &Reply<'_>) {
        let mut bytes = Vec::new();
        reply.encode(&mut bytes);
        let text = String::from_utf8(bytes).expect("text");
        self.replies.push((socket, text));
    }

    /// Closes a connection. Its waiters stay queued for `RECONNECT_GRACE`.
    pub(super) fn close(&mut self, socket: SocketId, now: Timestamp) {
        self.clients.remove(&socket);
        for lock in self.keys.values_mut() {
            for waiter in &mut lock.queue {
                if waiter.socket == Some(socket) {
                    waiter.socket = None;
                    waiter.detached_at = now;
                }
            }
        }
    }

    /// Rejects all waiters, as a graceful shutdown does.
    pub(super) fn refuse_waiters(&mut self) {
        for (key, lock) in &mut self.keys {
            for waiter in lock.queue.drain(..) {
                if let Some(socket) = waiter.socket {
                    let key = String::from_utf8_lossy(key);
                    let tag = format_tag(waiter.tag);
                    let reply = format!("E A {key} unavailable {tag} stopping\n");
                    self.replies.push((socket, reply));
                }
            }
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
                let tag = tag.expect("every request has a tag");
                self.acquire(client, socket, &key.bytes(), lease, wait, tag, now);
            }
            Request::Release {
                key, token, tag, ..
            } => {
                let lock = self.keys.entry(key.decode()).or_default();
                let ok = lock
                    .holder
                    .as_ref()
                    .is_some_and(|holder| holder.token == token);
                if ok {
                    lock.holder = None;
                }

                self.serve(&key.bytes(), now);
                self.reply(socket, &Reply::Released { key, ok, tag });
            }
            Request::Renew {
                key,
                token,
                lease,
                tag,
                ..
            } => {
                let lock = self.keys.entry(key.decode()).or_default();
                let holder = lock.holder.as_mut().filter(|holder| holder.token == token);
                let ok = holder.is_some();
                if let Some(holder) = holder {
                    holder.expires_at = holder.expires_at.max(now + lease.0 * MS);
                }

                self.reply(socket, &Reply::Renewed { key, ok, tag });
            }
            Request::Cancel { key, tag } => {
                let seen = self.attempts.entry((client, tag.number)).or_default();
                *seen = tag.attempt.max(*seen);

                let lock = self.keys.entry(key.decode()).or_default();
                let mine = |owner: usize, number: u64| owner == client && number == tag.number;
                let before = lock.queue.len();
                lock.queue
                    .retain(|waiter| !mine(waiter.client, waiter.tag.number));
                let mut found = lock.queue.len() < before;
                if lock
                    .holder
                    .as_ref()
                    .is_some_and(|holder| mine(holder.client, holder.tag))
                {
                    lock.holder = None;
                    found = true;
                }

                self.serve(&key.bytes(), now);
                self.reply(socket, &Reply::Cancelled { key, found, tag });
            }
            Request::Holders { key, tag, .. } => {
                self.reply(socket, &Reply::Holders { key, count: 0, tag })
            }
            Request::Ping { tag } => self.reply(socket, &Reply::Pong { tag }),
            other => panic!("unexpected request: {other:?}"),
        }
    }

    #[allow(clippy::too_many_arguments)]
    fn acquire(
        &mut self,
        client: usize,
        socket: SocketId,
        key: &[u8],
        lease: Millis,
        wait: Wait,
        tag: Tag,
        now: Timestamp,
    ) {
        // An attempt that a later one or a cancel has overtaken is dropped.
        let seen = self.attempts.entry((client, tag.number)).or_default();
        if tag.attempt < *seen {
            return;
        }
        *seen = tag.attempt;

        let lock = self.keys.entry(key.to_vec()).or_default();
        // A retry of a request that holds the key receives the same token.
        if let Some(holder) = &mut lock.holder
            && holder.client == client
            && holder.tag == tag.number
        {
            holder.expires_at = holder.expires_at.max(now + lease.0 * MS);
            let text = format!(
                "A {} {} {}\n",
                String::from_utf8_lossy(key),
                holder.token,
                format_tag(tag)
            );
            self.replies.push((socket, text));
            return;
        }

        // A retry of a queued request keeps its place.
        let again = lock
            .queue
            .iter_mut()
            .find(|waiter| waiter.client == client && waiter.tag.number == tag.number);
        if let Some(waiter) = again {
            waiter.socket = Some(socket);
            waiter.tag = tag;
            return;
        }

        let until = match wait {
            Wait::No => Some(now),
            Wait::For(time) => Some(now + time.0 * MS),
            Wait::Forever => None,
        };
        lock.queue.push(Waiter {
            client,
            tag,
            lease,
            until,
            socket: Some(socket),
            detached_at: Timestamp::ZERO,
        });
        self.serve(key, now);
    }

    /// Expires leases and waits, and grants free keys.
    pub(super) fn advance(&mut self, now: Timestamp) {
        for key in self.keys.keys().cloned().collect::<Vec<_>>() {
            self.serve(&key, now);
        }
    }

    /// Expires the key's lease, grants the key if it is free, and removes waiters that have ended.
    fn serve(&mut self, key: &[u8], now: Timestamp) {
        let text = String::from_utf8_lossy(key).into_owned();
        let Some(lock) = self.keys.get_mut(key) else {
            return;
        };

        if lock
            .holder
            .as_ref()
            .is_some_and(|holder| holder.expires_at <= now)
        {
            lock.holder = None;
        }

        while lock.holder.is_none()
            && let Some(head) = lock.queue.first()
        {
            match head.socket {
                Some(socket) => {
                    let head = lock.queue.remove(0);
                    self.last_token += 1;
                    let token = Token::new(self.last_token).expect("a small number");
                    lock.holder = Some(Holder {
                        client: head.client,
                        tag: head.tag.number,
                        token,
                        expires_at: now + head.lease.0 * MS,
                    });
                    let reply = format!("A {text} {token} {}\n", format_tag(head.tag));
                    self.replies.push((socket, reply));
                }
                None if now >= head.detached_at + RECONNECT_GRACE => {
                    lock.queue.remove(0);
                }
                // The waiter may still reconnect.
                None => break,
            }
        }

        let mut ended = Vec::new();
        lock.queue.retain(|waiter| {
            let late = waiter.until.is_some_and(|until| until <= now);
            let gone = waiter.socket.is_none() && now >= waiter.detached_at + RECONNECT_GRACE;
            if late && let Some(socket) = waiter.socket {
                ended.push((socket, format!("T {text} {}\n", format_tag(waiter.tag))));
            }
            !late && !gone
        });
        self.replies.extend(ended);

        if lock.holder.is_none() && lock.queue.is_empty() {
            self.keys.remove(key);
        }
    }
}

fn format_tag(tag: Tag) -> String {
    match tag.attempt {
        0 => format!("#{}", tag.number),
        attempt => format!("#{}.{attempt}", tag.number),
    }
}
