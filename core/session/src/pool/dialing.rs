//! Decides which connections are open, and when to dial them.

use crate::Address;
use crate::durations::{
    MAX_RECONNECT_INTERVAL, MIN_RECONNECT_DELAY, RECONNECT_INTERVAL, SILENT_DIAL,
};
use crate::io::PoolSlot;
use crate::pool::connection::{AttemptError, Connection, ConnectionState};
use crate::pool::{MAX_DISCOVERED, Pool, Reachability, Transition};
use crate::time::{Micros, Timestamp};

/// The schedule for reopening seed connections until one leads to the active node.
#[derive(Clone, Copy)]
pub(super) struct ReopenSchedule {
    next_at: Timestamp,
    until: Timestamp,
}

impl Pool {
    /// Returns whether `slot` should be kept open, or reconnected if it is down.
    pub(super) fn is_needed(&self, slot: PoolSlot) -> bool {
        let connection = &self[slot];
        if connection.is_seed {
            return true;
        }
        if self.is_spare(connection) {
            let is_redundant = self
                .siblings(slot)
                .any(|c| self.can_stand_in(c, connection));
            return (connection.is_up() && !is_redundant)
                || self.siblings(slot).any(|c| self.needs_spare(c.id.slot));
        }
        if self
            .active()
            .is_some_and(|active| connection.leads_to(active))
        {
            return true;
        }
        let redundant = self.is_seed_healthy() && self.has_standby_connection(Some(slot));
        self.discovery && !redundant && self.peers.iter().any(|peer| connection.leads_to(peer))
    }

    /// Returns whether `connection` was not configured, and is not the only one to its address.
    pub(crate) fn is_spare(&self, connection: &Connection) -> bool {
        !connection.is_seed && self.siblings(connection.id.slot).next().is_some()
    }

    /// Returns the other connections to the address of `slot`, including planned ones.
    pub(crate) fn siblings(&self, slot: PoolSlot) -> impl Iterator<Item = &Connection> {
        self.iter().filter(move |c| {
            c.id.slot != slot
                && c.address == self[slot].address
                && c.state != ConnectionState::Unused
        })
    }

    pub(crate) fn is_seed_healthy(&self) -> bool {
        let is_usable = |c: &Connection| c.is_healthy() && c.is_responsive();
        self.seeds().iter().any(is_usable)
    }

    /// Returns whether a connection other than `except` leads, or may soon lead, to a standby.
    ///
    /// A standby announces a failover immediately. Without one, the client would only notice a
    /// paused active node through a ping timeout.
    pub(super) fn has_standby_connection(&self, except: Option<PoolSlot>) -> bool {
        self.iter()
            .filter(|c| Some(c.id.slot) != except)
            .any(|c| match c.state {
                ConnectionState::Unused | ConnectionState::Backoff { .. } => false,
                ConnectionState::Connecting
                | ConnectionState::Handshaking
                | ConnectionState::Answered => {
                    !self.is_spare(c) && (!c.is_seed || c.finished_attempts == 0)
                }
                ConnectionState::Established => !self.is_active(c.id.slot),
            })
    }

    /// Connects to all peers while no seed is healthy, or to one if there is no standby connection.
    pub(crate) fn connect_to_peers(&mut self, now: Timestamp) {
        let seed_healthy = self.is_seed_healthy();
        if !self.discovery || (seed_healthy && self.has_standby_connection(None)) {
            return;
        }
        // An extended backoff is only acceptable while a seed is healthy.
        let normal_backoff = RECONNECT_INTERVAL + max_jitter(RECONNECT_INTERVAL);
        let is_maintained = |c: &Connection| match c.state {
            ConnectionState::Unused => false,
            ConnectionState::Backoff { until } => {
                seed_healthy || c.failed_at().is_none_or(|at| until <= at + normal_backoff)
            }
            _ => true,
        };
        for peer in self.peers.clone() {
            if self.iter().any(|c| c.leads_to(&peer) && is_maintained(c)) {
                continue;
            }
            if self.ensure_connection(&peer, now) != Reachability::Unreachable && seed_healthy {
                return;
            }
        }
    }

