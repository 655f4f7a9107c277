//! Encodes the core's results for the Java records of the same names.

use crate::wire::{Encode, Encoder};
use fairlock::{
    FenceSql, HeldLock, Holders, KeyState, Leader, LockPage, LogLevel, LogRecord, Status, Waiter,
    Waiters,
};

impl Encode for HeldLock {
    fn encode(&self, out: &mut Encoder) {
        out.field("key", &self.key_bytes);
        out.field("token", self.token);
        out.field("state", self.state.as_str());
        out.field("mode", self.mode.as_str());
        out.field("limit", self.mode.limit().map(u32::from));
        out.field("weight", self.mode.weight());
        out.field("age", self.age);
        out.field("remaining", self.remaining);
        out.field("holders", self.holders);
        out.field("heldWeight", self.held_weight);
        out.field("waiters", self.waiters);
        out.field("value", &self.value_bytes);
        out.field("user", &self.user);
        out.field("name", &self.name);
        out.field("address", &self.address);
    }
}

impl Encode for Waiter {
    fn encode(&self, out: &mut Encoder) {
        out.field("position", self.position);
        out.field("waited", self.waited);
        out.field("mode", self.mode.as_str());
        out.field("limit", self.mode.limit().map(u32::from));
        out.field("weight", self.mode.weight());
        out.field("user", &self.user);
        out.field("name", &self.name);
        out.field("address", &self.address);
    }
}

impl Encode for KeyState {
    fn encode(&self, out: &mut Encoder) {
        let (holder, waiters) = match self {
            KeyState::Held(lock) => (Some(lock), lock.waiters),
            KeyState::Free { waiters } => (None, *waiters),
            // `KeyState` is non-exhaustive.
            _ => (None, 0),
        };

        out.field("holder", holder);
        out.field("waiters", waiters);
    }
}

impl Encode for Holders {
    fn encode(&self, out: &mut Encoder) {
        out.field("count", self.count);
        out.field("first", &self.first);
    }
}

impl Encode for Waiters {
    fn encode(&self, out: &mut Encoder) {
        out.field("count", self.count);
        out.field("first", &self.first);
    }
}

impl Encode for LockPage {
    fn encode(&self, out: &mut Encoder) {
        out.field("locks", &self.locks);
        out.field("next", &self.next);
    }
}

impl Encode for Leader {
    fn encode(&self, out: &mut Encoder) {
        out.field("value", &self.value_bytes);
        out.field("token", self.token);
        out.field("name", &self.name);
    }
}

impl Encode for Status {
    fn encode(&self, out: &mut Encoder) {
        out.field("role", self.role.to_string());
        out.field("node", &self.node);
        out.field("active", &self.active);
        out.field("term", self.term);
        out.field("held", self.held);
        out.field("waiting", self.waiting);
        out.field("connections", self.connections);
        out.field("standbys", &self.standbys);
        out.field("peers", &self.peers);
        out.field("voters", self.voters);
        out.field("preemptionSuspended", self.preemption_suspended);
        out.field("problem", &self.problem);
        out.field("clusterId", &self.cluster_id);
        out.field("version", &self.version);
    }
}

impl Encode for LogRecord {
    fn encode(&self, out: &mut Encoder) {
        // These are the names of `System.Logger.Level`, in lower case.
        let level = match self.level {
            LogLevel::Debug => "debug",
            LogLevel::Info => "info",
            LogLevel::Warn => "warning",
        };

        out.field("level", level);
        out.field("event", self.event);
        out.field("message", &self.message);
        out.field("key", &self.key);
        out.field("server", &self.server);
        out.field("token", self.token);
        out.field("duration", self.duration);
        out.field("outcome", self.outcome);
    }
}

impl Encode for FenceSql {
    fn encode(&self, out: &mut Encoder) {
        out.field("table", &self.table);
        out.field("claim", &self.claim);
        out.field("check", &self.check);
        out.field("reset", &self.reset);

        // The public record `FenceSql` lacks these fields, because only `FencedTransaction` runs
        // them.
        out.field("mark", &self.mark);
        out.field("verify", &self.verify);
    }
}
