//! The three ways in which a client dials again in search of a node that answers.
//!
//! - It has no connection, and two dials to its only address are unanswered:
//!   [`replace_silent_dial`] replaces the later one.
//! - It has requests in flight on a stalled connection, and no other connection to that node:
//!   [`probe`] dials a spare one.
//! - Its connections through a load balancer respond, but none leads to the active node:
//!   [`reopen_seed`] reopens one after another (Clients 16).
//!
//! Reconnecting after a failure and connecting to peers are routine, and belong to the [`Pool`].

use crate::durations::{MIN_RECONNECT_DELAY, SILENT_DIAL};
use crate::pool::connection::{AttemptError, Connection};
use crate::pool::{Pool, Transition};
use crate::tags::Tags;
use crate::time::Timestamp;
use fairlock_protocol::Request;

/// Replaces the later of two unanswered dials to a single address, because a load balancer may
/// then choose another node. The earlier one continues, in case the handshake is only slow.
pub(crate) fn replace_silent_dial(pool: &mut Pool, now: Timestamp) {
    let [first, second] = pool.seeds() else {
        return;
    };
    let is_silent = |c: &Connection| c.is_dialing_for(SILENT_DIAL / 2, now);
    if first.address == second.address && is_silent(first) && is_silent(second) {
        let slot = usize::from(first.id.generation < second.id.generation);
        // The age of this dial would understate how long the server has been silent.
        let message = "no response to a connection attempt".to_owned();
        // The calls that wait for this slot continue with its next dial.
        pool.fail(slot, AttemptError::Other(message), now);
        pool.connect(slot, now);
    }
}

/// Looks for another way to the servers while a stalled connection has requests in flight. It
/// pings the other connections, and dials a spare one if none of them leads to the same node.
pub(crate) fn probe(pool: &mut Pool, tags: &mut Tags, now: Timestamp) {
    let Some(since) = pool.iter().filter_map(Connection::blocking_since).max() else {
        return;
    };
    for slot in 0..pool.iter().len() {
        if pool[slot].is_responsive() && pool[slot].stream.liveness.last_ping() < since {
            // After a split brain, another node can be active without having announced it.
            if !pool.is_active(slot) {
                pool[slot].send(&Request::Status, tags.allocate(), now);
            }
            pool[slot].send_ping(tags.allocate(), now);
        }
        let is_attempt = |c: &Connection| !c.is_seed || c.is_connecting();
        if pool.needs_spare(slot)
            && !pool.siblings(slot).any(is_attempt)
            && let Some(spare) = pool.add_discovered(&pool[slot].address.clone())
        {
            pool.connect(spare, now);
            pool.connect_to_peers(now);
            // The address is a load balancer, which may choose yet another node for the spare.
            if pool.siblings(slot).any(Connection::is_responsive) {
                start_reopening(pool, now);
            }
        }
    }
}

/// The schedule for reopening seed connections until one leads to the active node.
#[derive(Clone, Copy)]
pub(crate) struct ReopenSchedule {
    next_at: Timestamp,
    until: Timestamp,
}

/// Starts or extends the schedule of [`reopen_seed`].
pub(crate) fn start_reopening(pool: &mut Pool, now: Timestamp) {
    pool.reopening = Some(ReopenSchedule {
        next_at: deadline(pool).unwrap_or(now + MIN_RECONNECT_DELAY),
        until: now + pool.connect_timeout,
    });
}

/// Returns when to call [`reopen_seed`].
pub(crate) fn deadline(pool: &Pool) -> Option<Timestamp> {
    pool.reopening.map(|schedule| schedule.next_at)
}

/// Reopens one seed connection, if that is due and the active node is still out of reach. A load
/// balancer may then choose another node.
pub(crate) fn reopen_seed(pool: &mut Pool, now: Timestamp) -> Option<Transition> {
    let ReopenSchedule { until, .. } =
        pool.reopening.take_if(|schedule| schedule.next_at <= now)?;
    if now > until || pool.iter().any(|c| pool.is_serving(c.id.slot)) {
        return None;
    }
    let next_at = now + MIN_RECONNECT_DELAY;
    pool.reopening = Some(ReopenSchedule { next_at, until });
    let seeds = pool
        .seeds()
        .iter()
        .filter(|c| c.is_responsive() && c.is_indirect());
    let (busy, _, slot) = seeds
        .map(|c| (!c.is_replaceable(), c.id.generation, c.id.slot))
        .min()?;
    if busy {
        pool[slot].evidence.drain();
        return None;
    }
    let transition = pool.close(slot, false);
    pool.connect(slot, now);
    Some(transition)
}