    /// Connects to `address` unless a connection exists or has just failed.
    pub(super) fn ensure_connection(&mut self, address: &Address, now: Timestamp) -> Reachability {
        if self.is_connected_to(address) {
            return Reachability::Connected;
        }
        if let Some(slot) = self
            .iter()
            .position(|c| c.is_connecting() && c.leads_to(address))
        {
            return Reachability::Connecting(slot);
        }
        let known = self.iter().position(|c| c.leads_to(address));
        match known.or_else(|| self.add_discovered(address)) {
            Some(slot) if !self[slot].failed_within(MIN_RECONNECT_DELAY, now) => {
                self.connect(slot, now);
                Reachability::Connecting(slot)
            }
            _ => Reachability::Unreachable,
        }
    }

    pub(crate) fn add_discovered(&mut self, address: &Address) -> Option<PoolSlot> {
        let slot = (self.seed_count..self.seed_count + MAX_DISCOVERED).find(|slot| {
            self.connections
                .get(*slot)
                .is_none_or(|c| c.state == ConnectionState::Unused)
        })?;
        let connection = Connection::new(slot, address.clone(), false);
        match self.connections.get_mut(slot) {
            Some(unused) => *unused = connection,
            None => self.connections.push(connection),
        }
        Some(slot)
    }

    /// Ends the backoff of seeds that failed at least `delay` ago, unless they rejected the client.
    pub(crate) fn reconnect_seeds(&mut self, delay: Micros, now: Timestamp) {
        for slot in 0..self.seed_count {
            let seed = &self[slot];
            if matches!(seed.state, ConnectionState::Backoff { .. })
                && !seed.failed_within(delay, now)
                && !seed.is_rejected()
            {
                self.connect(slot, now);
            }
        }
    }

    pub(super) fn backoff(&self, slot: PoolSlot) -> Micros {
        if self[slot].is_seed || !self.is_seed_healthy() || self.is_active(slot) {
            return RECONNECT_INTERVAL;
        }
        (RECONNECT_INTERVAL << self[slot].consecutive_failures.min(4)).min(MAX_RECONNECT_INTERVAL)
    }

    /// Randomizes an interval so that clients do not all reconnect at once.
    pub(super) fn with_jitter(&mut self, interval: Micros) -> Micros {
        let jitter = max_jitter(interval);
        self.rng.u64(interval - jitter..=interval + jitter)
    }

    /// Replaces the later of two unanswered dials to a single address, because a load balancer may
    /// then choose another node. The earlier one continues, in case the handshake is only slow.
    pub(crate) fn replace_silent_dial(&mut self, now: Timestamp) {
        let [first, second] = self.seeds() else {
            return;
        };
        let is_silent = |c: &Connection| c.is_dialing_for(SILENT_DIAL / 2, now);
        if first.address == second.address && is_silent(first) && is_silent(second) {
            let slot = usize::from(first.id.generation < second.id.generation);
            // The age of this dial would understate how long the server has been silent.
            let message = "no response to a connection attempt".to_owned();
            // The calls that wait for this slot continue with its next dial.
            self.fail(slot, AttemptError::Other(message), now);
            self.connect(slot, now);
        }
    }

    /// Starts or extends the schedule of [`Self::reopen_seed`].
    pub(crate) fn start_reopening(&mut self, now: Timestamp) {
        self.reopening = Some(ReopenSchedule {
            next_at: self.reopen_deadline().unwrap_or(now + MIN_RECONNECT_DELAY),
            until: now + self.connect_timeout,
        });
    }

    /// Returns when to call [`Self::reopen_seed`].
    pub(crate) fn reopen_deadline(&self) -> Option<Timestamp> {
        self.reopening.map(|schedule| schedule.next_at)
    }

    /// Reopens one seed connection, if that is due and the active node is still out of reach. A load
    /// balancer may then choose another node.
    pub(crate) fn reopen_seed(&mut self, now: Timestamp) -> Option<Transition> {
        let ReopenSchedule { until, .. } =
            self.reopening.take_if(|schedule| schedule.next_at <= now)?;
        if now > until || self.iter().any(|c| self.is_serving(c.id.slot)) {
            return None;
        }
        let next_at = now + MIN_RECONNECT_DELAY;
        self.reopening = Some(ReopenSchedule { next_at, until });
        let seeds = self
            .seeds()
            .iter()
            .filter(|c| c.is_responsive() && c.is_indirect());
        let (busy, _, slot) = seeds
            .map(|c| (!c.is_replaceable(), c.id.generation, c.id.slot))
            .min()?;
        if busy {
            self[slot].evidence.drain();
            return None;
        }
        let transition = self.close(slot, false);
        self.connect(slot, now);
        Some(transition)
    }
}

fn max_jitter(interval: Micros) -> Micros {
    interval / 10
}
