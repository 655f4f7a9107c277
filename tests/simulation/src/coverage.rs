//! Counts the situations that runs reach, so that a test fails if the seeds stop covering one.

use std::fmt;

macro_rules! cases {
    ($($case:ident)+) => {
        #[derive(Clone, Copy, Debug)]
        pub(crate) enum Case { $($case),+ }
        const CASES: &[Case] = &[$(Case::$case),+];
    };
}

cases! {
    // Settings
    OneNode TwoNodes ThreeNodes FourNodes FiveNodes
    Ephemeral JournalOff JournalWrite JournalSync SyncStandbys
    // Faults
    Fault GracefulStop Kill PowerLoss TornWrite NodePause WallClockStep
    DiskError DiskStall DiskWiped DiskRestored
    LinkCut LinkSlow ConnectionReset ConnectionStall WriteBlocked ClientCrash ClientPause
    ContradictoryPeers PartialHeal FaultDuringMerge
    // Requests
    Grant RepeatedGrant WaitTimeout Cancel Renewal StaleReply Redirect Unavailable LockLost
    SharedTogether PermitsTogether SetGranted
    // Nodes
    WaiterGranted LeaseExpiry GrantRevoked StaleRetryDropped RequestDeferred IdleTimeout
    Promotion Demotion TermAdvance SplitBrain Merge SnapshotResync IncrementalResync
    Compaction LocksRecovered JournalFailure FatalError
    // Checks that applied, and so could have failed
    SurvivedCrash SurvivedOutage SurvivedMerge QueuePositionKept TokenOrderAcrossNodes
    RedirectAfterMerge FencedWrite FenceRejection
    // Checks that the faults excused
    ExcusedLoss ExcusedOverlap ExcusedDuplicate
}

/// How often each situation occurred. Displays as a table.
#[derive(Clone, Debug)]
pub struct Coverage([u64; CASES.len()]);

impl Default for Coverage {
    fn default() -> Self {
        Self([0; CASES.len()])
    }
}

impl Coverage {
    pub(crate) fn hit(&mut self, case: Case) {
        self.add(case, 1_u64);
    }

    pub(crate) fn add(&mut self, case: Case, count: impl Into<u64>) {
        self.0[case as usize] += count.into();
    }

    pub(crate) fn count(&self, case: Case) -> u64 {
        self.0[case as usize]
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        for (case, count) in CASES.iter().zip(other.0) {
            self.add(*case, count);
        }
    }

    /// Returns the names of the situations that never occurred.
    pub fn missing(&self) -> Vec<String> {
        let missing = CASES.iter().zip(self.0).filter(|(_, count)| *count == 0);
        // A duplicate needs a lost term file, a reused term and a nearly equal first counter.
        let missing = missing.filter(|(case, _)| !matches!(case, Case::ExcusedDuplicate));
        missing.map(|(case, _)| format!("{case:?}")).collect()
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut rows = CASES.iter().zip(self.0);
        rows.try_for_each(|(case, count)| writeln!(f, "{count:>10}  {case:?}"))
    }
}
