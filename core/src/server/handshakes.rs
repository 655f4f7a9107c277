//! Schedules incoming TLS handshakes, so that a reconnect storm always ends (Limits 9).
//!
//! Reading a ClientHello is cheap, but answering it takes a key exchange and a signature. When
//! clients dial faster than the node can answer, the oldest are about to give up, so serving them
//! in order would complete no handshake. The newest is answered first instead.
//!
//! The driver reports the progress of each handshake, and asks which one to poll:
//!
//! 1. [`Handshakes::insert`] adds an accepted socket, which is *unanswered*.
//! 2. When its ClientHello has arrived, [`Handshakes::enqueue`] makes it wait for its [`Turn`].
//! 3. [`Handshakes::pop`] selects it. From then on, it counts as *answered*.
//! 4. Whenever its socket is woken, [`Handshakes::resume`] queues it for `pop` again. Within a
//!    queue, such handshakes come before any that is unanswered.
//! 5. [`Handshakes::remove`] forgets it when it completes or its socket is closed.
//!
//! Peers and clients have separate queues, which alternate. A peer's dial is recognized by its ALPN
//! name, which is derived from any of the cluster secrets and the dialed address. The name only
//! selects the queue, and authenticates nobody.

use fairlock_engine::SocketId;
use fairlock_engine::time::Time;
use fairlock_protocol::Millis;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::convert::Infallible;
use tokio::sync::oneshot;

/// The node is overloaded once handshakes have been waiting for this long without a break.
const BACKLOG_LIMIT: Millis = Millis(250);
/// The time within which every disconnected client dials again. A client that needs the connection
/// retries every 3 s, with jitter.
pub(super) const RECONNECT_WINDOW: Millis = Millis(4000);

/// Holds back the answer to a ClientHello. Nothing is ever sent: the handshake waits on the
/// receiver, and continues when this sender is dropped.
pub(super) type Turn = oneshot::Sender<Infallible>;

/// The handshakes of either clients or peers that have work to do.
#[derive(Default)]
struct Queue {
    /// The answered handshakes that can continue. An entry may outlive its socket, and the driver
    /// then ignores it.
    ready: VecDeque<SocketId>,
    /// The unanswered handshakes whose ClientHello has arrived.
    waiting: BTreeMap<SocketId, Turn>,
}

impl Queue {
    fn has_work(&self) -> bool {
        !(self.ready.is_empty() && self.waiting.is_empty())
    }
}

/// The incoming handshakes. A higher socket ID is newer.
#[derive(Default)]
pub(super) struct Handshakes {
    /// The unanswered handshakes, with or without a ClientHello. Only these count against
    /// `max_handshakes`: an answered handshake may just have a slow network path, and closing it
    /// would waste the signature.
    unanswered: BTreeSet<SocketId>,
    /// The answered handshakes. The value is true for a peer, and false for a client.
    answered: BTreeMap<SocketId, bool>,
    clients: Queue,
    peers: Queue,
    /// Which queue `pop` serves if both have work. Each call flips it.
    prefers_peers: bool,
    /// The time since which every round of the event loop has ended with work left in a queue.
    backlog_since: Option<Time>,
    /// The end of the current or the last overload.
    overloaded_until: Time,
}

impl Handshakes {
    pub(super) fn insert(&mut self, socket: SocketId) {
        self.unanswered.insert(socket);
    }

    /// Forgets `socket`. Returns whether it was an incoming handshake.
    pub(super) fn remove(&mut self, socket: SocketId) -> bool {
        self.clients.waiting.remove(&socket);
        self.peers.waiting.remove(&socket);
        self.unanswered.remove(&socket) || self.answered.remove(&socket).is_some()
    }

    /// Returns the oldest unanswered handshake, if there are at least `limit`.
    pub(super) fn oldest_at_limit(&self, limit: usize) -> Option<SocketId> {
        if self.unanswered.len() < limit {
            return None;
        }
        self.unanswered.first().copied()
    }

    /// Queues a handshake whose ClientHello has arrived.
    pub(super) fn enqueue(&mut self, socket: SocketId, is_peer: bool, turn: Turn) {
        self.queue(is_peer).waiting.insert(socket, turn);
    }

    fn queue(&mut self, is_peer: bool) -> &mut Queue {
        if is_peer {
            &mut self.peers
        } else {
            &mut self.clients
        }
    }

    pub(super) fn is_answered(&self, socket: SocketId) -> bool {
        self.answered.contains_key(&socket)
    }

