//! Makes times and rounds relative, so that the model checker recognizes equivalent states.

use super::context::ElectionContext;
use super::{ElectionState, PriorityElection};
use crate::cluster::{NodeId, Timing};
use crate::time::Time;
use fairlock_protocol::Millis;

/// Implementations must pass every time and round to the [`Normalizer`]. The result is only hashed.
/// Those that need private fields are in a `normalize` module beside their type.
pub(super) trait Normalize {
    fn normalize(&mut self, n: &Normalizer<'_>);
}

/// The reference points of one node: its current time, and the latest round of every node.
pub(super) struct Normalizer<'a> {
    pub(super) now: Time,
    pub(super) timing: Timing,
    pub(super) own: NodeId,
    pub(super) last_rounds: &'a [u64],
}

impl Normalizer<'_> {
    /// Replaces each deadline by the time remaining.
    pub(super) fn deadlines<'t>(&self, times: impl IntoIterator<Item = &'t mut Time>) {
        for time in times {
            time.0 = time.since(self.now).0;
        }
    }

    /// Replaces each past time by its age, capped at the greatest age that any rule tests for.
    pub(super) fn ages<'t>(&self, times: impl IntoIterator<Item = &'t mut Time>, cap: Millis) {
        for time in times {
            time.0 = self.now.since(*time).min(cap).0;
        }
    }

    /// Returns the longest time for which discovery can wait for a peer.
    pub(super) fn longest_discovery(&self) -> Millis {
        let timing = self.timing;
        timing.discovery_timeout.max(timing.silent_peer_timeout())
    }

    /// Replaces a round by the number of rounds that its issuer has started since.
    pub(super) fn round(&self, issuer: NodeId, round: &mut u64) {
        *round = self.last_rounds[issuer.index()].wrapping_sub(*round);
    }
}

impl Normalize for ElectionContext {
    fn normalize(&mut self, n: &Normalizer<'_>) {
        n.ages([&mut self.now], self.timing.heartbeat_interval);
        self.wall = 0;
        n.ages(&mut self.client_returned_at, n.timing.discovery_timeout);
        n.deadlines([&mut self.no_election_until]);
        n.round(self.id, &mut self.last_round);
        self.disk.normalize(n);

        for peer in self.peers.iter_mut() {
            n.deadlines([&mut peer.incarnation_trusted_until]);
            n.ages(&mut peer.synced_since, n.timing.preempt_delay_max);
            n.ages(&mut peer.last_rejection, n.longest_discovery());
            peer.detector.normalize(n);
            peer.backoff.normalize(n);
        }
    }
}

impl Normalize for PriorityElection {
    fn normalize(&mut self, n: &Normalizer<'_>) {
        self.cx.normalize(n);
        n.deadlines([&mut self.next_heartbeat]);
        n.deadlines(
            self.probation
                .as_mut()
                .map(|probation| &mut probation.until),
        );
        if let Some(handoff) = &mut self.incoming {
            n.round(handoff.from, &mut handoff.round);
        }

        match &mut self.state {
            ElectionState::Searching { since } => n.ages([since], n.longest_discovery()),
            ElectionState::Candidate(candidate) => candidate.normalize(n),
            ElectionState::Active(active) => active.normalize(n),
            ElectionState::Leaving { deadline, .. } => n.deadlines([deadline]),
            ElectionState::Following { .. } | ElectionState::Exited => {}
        }
    }
}
