//! The last phase of a graceful stop, in which only the journal makes progress.

use super::{Lifecycle, Node};
use crate::io::Output;
use crate::locks::MAX_SHORT_LEASE;
use crate::replication::Replication;
use crate::time::{Now, Time};

/// The number of table slots whose remaining leases share a log entry.
const SLOTS_PER_ENTRY: u32 = 4096;

impl Node {
    /// Writes the last entries, and starts the final fsync.
    pub(super) fn close_journal(&mut self, now: Now) {
        self.lifecycle = Lifecycle::ClosingJournal;

        // No later flush seals the pending records. Seal them now, and pass the entry to the
        // journal before closing it, so that the final fsync covers them.
        self.seal(now);

        // In a cluster, a successor could renew a lease in full, and this node could return alone.
        if !self.store.cluster.has_peers() && self.store.journal.durability().stores_log() {
            self.record_remaining_leases(now);
        }

        self.store.journal.close();
        self.outputs.push_back(Output::StopListening);
    }

    fn seal(&mut self, now: Now) {
        self.store.with_cluster(now, Replication::seal);
        self.poll_cluster(now);
    }

    fn record_remaining_leases(&mut self, now: Now) {
        let mut next = Some(0);
        while let Some(start) = next {
            let engine = &mut self.store.engine;
            next = engine.record_remaining_leases(now.time, start, SLOTS_PER_ENTRY);
            self.seal(now);
        }
    }

    /// Stops the node once its journal is closed.
    ///
    /// If the disk has not recorded a failure of the journal, the next start would not pause grants.
    /// Unless a successor has them, the node then waits out that pause itself (Durability 6).
    pub(super) fn poll_stop(&mut self, now: Time) {
        let journal = &self.store.journal;
        if !journal.is_closed() {
            return;
        }

        let has_successor = self.store.cluster.redirect_address().is_some();
        if !journal.lacks_marker() || has_successor {
            tracing::info!("stopped");
            self.lifecycle = Lifecycle::Stopped;
            self.outputs.push_back(Output::Stopped);
            return;
        }

        let end = self.short_leases_end();
        if now >= end {
            let error =
                "cannot record the journal's failure; repair the disk before the next start";
            self.lifecycle = Lifecycle::Failed;
            self.outputs.push_back(Output::Fatal(error.to_owned()));
        } else if self.lifecycle != Lifecycle::AwaitingExpiry {
            let remaining_ms = end.since(now).0;
            tracing::warn!(
                remaining_ms,
                "the journal may lack grants, waiting until they expire"
            );
            self.lifecycle = Lifecycle::AwaitingExpiry;
        }
    }

    /// Returns when every short lease that this node has confirmed or inherited has ended.
    pub(super) fn short_leases_end(&self) -> Time {
        let last_start = self.gate.last_lease_sent().max(self.promoted_at);
        last_start.map_or(Time::IMMEDIATELY, |start| start.after(MAX_SHORT_LEASE))
    }
}