    /// Queues the next step of an answered handshake. The step is scheduled like an answer, because
    /// it may have to verify a client's certificate, which is expensive too.
    pub(super) fn resume(&mut self, socket: SocketId) {
        if let Some(&is_peer) = self.answered.get(&socket) {
            self.queue(is_peer).ready.push_back(socket);
        }
    }

    pub(super) fn has_work(&self) -> bool {
        self.clients.has_work() || self.peers.has_work()
    }

    /// Returns the handshake to poll next. If it was unanswered, this marks it as answered and
    /// drops its [`Turn`], so that the poll sends the answer.
    pub(super) fn pop(&mut self) -> Option<SocketId> {
        // An eavesdropper can replay a peer's ALPN name, and could starve the clients if peers
        // always came first. So the queues alternate.
        self.prefers_peers = !self.prefers_peers;
        let is_peer = self.peers.has_work() && (self.prefers_peers || !self.clients.has_work());
        let queue = self.queue(is_peer);

        if let Some(socket) = queue.ready.pop_front() {
            return Some(socket);
        }

        // Dropping the turn lets the handshake answer.
        let (socket, _turn) = queue.waiting.pop_last()?;
        self.unanswered.remove(&socket);
        self.answered.insert(socket, is_peer);
        Some(socket)
    }

    /// Records whether a round of the event loop has left work, and returns whether the node is
    /// overloaded (Limits 10).
    ///
    /// An overload lasts for [`RECONNECT_WINDOW`] beyond the backlog, because the clients that gave
    /// up have yet to dial again.
    pub(super) fn end_round(&mut self, now: Time) -> bool {
        if self.has_work() {
            self.backlog_since.get_or_insert(now);
        } else {
            self.backlog_since = None;
        }

        if let Some(since) = self.backlog_since
            && now >= since.after(BACKLOG_LIMIT)
        {
            self.overloaded_until = now.after(RECONNECT_WINDOW);
        }
        now < self.overloaded_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a scheduler in which these sockets have sent their ClientHello.
    fn waiting(clients: &[u64], peers: &[u64]) -> Handshakes {
        let mut handshakes = Handshakes::default();
        for id in clients.iter().chain(peers) {
            handshakes.insert(SocketId(*id));
            handshakes.enqueue(SocketId(*id), peers.contains(id), oneshot::channel().0);
        }
        handshakes
    }

    /// Pops all handshakes, and returns their socket IDs.
    fn order(handshakes: &mut Handshakes) -> Vec<u64> {
        std::iter::from_fn(|| Some(handshakes.pop()?.0)).collect()
    }

    #[test]
    fn finishes_answered_handshakes_and_then_answers_the_newest() {
        let mut handshakes = waiting(&[1, 2, 3, 4], &[]);
        assert_eq!(handshakes.pop(), Some(SocketId(4)));

        // Socket 3 closes, and the answered socket 4 receives more input.
        handshakes.remove(SocketId(3));
        handshakes.resume(SocketId(4));
        assert_eq!(order(&mut handshakes), [4, 2, 1]);
    }

    #[test]
    fn peers_alternate_with_clients() {
        assert_eq!(order(&mut waiting(&[3, 4, 5], &[1, 2])), [2, 5, 1, 4, 3]);
    }

    #[test]
    fn answered_clients_do_not_hold_up_peers() {
        let mut handshakes = waiting(&[1, 2, 3, 4], &[]);
        for id in order(&mut handshakes) {
            handshakes.resume(SocketId(id));
        }

        // Four clients are ready to continue, yet the peer is answered within two turns.
        handshakes.enqueue(SocketId(5), true, oneshot::channel().0);
        assert!([handshakes.pop(), handshakes.pop()].contains(&Some(SocketId(5))));

        // The same holds for its next step.
        handshakes.resume(SocketId(5));
        assert!([handshakes.pop(), handshakes.pop()].contains(&Some(SocketId(5))));
    }

    #[test]
    fn overload_needs_a_lasting_backlog_and_outlasts_it() {
        let at = |millis| Time(0).after(Millis(millis));
        let mut handshakes = waiting(&[1], &[]);

        // The overload starts once the backlog has lasted for `BACKLOG_LIMIT`.
        assert!(!handshakes.end_round(at(0)));
        assert!(!handshakes.end_round(at(249)));
        assert!(handshakes.end_round(at(250)));

        // It ends `RECONNECT_WINDOW` after the last round with a backlog.
        handshakes.pop();
        assert!(handshakes.end_round(at(4249)));
        assert!(!handshakes.end_round(at(4250)));
    }
}
